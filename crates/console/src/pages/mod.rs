//! The pages of the console, with one module for each subject. `routes` calls them. Each module collects the data for
//! its templates, and handles the forms on its pages. Begin with `folder`, the main page.

pub(crate) mod archive;
pub(crate) mod assets;
pub(crate) mod axis;
pub(crate) mod backups;
pub(crate) mod cluster;
pub(crate) mod content;
pub(crate) mod edit;
pub(crate) mod file;
pub(crate) mod folder;
pub(crate) mod login;
pub(crate) mod metrics;
pub(crate) mod mounts;
pub(crate) mod notice;
pub(crate) mod public;
pub(crate) mod restore;
mod search;
pub(crate) mod servers;
pub(crate) mod share;
pub(crate) mod sign_on;
pub(crate) mod storage;
pub(crate) mod upload;
pub(crate) mod users;
