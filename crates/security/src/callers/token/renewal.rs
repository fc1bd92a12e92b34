//! Watches a token's file for renewed tokens. A separate thread reads the file, because it may be on a file system that
//! this process itself serves.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, Once, PoisonError, Weak};
use std::time::Duration;

use super::{Token, TokenLimit};

const INTERVAL: Duration = Duration::from_millis(500);

/// The file that a token was read from. All clones of the token share it.
pub(super) struct TokenFile {
    /// The absolute path of the file. Symbolic links in it are resolved again at each read.
    path: PathBuf,
    user: String,
    limits: Vec<TokenLimit>,
    latest: Mutex<String>,
    following: Once,
}

impl TokenFile {
    /// Returns `None` if `path` is not a regular file. A pipe, for example, can be read only once.
    pub(super) fn new(path: PathBuf, token: &Token) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            path: std::path::absolute(path).ok().filter(|path| path.is_file())?,
            user: token.user.clone(),
            limits: lasting_limits(token),
            latest: Mutex::new(token.to_string()),
            following: Once::new(),
        }))
    }

    pub(super) fn latest(self: &Arc<Self>) -> String {
        self.following.call_once(|| {
            let file = Arc::downgrade(self);
            let thread = std::thread::Builder::new();
            if let Err(error) = thread.name("token".to_owned()).spawn(move || follow(&file)) {
                log::warn!("{} is not read again: {error}", self.path.display());
            }
        });
        self.latest.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn read_again(&self) -> Result<(), String> {
        // A partly written file fails to parse, because the HMAC is at the end of a token.
        let token = Token::read(self.path.clone()).map_err(|error| error.to_string())?;
        let path = self.path.display();
        let text = token.to_string();
        // The user must stay the same, because data that was cached for one user must not be shown to another.
        if token.user != self.user {
            return Err(format!(
                "{path} has a token of {}, not of {}",
                token.user, self.user
            ));
        }
        // The limits must stay the same, because a mount's session is bound to them. The session would end, and lose
        // its queued changes.
        if lasting_limits(&token) != self.limits {
            return Err(format!(
                "{path} has a token with other limits, which needs a restart"
            ));
        }
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        if *latest != text {
            log::info!("{path} has a new token");
            *latest = text;
        }
        Ok(())
    }
}

fn lasting_limits(token: &Token) -> Vec<TokenLimit> {
    let limits = token
        .limits
        .iter()
        .filter(|it| !matches!(it, TokenLimit::Until(_)));
    limits.cloned().collect()
}

fn follow(file: &Weak<TokenFile>) {
    let mut failure = None;
    while let Some(read) = file.upgrade().map(|file| file.read_again()) {
        if let Some(why) = read.as_ref().err().filter(|why| failure.as_ref() != Some(*why)) {
            log::warn!("the old token stays in use: {why}");
        }
        failure = read.err();
        std::thread::sleep(INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_token_of_the_same_user_and_limits_replaces_the_old_one() {
        let of = |user: &str, key: &str| Token::new(user, key, "secret").to_string();
        let old = of("anna", "K1");
        let new = of("anna", "K2");
        let other = of("bert", "K3");
        let path = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&path, &old).unwrap();
        let token = Token::from_file(path.path()).unwrap();
        let narrowed = token.clone().narrow(TokenLimit::ReadOnly);
        let file = token.file.clone().unwrap();
        for text in ["", &new[..new.len() - 2], other.as_str(), &narrowed.to_string()] {
            std::fs::write(&path, text).unwrap();
            assert!(file.read_again().is_err(), "{text}");
            assert_eq!(token.latest(), old);
        }
        std::fs::write(&path, &new).unwrap();
        file.read_again().unwrap();
        assert_eq!(token.latest(), new);
        assert_eq!(narrowed.latest(), narrowed.to_string());
    }
}
