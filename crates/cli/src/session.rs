//! Dispatches a parsed command to its implementation, with a connection to the cluster. Both a normal `minfs`
//! invocation and the shell use it.

use std::time::Duration;

use clap::CommandFactory;
use minfs_backup::catalog::NewCatalog;
use minfs_client::Client;

use crate::arguments::{Arguments, Command};
use crate::commands::access::{security, users};
use crate::commands::{cluster, members};
use crate::shared::environment::Environment;
use crate::shared::failure::{Exit, Failure};
use crate::shared::profiles::Profile;
use crate::shared::terminal::output::Output;
use crate::shared::terminal::stand_ins;

/// A connection to the cluster on which commands run.
#[derive(Clone)]
pub(crate) struct Session {
    settings: Profile,
    pub(crate) client: Client,
    catalog: NewCatalog,
}

impl Session {
    pub(crate) async fn open(
        settings: Profile,
        environment: &Environment,
        catalog: NewCatalog,
    ) -> Result<Self, Failure> {
        let client = settings.connect(environment).await?;
        Ok(Self {
            settings,
            client,
            catalog,
        })
    }

    /// Returns a copy of this session with a different timeout.
    pub(crate) fn with_timeout(&self, timeout: Duration) -> Self {
        Self {
            client: self.client.with_timeout(timeout),
            ..self.clone()
        }
    }

    pub(crate) async fn run(&self, command: Command, out: &mut Output) -> Result<Exit, Failure> {
        let (_stand_ins, client) = stand_ins::StandIns::of(&self.client, out.style());
        let client = &client;
        match command {
            Command::Ls(ls) if ls.asks_for_help() => {
                let help = Arguments::command().try_get_matches_from(["minfs", "ls", "--help"]);
                out.text(&help.err().map(|help| help.to_string()).unwrap_or_default());
                Ok(Exit::Ok)
            }
            Command::Mkdir(mkdir) => mkdir.run(client, out).await,
            Command::Touch(touch) => touch.run(client, out).await,
            Command::Ls(ls) => ls.run(client, out).await,
            Command::Find(find) => find.run(client, out).await,
            Command::Watch(watch) => watch.run(client, out).await,
            Command::Apply(apply) => apply.run(client, out).await,
            Command::Csi(csi) => csi.run(client, &self.settings).await,
            Command::Samba(samba) => samba.run(client, &self.settings, out).await,
            Command::Mounts(mounts) => mounts.run(client, out).await,
            Command::Import(import) => import.run(client, out).await,
            Command::Public(public) => public.run(client, out).await,
            Command::Stat(stat) => stat.run(client, out).await,
            Command::Mv(mv) => mv.run(client, out).await,
            Command::Ln(ln) => ln.run(client, out).await,
            Command::Chmod(chmod) => chmod.run(client, out).await,
            Command::Chown(chown) => chown.run(client, out).await,
            Command::Du(du) => du.run(client, out).await,
            Command::Df(df) => df.run(client, out).await,
            Command::Quota(quota) => quota.run(client, out).await,
            Command::Retention(retention) => retention.run(client, out).await,
            Command::Log(log) => log.run(client, out).await,
            Command::Restore(restore) => restore.run(client, out).await,
            Command::Snapshot(snapshot) => snapshot.run(client, out).await,
            Command::Rm(rm) => rm.run(client, out).await,
            Command::Append(append) => append.run(client, out).await,
            Command::Truncate(truncate) => truncate.run(client, out).await,
            Command::Join(join) => join.run(client, out).await,
            Command::Put(put) => put.run(client, out).await,
            Command::Get(get) => get.run(client, out).await,
            Command::Cat(cat) => cat.run(client, out).await,
            Command::Cp(cp) => cp.run(client, out).await,
            Command::Sync(sync) => sync.run(client, out).await,
            Command::Migrate(migrate) => migrate.run(client, out).await,
            Command::Replicas(replicas) => replicas.run(client, out).await,
            Command::Erasure(erasure) => erasure.run(client, out).await,
            Command::ReplaceDisk(replace) => replace.run(out),
            Command::Encryption(encryption) => encryption.run(client, out).await,
            Command::Fsck(fsck) => fsck.run(client, out).await,
            Command::Cluster(cluster) => cluster.run(client, out).await,
            Command::S3(s3) => s3.run(client, out).await,
            Command::Console(console) => console.run(client, out).await,
            Command::Share(share) => share.run(client, &self.settings, out).await,
            Command::Backup(backup) => backup.run(client, self.catalog, out).await,
            Command::Node(command) => members::run(client, out, command).await,
            Command::User(command) => users::run(client, out, command).await,
            Command::Token(command) => users::narrow(self.settings.token()?, out, command).await,
            Command::Leader => cluster::leader(client, out).await,
            Command::Security(command) => security::run(out, command).await,
            Command::InitCluster(init) => init.run(out),
            Command::Ready(ready) => ready.run(Some(client), out, None).await,
            Command::Encrypt(_)
            | Command::Connect(_)
            | Command::Profile(_)
            | Command::Completions(_)
            | Command::ManPages(_) => Err(Failure::Usage(
                "this command works only outside the shell".to_string(),
            )),
            Command::Shell => Err(Failure::Usage("this is already the shell".to_string())),
            Command::Server(_) => Err(Failure::Usage("the shell cannot become a server".to_string())),
            Command::Mount(_) => Err(Failure::Usage("the shell cannot become a mount".to_string())),
        }
    }
}
