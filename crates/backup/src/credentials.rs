//! The credentials of a profile, read again before they expire. The library renews those of the services of AWS itself.

use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use tokio::sync::Mutex;

use crate::aws::{self, EXPIRATION, KEY, SECRET, TOKEN, Values};
use crate::blocking;

/// Credentials that name no end are read again after this time: another program may renew their file.
const UNKNOWN_END: Duration = Duration::from_secs(300);

/// So that a wrong clock does not start a `credential_process` for each request.
const SHORTEST: Duration = Duration::from_secs(1);

pub(crate) struct Renewed {
    environment: Values,
    /// With the time at which they are read again.
    current: Mutex<(Arc<AwsCredential>, Instant)>,
}

impl std::fmt::Debug for Renewed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Renewed")
    }
}

impl Renewed {
    /// `settings` are those of this `environment`. `None`: they have no key from a profile.
    pub fn new(environment: Values, settings: &Values) -> Option<Renewed> {
        let current = Mutex::new(found_in(settings).filter(|_| !environment.contains_key(KEY))?);
        Some(Renewed { environment, current })
    }

    /// S3 has refused them. Waits for their source if that is away.
    pub async fn replace(&self) {
        let (mut current, began) = (self.current.lock().await, Instant::now());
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

/// They are used for half of the time that they have left.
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
            // The old ones may still be valid. If not, S3 says so.
            match self.read().await {
                Some(renewed) => *current = renewed,
                None => current.1 = Instant::now() + 10 * SHORTEST,
            }
        }
        Ok(current.0.clone())
    }
}
