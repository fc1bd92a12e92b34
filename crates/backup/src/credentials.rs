//! Reloads the credentials of an AWS profile before they expire. Credentials that come from an AWS service are renewed
//! by the `object_store` library itself.

use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use tokio::sync::Mutex;

use crate::aws::{self, EXPIRATION, KEY, SECRET, TOKEN, Values};
use crate::blocking;

/// Credentials without an expiry time are reloaded after this time, because another program may update their file.
const UNKNOWN_END: Duration = Duration::from_mins(5);

/// The minimum time between two reloads. Without it, a wrong clock would start a `credential_process` for each request.
const SHORTEST: Duration = Duration::from_secs(1);

pub(crate) struct Renewed {
    environment: Values,
    /// The current credentials, and the time at which they must be reloaded.
    current: Mutex<(Arc<AwsCredential>, Instant)>,
}

impl std::fmt::Debug for Renewed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Renewed")
    }
}

impl Renewed {
    /// Creates the provider from `environment` and the `settings` derived from it. Returns `None` unless the access key
    /// comes from a profile.
    pub fn new(environment: Values, settings: &Values) -> Option<Renewed> {
        let current = Mutex::new(found_in(settings).filter(|_| !environment.contains_key(KEY))?);
        Some(Renewed { environment, current })
    }

    /// Reloads the credentials after S3 has refused them. If their source is unavailable, retries for up to five
    /// minutes.
    pub async fn replace(&self) {
        let mut current = self.current.lock().await;
        let began = Instant::now();
        while began.elapsed() < UNKNOWN_END {
            match self.read().await {
                Some(renewed) => return *current = renewed,
                None => tokio::time::sleep(3 * SHORTEST).await,
            }
        }
    }

    async fn read(&self) -> Option<(Arc<AwsCredential>, Instant)> {
        let environment = self.environment.clone();
        found_in(&blocking(move || aws::settings(environment)).await.ok()?)
    }
}

/// Extracts the credentials from `settings`, with the time at which to reload them: after half of their remaining
/// lifetime.
fn found_in(settings: &Values) -> Option<(Arc<AwsCredential>, Instant)> {
    let end = settings
        .get(EXPIRATION)
        .and_then(|end| end.parse::<DateTime<Utc>>().ok());
    let left = end.map(|end| (end - Utc::now()).to_std().unwrap_or_default());
    let credential = AwsCredential {
        key_id: settings.get(KEY)?.clone(),
        secret_key: settings.get(SECRET)?.clone(),
        token: settings.get(TOKEN).cloned(),
    };
    let lasts = left.map_or(UNKNOWN_END, |left| (left / 2).max(SHORTEST));
    Some((Arc::new(credential), Instant::now() + lasts))
}

#[tonic::async_trait]
impl CredentialProvider for Renewed {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let mut current = self.current.lock().await;
        if current.1 <= Instant::now() {
            // If the reload fails, keep the old credentials. They may still be valid, and otherwise S3 reports the
            // error.
            match self.read().await {
                Some(renewed) => *current = renewed,
                None => current.1 = Instant::now() + 10 * SHORTEST,
            }
        }
        Ok(current.0.clone())
    }
}
