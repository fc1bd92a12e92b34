//! Builds the file of CA certificates that S3 clients get as `AWS_CA_BUNDLE`.
//!
//! That variable replaces the CAs that a client trusts. With the site's CA alone, the client would stop working on the
//! day on which the site gets a certificate from a public CA. MinFS's own connections never use this file.

/// The name of the file, which is stored beside `ca.pem`.
pub const FILE: &str = "ca-bundle.pem";

/// Returns the site's CA certificate `ca`, followed by the CAs that this machine trusts, all as PEM.
pub fn with_public_authorities(ca: &str) -> String {
    let file = openssl_probe::probe().cert_file;
    let public = file
        .and_then(|file| String::from_utf8(minfs_input::small_file::read(file).ok()?).ok())
        .unwrap_or_default();
    format!("{}\n{public}", ca.trim_end())
}
