//! Recognizes callers without a certificate, and slows down those who guess secrets.

pub mod accounts;
pub(crate) mod guesses;
pub(crate) mod process;
pub mod tickets;
pub(crate) mod token;
pub mod trusted;
