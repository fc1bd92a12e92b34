//! Whether a request comes from the process that answers it.

use std::sync::LazyLock;

use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

/// Drawn at the first use. `None`: the system has no randomness, and nobody is recognized.
static KEY: LazyLock<Option<hmac::Key>> = LazyLock::new(|| {
    let mut bytes = [0; 32];
    SystemRandom::new().fill(&mut bytes).ok()?;
    Some(hmac::Key::new(hmac::HMAC_SHA256, &bytes))
});

const MESSAGE: &[u8] = b"this process";

/// What only this process can say.
pub fn this_process() -> String {
    static SAID: LazyLock<String> = LazyLock::new(|| {
        let tag = KEY.as_ref().map(|key| hmac::sign(key, MESSAGE));
        tag.map_or(String::new(), |tag| crate::token::hex(tag.as_ref()))
    });
    SAID.clone()
}

/// Whether this process said it. Compares in constant time.
pub fn is_this_process(said: &str) -> bool {
    let tag = crate::token::from_hex(said);
    let verified = KEY.as_ref().zip(tag);
    verified.is_some_and(|(key, tag)| hmac::verify(key, MESSAGE, &tag).is_ok())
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
