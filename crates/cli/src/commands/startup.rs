//! What a gateway does at its start for its options: `--bucket`, `--apply`, `--https-cert`, `--webhooks` and `--sign-on`.
//!
//! Invariant: a part that fails does not keep the gateway from serving, unless it would take a right away. It becomes a problem,
//! and is tried again.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use minfs_client::Client;
use minfs_client::keys::{AccessKey, VARIABLES};
use minfs_daemon::problems::Problems;
use minfs_s3::Webhooks;
use minfs_security::Https;
use minfs_sign_on::SignOn;

use crate::commands::apply::{Pending, Setup};
use crate::shared::door::{Buckets, GatewayFiles, named};
use crate::shared::failure::Failure;
use crate::shared::output::printable;

/// The time between two tries.
const INTERVAL: Duration = Duration::from_secs(5);

/// The options of a gateway, with their files.
#[derive(Debug)]
pub struct Startup {
    /// `--https-cert`
    pub https: Https,
    /// `--sign-on`
    pub sign_on: Option<Arc<SignOn>>,
    /// `--webhooks`
    pub webhooks: Arc<Webhooks>,
    /// What is not done.
    pub problems: Problems,
    /// The id of the gateway's own key. It hides a user's key with the same id.
    pub own_key: Option<String>,
    files: GatewayFiles,
    root: String,
    /// Those that are not made yet.
    buckets: Vec<String>,
    /// `None` before the first try.
    pending: Option<Pending>,
}

impl Startup {
    /// Reads the files. An error names the file and the option.
    pub(crate) fn read(files: &GatewayFiles, buckets: &Buckets, root: &str) -> Result<Startup, String> {
        let webhooks = named(files.webhooks.as_ref())
            .as_deref()
            .map(Webhooks::read)
            .transpose();
        let startup = Startup {
            https: files.certificate.watch()?,
            sign_on: files.providers.read()?,
            webhooks: Arc::new(
                webhooks
                    .map_err(|why| format!("{why} (--webhooks)"))?
                    .unwrap_or_default(),
            ),
            problems: Problems::default(),
            own_key: AccessKey::from_variables(VARIABLES)
                .unwrap_or_default()
                .map(|key| key.id),
            files: files.clone(),
            root: root.to_owned(),
            buckets: buckets.names().into_iter().map(str::to_owned).collect(),
            pending: None,
        };
        Setup::of_gateway(files, root).map(|_| startup)
    }

    /// Does what is left to do. `say` gets each new problem.
    ///
    /// # Errors
    /// The file of `--apply` cannot be read, the MetaServers do not answer for it, or a right stays that it takes away.
    pub fn run<'a>(&'a mut self, client: &'a Client, say: fn(&str)) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            // On a full disk each change would wait for its whole timeout, and the stored files with it.
            let (client, problems) = (&client.failing_when_full(true), self.problems.clone());
            let set = |subject, now: Vec<String>| {
                let new = problems.set(subject, now.iter().map(|it| printable(it)).collect());
                new.iter().for_each(|it| say(&format!("warning: {it}")));
            };
            set("certificate", self.https.problems());
            set("webhooks", self.webhooks.problems());
            set(
                "sign-on",
                self.sign_on.iter().flat_map(|it| it.problems()).collect(),
            );
            let mut unmade = Vec::new();
            for name in std::mem::take(&mut self.buckets) {
                if let Err(error) = minfs_s3::make_buckets(client, &self.root, &[&name]).await {
                    unmade.push(format!("the bucket {name} cannot be made: {error} (--bucket)"));
                    self.buckets.push(name);
                }
            }
            set("buckets", unmade);
            if self.pending.as_ref().is_some_and(Vec::is_empty) {
                return Ok(());
            }
            // An operator may have corrected the file, or a secret may have come.
            let pending = match Setup::of_gateway(&self.files, &self.root).map_err(Failure::Usage)? {
                Some(setup) => {
                    let hidden = self.own_key.as_deref().and_then(|id| {
                        let user = setup.holder_of(id)?;
                        Some(format!(
                            "the key {id} of {user} does not work, because the server's own key has this id (--apply)"
                        ))
                    });
                    set("keys", Vec::from_iter(hidden));
                    setup.apply(client, &self.webhooks, self.pending.as_ref()).await?
                }
                None => Vec::new(),
            };
            set(
                "apply",
                pending
                    .iter()
                    .map(|(_, why)| format!("not applied: {why} (--apply)"))
                    .collect(),
            );
            self.pending = Some(pending);
            Ok(())
        })
    }

    /// Repeats [`Startup::run`] while the gateway serves.
    pub async fn keep_trying(mut self, client: &Client, say: fn(&str)) -> Infallible {
        loop {
            tokio::time::sleep(INTERVAL).await;
            // The problems of the last try stay.
            if let Err(error) = self.run(client, say).await {
                log::debug!("the file of --apply is not applied: {error}");
            }
        }
    }
}
