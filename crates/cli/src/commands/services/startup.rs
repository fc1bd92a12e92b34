//! The startup work of an S3 gateway for the options `--bucket`, `--apply`, `--https-cert`, `--webhooks` and
//! `--sign-on`. Both `minfs s3` and `minfs server` use it.
//!
//! Most steps that fail are reported as problems and retried while the gateway serves. But the gateway does not start
//! if a YAML file of these options is invalid, if the MetaServers do not answer while the `--apply` file is applied, or
//! if a step that should take access away fails.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use minfs_client::Client;
use minfs_client::keys::{AccessKey, VARIABLES};
use minfs_daemon::observability::problems::Problems;
use minfs_s3::Webhooks;
use minfs_security::Https;
use minfs_sign_on::SignOn;

use crate::commands::apply::{Pending, Setup};
use crate::shared::failure::Failure;
use crate::shared::frontend::{Buckets, GatewayFiles, named};
use crate::shared::terminal::output::printable;

/// The interval at which failed startup steps are retried.
pub(crate) const INTERVAL: Duration = Duration::from_secs(5);

/// The loaded configuration files of an S3 gateway, and the startup work that is still to be done.
#[derive(Debug)]
pub struct Startup {
    /// The HTTPS certificate given with `--https-cert`.
    pub https: Https,
    /// The single sign-on providers given with `--sign-on`.
    pub sign_on: Option<Arc<SignOn>>,
    /// The webhook targets given with `--webhooks`.
    pub webhooks: Arc<Webhooks>,
    /// The current problems to show to the operator, such as a bucket that could not be created.
    pub problems: Problems,
    /// The id of the gateway's own access key. That key takes precedence over a user's key with the same id.
    pub own_key: Option<String>,
    /// Whether this gateway must still delete the cluster's sign-on rules. It does so if it is the only one and has no rules.
    pub turns_sign_on_off: bool,
    files: GatewayFiles,
    root: String,
    /// The buckets of `--bucket` that have not been created yet.
    buckets: Vec<String>,
    /// The entries of the `--apply` file that still have to be applied, or `None` before the first attempt.
    pending: Option<Pending>,
}

impl Startup {
    /// Reads the files that the gateway's options refer to. An error names the file and its option.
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
            turns_sign_on_off: false,
            files: files.clone(),
            root: root.to_owned(),
            buckets: buckets.names().into_iter().map(str::to_owned).collect(),
            pending: None,
        };
        Setup::of_gateway(files, root).map(|_| startup)
    }

    /// Runs the startup steps that have not succeeded yet. Calls `say` with a warning for each new problem.
    ///
    /// # Errors
    /// Fails if the `--apply` file cannot be read, if the MetaServers do not answer while it is applied, or if a right
    /// that the file removes would stay in force.
    pub fn run<'a>(&'a mut self, client: &'a Client, say: fn(&str)) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            // Fail fast on a full disk. Otherwise each change would wait for its whole timeout, and delay access to the
            // stored files for that long.
            let client = &client.failing_when_full(true);
            let problems = self.problems.clone();
            let set = |subject, now: Vec<String>| {
                let new = problems.set(subject, now.iter().map(|it| printable(it)).collect());
                new.iter().for_each(|it| say(&format!("warning: {it}")));
            };
            set("certificate", self.https.problems());
            set("webhooks", self.webhooks.problems());
            set("sign-on", self.enforce_sign_on(client, say).await);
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
            // Read the `--apply` file again on each attempt: an operator may have corrected it, or a missing secret may
            // have appeared.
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

    /// Puts the rules of `--sign-on` into force. Returns the problems of single sign-on.
    async fn enforce_sign_on(&mut self, client: &Client, say: fn(&str)) -> Vec<String> {
        if let Some(sign_on) = &self.sign_on {
            return sign_on
                .enforce(client)
                .await
                .into_iter()
                .chain(sign_on.problems())
                .collect();
        }
        if self.turns_sign_on_off
            && let Ok(had_rules) = SignOn::turn_off(client).await
        {
            self.turns_sign_on_off = false;
            if had_rules {
                say(
                    "single sign-on is off: its keys and links do not work until you start the server with --sign-on again",
                );
            }
        }
        Vec::new()
    }

    /// Repeats [`Startup::run`] while the gateway serves.
    pub async fn keep_trying(mut self, client: &Client, say: fn(&str)) -> Infallible {
        loop {
            tokio::time::sleep(INTERVAL).await;
            // A debug line is enough here, because the problems from the previous attempt remain reported.
            if let Err(error) = self.run(client, say).await {
                log::debug!("the file of --apply is not applied: {error}");
            }
        }
    }
}
