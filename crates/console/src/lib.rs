//! The web console of MinFS: files, their past, the cluster and its users in a browser.
//!
//! A [`Console`] has no state that outlives it. It acts for the user who is signed in, so the MetaServers decide what is allowed.
//! The server renders all pages from `templates/`; the scripts in `assets/` add dialogs, uploads, the slider and the plots.
//!
//! - `server`, `routes`: the port, and which page answers. `console`: what all requests share
//! - `visit`, `signature`: who makes a request. `params`, `place`: what it asks for
//! - `pages`: one module for each subject
//! - `cached`: costly checks
//! - `response`, `failure`, `text`: what a page says

mod cached;
mod console;
mod failure;
mod pages;
mod params;
mod place;
mod response;
mod routes;
mod server;
mod signature;
mod text;
mod visit;

pub use self::console::{Console, Settings};

/// The default port is so far above that of S3. It is not the next one, where the S3 gateway of a second server may be.
pub const PORT_OFFSET: u16 = 4000;
