//! Certificates: who issues and revokes them, what they say, and which ones are trusted.

pub(crate) mod authority;
pub mod ca_bundle;
pub(crate) mod certificates;
pub(crate) mod hosts;
pub(crate) mod identity;
pub(crate) mod own_authority;
pub(crate) mod public_certificate;
pub(crate) mod revocation;
pub(crate) mod trust;
pub(crate) mod verifier;
