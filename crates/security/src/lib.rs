//! Authentication and encryption for MinFS: TLS, certificates, tokens and block tickets. All servers and clients use
//! this crate.
//!
//! Begin with [`Tls`], which opens and accepts all connections of a program. The other end proves its [`Identity`] with
//! a certificate, and the servers attach that identity to each request as an extension. [`Authority`] issues
//! certificates. A [`Token`] authenticates a user who has no certificate. [`Secrets`] encrypts the values that must not
//! appear in the replicated state as plaintext.
//!
//! A standalone `minfs server` manages its own CA with [`OwnAuthority`], and other machines reach it through its
//! [`relay`]. [`Https`] holds the certificates for S3 and the console.
//!
//! Operators should read `docs/guides/security.md`.

pub mod accounts;
mod authority;
pub mod ca_bundle;
mod certificates;
mod channel;
pub mod cipher;
mod foreign;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod guesses;
mod hosts;
mod https;
mod identity;
pub mod old_clients;
mod own_authority;
mod process;
mod public_certificate;
pub mod relay;
mod revocation;
mod secrets;
pub mod settings;
mod stream;
#[cfg(test)]
mod tests;
pub mod tickets;
mod tls;
mod token;
mod trust;
mod verifier;

pub use authority::{Authority, IssueError};
pub use certificates::TlsError;
pub use channel::{Channels, is_refusal, refuses_http2, with_root_cause};
pub use foreign::client_trusting;
pub use guesses::Guesses;
pub use https::Https;
pub use identity::{Identity, Role};
pub use own_authority::{OwnAuthority, OwnCertificate};
pub use process::{act_as_process, is_this_process, this_process};
pub use public_certificate::PublicCertificate;
pub use revocation::Revoked;
pub use secrets::{Secrets, SecretsError};
pub use settings::{Mode, Settings};
pub use stream::Stream;
pub use tls::{Caller, Expected, Tls};
pub use token::{NotAToken, Token, TokenError, TokenLimit, from_hex, hex};
