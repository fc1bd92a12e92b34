//! A per-process secret, with which a server recognizes requests from its own process, or from the process that started
//! it.

use std::sync::OnceLock;

use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

/// The secret of this process, generated at its first use. It is empty if the system provides no randomness, and then
/// no request is recognized.
static SAID: OnceLock<String> = OnceLock::new();

fn secret() -> &'static str {
    SAID.get_or_init(|| {
        let mut bytes = [0; 32];
        let drawn = SystemRandom::new().fill(&mut bytes);
        drawn.map_or(String::new(), |()| crate::callers::token::hex(&bytes))
    })
}

/// Returns the secret that proves that a request comes from this process.
pub fn this_process() -> String {
    secret().to_owned()
}

/// Adopts the parent's secret `said`, which the parent got from [`this_process`]. Returns `false` if this process
/// already has a secret.
#[must_use]
pub fn act_as_process(said: String) -> bool {
    SAID.set(said).is_ok()
}

/// Returns whether `said` is the secret of this process. The comparison takes constant time.
pub fn is_this_process(said: &str) -> bool {
    static TAG: OnceLock<(hmac::Key, hmac::Tag)> = OnceLock::new();
    let (key, tag) = TAG.get_or_init(|| {
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret().as_bytes());
        (key.clone(), hmac::sign(&key, secret().as_bytes()))
    });
    !said.is_empty() && hmac::verify(key, said.as_bytes(), tag.as_ref()).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_process_is_recognized() {
        let said = this_process();
        assert!(is_this_process(&said));
        for other in [
            "",
            "00",
            &said[2..],
            &said.replace(&said[..1], "g"),
            &"0".repeat(64),
        ] {
            assert!(!is_this_process(other), "{other}");
        }
    }
}
