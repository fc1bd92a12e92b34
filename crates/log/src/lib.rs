//! Replacements for the macros of the `log` crate. The MetaServer's crates import this crate under the name `log`.
//!
//! Operators filter the log by targets such as `minfs::raft`, which are the paths under which the root crate re-exports
//! those crates. The standard macros would use the crate's own name, such as `minfs_raft`. These macros translate the
//! target with [`public_target`], so every logger sees the public name.

#[doc(hidden)]
pub use log as original;
pub use log::Level;

/// Converts a module path such as `minfs_raft::log` to its public log target, `minfs::raft::log`.
pub fn public_target(module: &str) -> String {
    const CRATES: [(&str, &str); 4] = [
        ("minfs_actors::delivery", "minfs::delivery"),
        ("minfs_actors", "minfs::actors"),
        ("minfs_raft", "minfs::raft"),
        ("minfs_state", "minfs"),
    ];
    let renamed = |(name, public): &(&str, &str)| Some(format!("{public}{}", module.strip_prefix(name)?));
    CRATES
        .iter()
        .find_map(renamed)
        .unwrap_or_else(|| module.to_owned())
}

/// Logs a message at a [`Level`]. The target is computed only if that level is on.
#[macro_export]
macro_rules! log {
    ($level:expr, $($message:tt)+) => {
        $crate::original::log!(target: &$crate::public_target(module_path!()), $level, $($message)+)
    };
}

/// Logs an error.
#[macro_export]
macro_rules! error {
    ($($message:tt)+) => { $crate::log!($crate::Level::Error, $($message)+) };
}

/// Logs a warning.
#[macro_export]
macro_rules! warn {
    ($($message:tt)+) => { $crate::log!($crate::Level::Warn, $($message)+) };
}

/// Logs a message at the info level, for events that interest an operator.
#[macro_export]
macro_rules! info {
    ($($message:tt)+) => { $crate::log!($crate::Level::Info, $($message)+) };
}

/// Logs a message at the debug level.
#[macro_export]
macro_rules! debug {
    ($($message:tt)+) => { $crate::log!($crate::Level::Debug, $($message)+) };
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_crates_of_the_metaserver_log_as_modules_of_minfs() {
        for (module, public) in [
            ("minfs_raft::network", "minfs::raft::network"),
            ("minfs_actors::raft_node", "minfs::actors::raft_node"),
            ("minfs_actors::delivery", "minfs::delivery"),
            ("minfs_state::storage::snapshot", "minfs::storage::snapshot"),
            ("minfs_state::space", "minfs::space"),
        ] {
            assert_eq!(super::public_target(module), public);
        }
    }
}
