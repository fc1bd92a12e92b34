//! Checks a token. `jsonwebtoken` reads it and checks its claims; `ring` verifies its signature.

use std::sync::Arc;

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Validation};
use minfs_client::proto::sign_on::AHEAD;
use ring::signature::{self as schemes, RsaPublicKeyComponents, UnparsedPublicKey};

use crate::provider::{Provider, ProviderMetadata};
use crate::{Claims, Refusal, Result, text};

/// The accepted signature algorithms, which all use public keys. With HS256, anyone who knows the client secret could
/// forge tokens.
const ALGORITHMS: [Algorithm; 9] = {
    use Algorithm::*;
    [RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA]
};

static RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| Ok(Box::new(Verifier(*algorithm, key.clone()))),
    key_utils: KeyUtils::new_unimplemented(),
};

struct Verifier(Algorithm, DecodingKey);

impl JwtVerifier for Verifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl signature::Verifier<Vec<u8>> for Verifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let rsa = |scheme| match self.1.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                // Some providers write a leading zero, which ring refuses.
                let n = n.strip_prefix(&[0]).unwrap_or(n);
                RsaPublicKeyComponents { n, e: e.as_slice() }
                    .verify(scheme, message, signature)
                    .is_ok()
            }
            DecodingKeyKind::SecretOrDer(_) => false,
        };
        let curve = |scheme: &'static dyn schemes::VerificationAlgorithm| {
            let point = self.1.try_get_as_bytes().unwrap_or_default();
            UnparsedPublicKey::new(scheme, point)
                .verify(message, signature)
                .is_ok()
        };
        let is_valid = match self.0 {
            Algorithm::RS256 => rsa(&schemes::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => rsa(&schemes::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => rsa(&schemes::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => rsa(&schemes::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => rsa(&schemes::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => rsa(&schemes::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => curve(&schemes::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => curve(&schemes::ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => curve(&schemes::ED25519),
            _ => false,
        };
        is_valid.ok_or_else(signature::Error::new)
    }
}

/// Converts an error of `jsonwebtoken` into a refusal with a fixed text. The library's own messages could quote the
/// token.
fn refusal(error: Error) -> Refusal {
    Refusal::Invalid(match error.into_kind() {
        ErrorKind::ExpiredSignature => return Refusal::Expired,
        ErrorKind::InvalidSignature => "its signature is wrong".to_owned(),
        ErrorKind::InvalidIssuer => "it has another issuer".to_owned(),
        ErrorKind::ImmatureSignature => "it is not valid yet: check the clocks".to_owned(),
        ErrorKind::MissingRequiredClaim(claim) => format!("it lacks the claim {claim}"),
        ErrorKind::InvalidAlgorithm | ErrorKind::UnsupportedAlgorithm => {
            "its algorithm is not accepted".to_owned()
        }
        _ => "it is no signed JWT with an accepted algorithm".to_owned(),
    })
}

/// Returns whether the provider has keys with this `id`, but none of them has signed the token.
fn has_another_signer(
    token: &str,
    known: &ProviderMetadata,
    id: Option<&str>,
    validation: &Validation,
) -> bool {
    let mut keys = known.keys(id).peekable();
    keys.peek().is_some()
        && keys.all(|jwk| {
            DecodingKey::from_jwk(jwk)
                .and_then(|key| jsonwebtoken::decode::<Claims>(token, &key, validation))
                .is_err_and(|error| *error.kind() == ErrorKind::InvalidSignature)
        })
}

/// Returns the issuer that a token claims, without verifying the token. Use it only to choose the provider that
/// verifies the token.
pub(crate) fn claimed_issuer(token: &str) -> Result<String> {
    let claims: Claims = jsonwebtoken::dangerous::insecure_decode_claims(token).map_err(refusal)?;
    Ok(text(&claims, "iss").to_owned())
}

impl Provider {
    /// Verifies that this provider has issued `token` for one of `audiences`, and returns its claims.
    pub(crate) async fn verify(self: &Arc<Self>, token: &str, audiences: &[String]) -> Result<Claims> {
        let _ = RING.install_default();
        let header = jsonwebtoken::decode_header(token).map_err(refusal)?;
        if !ALGORITHMS.contains(&header.alg) {
            let why = format!(
                "its algorithm {:?} is not accepted: let the provider sign with an RSA or EC key",
                header.alg
            );
            return Err(Refusal::Invalid(why));
        }
        if header.crit.as_ref().is_some_and(|names| !names.is_empty()) {
            return Err(Refusal::Invalid(
                "it has an extension that must be understood".to_owned(),
            ));
        }
        let mut validation = Validation::new(header.alg);
        validation.set_required_spec_claims(&["aud", "exp", "iss", "sub"]);
        validation.set_issuer(&self.issuers());
        validation.set_audience(audiences);
        // Allow clock skew for `nbf` only. For `exp`, `reject_tokens_expiring_in_less_than` cancels out the leeway.
        (
            validation.validate_nbf,
            validation.leeway,
            validation.reject_tokens_expiring_in_less_than,
        ) = (true, AHEAD, AHEAD);
        let mut known = self.known(header.kid.as_deref()).await?;
        // Fetch the keys again, because a provider may reuse an old key id for a new key.
        if has_another_signer(token, &known, header.kid.as_deref(), &validation) {
            let fresh = self
                .known_besides(header.kid.as_deref(), Some(known.clone()))
                .await;
            known = fresh.unwrap_or(known);
        }
        let mut outcome = Err(Refusal::Invalid("the provider has no such key".to_owned()));
        for jwk in known.keys(header.kid.as_deref()) {
            let is_for_it = jwk
                .common
                .key_algorithm
                .as_ref()
                .is_none_or(|it| format!("{it:?}") == format!("{:?}", header.alg));
            let key = DecodingKey::from_jwk(jwk)
                .ok()
                .filter(|key| is_for_it && key.family() == header.alg.family());
            let key = key.ok_or_else(|| Error::from(ErrorKind::InvalidAlgorithm));
            match key.and_then(|key| jsonwebtoken::decode::<Claims>(token, &key, &validation)) {
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::InvalidSignature | ErrorKind::InvalidAlgorithm
                    ) =>
                {
                    outcome = Err(refusal(error));
                }
                // The signature is valid, so it is safe to show the token's audience in the message.
                Err(error) if *error.kind() == ErrorKind::InvalidAudience => {
                    let claims: Claims =
                        jsonwebtoken::dangerous::insecure_decode_claims(token).map_err(refusal)?;
                    let named = claims.get("aud").map(ToString::to_string).unwrap_or_default();
                    return Err(Refusal::Invalid(format!(
                        "it is for the audience {named:.200}, and not for {}",
                        audiences.join(" or ")
                    )));
                }
                Err(error) => return Err(refusal(error)),
                Ok(decoded) if text(&decoded.claims, "sub").is_empty() => {
                    return Err(Refusal::Invalid("its subject is empty".to_owned()));
                }
                // Refuse security event tokens (RFC 8417), such as logout tokens.
                Ok(decoded) if decoded.claims.contains_key("events") => {
                    return Err(Refusal::Invalid(
                        "it tells of an event, and proves no sign-in".to_owned(),
                    ));
                }
                Ok(decoded) => return Ok(decoded.claims),
            }
        }
        outcome
    }
}
