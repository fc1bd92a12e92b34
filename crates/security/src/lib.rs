//! Authentication and encryption for MinFS: TLS, certificates, tokens and block tickets. All servers and clients use
//! this crate.
//!
//! Begin with [`Tls`], which opens and accepts all connections of a program. The other end proves its [`Identity`] with
//! a certificate, and the servers attach that identity to each request as an extension. [`Authority`] issues
//! certificates. A [`Token`] authenticates a user who has no certificate. [`Secrets`] encrypts the values that must not
//! appear in the replicated state as plaintext.
//!
//! A standalone `minfs server` manages its own CA with [`OwnAuthority`], and other machines reach it through its
//! [`relay`](transport::relay). [`Https`] holds the certificates for S3 and the console.
//!
//! The folder `pki` has the certificates, [`transport`] has the connections, and [`callers`] has the other ways to
//! recognize a caller.
//!
//! Operators should read `docs/guides/security.md`.

pub mod callers;
pub mod cipher;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
pub mod pki;
mod secrets;
pub mod settings;
#[cfg(test)]
mod tests;
pub mod transport;

pub use callers::guesses::Guesses;
pub use callers::process::{act_as_process, is_this_process, this_process};
pub use callers::token::{NotAToken, Token, TokenError, TokenLimit, from_hex, hex};
pub use pki::authority::{Authority, IssueError};
pub use pki::certificates::TlsError;
pub use pki::identity::{Identity, Role};
pub use pki::own_authority::{OwnAuthority, OwnCertificate};
pub use pki::public_certificate::PublicCertificate;
pub use pki::revocation::Revoked;
pub use secrets::{Secrets, SecretsError};
pub use settings::{Mode, Settings};
pub use transport::channel::{Channels, is_refusal, refuses_http2, with_root_cause};
pub use transport::foreign::client_trusting;
pub use transport::https::Https;
pub use transport::stream::Stream;
pub use transport::tls::{Caller, Expected, Tls};
