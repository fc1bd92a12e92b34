//! The web console of MinFS. It shows files, their history, the cluster and its users in a browser.
//!
//! The `minfs` command creates a [`Console`] and calls its `serve` method. A console stores nothing on its own disk. It
//! acts for the signed-in user, so the MetaServers decide what is allowed. The server renders all pages from
//! `templates/`. The scripts in `assets/` add dialogs, uploads, the time slider and the plots.
//!
//! Begin reading in `routes`, which maps each request to a page.
//!
//! - `server` accepts connections, and `console` holds the state that all requests share.
//! - `visit` and `signature` authenticate a request, and `sign_outs` knows the sessions that have ended.
//! - `params` parses the parameters of a request, and `place` represents a path at a point in time.
//! - `pages` has one module for each subject.
//! - `cached` caches the results of expensive checks.
//! - `response`, `failure` and `text` build responses, error pages and formatted values.

mod cached;
mod console;
mod failure;
mod pages;
mod params;
mod place;
mod response;
mod routes;
mod server;
mod sign_outs;
mod signature;
mod text;
mod visit;

pub use self::console::{Console, Settings};

/// The console's default port is the S3 port plus this offset. The offset is not 1, because the S3 gateway of a second
/// server may use the next port.
pub const PORT_OFFSET: u16 = 4000;
