//! The settings of a MetaServer. The `config.yaml` of a release has every key with its default. Those of a DataServer are its
//! command line.

use std::fs;

use minfs::config::Config;

use super::{is_recording, released, repository};

/// Checks that every key is known, and that its value is still the default.
fn check(text: &str) -> Result<(), String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, text).unwrap();
    let loaded = Config::load(file.path()).map_err(|error| error.to_string())?;
    let defaults = Config::with_peers(loaded.config.raft.peers.clone());
    match loaded.warnings.first() {
        Some(warning) => Err(warning.clone()),
        None if loaded.config != defaults => {
            Err(format!("another default: {:#?} {defaults:#?}", loaded.config))
        }
        None => Ok(()),
    }
}

#[test]
fn settings_of_the_release_keep_their_keys_and_defaults_and_a_planted_removal_fails() {
    let text = fs::read_to_string(released("config.yaml")).unwrap();
    assert_eq!(check(&text), Ok(()));
    // What a build without a key sees, one that ignores it, and one with another default.
    for (key, planted, why) in [
        ("  fsck_interval:", "  planted:", "unknown key"),
        ("  fsck_interval:", "  fsck_workers:", "mean nothing"),
        ("  fsck_interval: ", "  fsck_interval: 1", "another default"),
    ] {
        let error = check(&text.replace(key, planted)).unwrap_err();
        assert!(error.contains(why), "{error}");
    }
    if is_recording() {
        fs::copy(repository().join("config.yaml"), released("config.yaml")).unwrap();
    }
}
