//! `minfs import`: copies buckets from another S3 server. The work is done by `minfs_s3::import`.

mod tally;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use minfs_client::Client;
use minfs_client::files::{Files, TransferOptions};
use minfs_input::{small_file, text_file};
use minfs_s3::import::{self, Options};

use self::tally::Tally;
use self::users::UsersFile;
use crate::shared::arguments::options::Bandwidth;
use crate::shared::arguments::paths::clean;
use crate::shared::failure::{Exit, Failure, local_failure};
use crate::shared::terminal::output::Output;

/// Copy buckets from MinIO or any other S3 server, with their versions, times, locks and settings
///
/// The key of the source comes from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from the files of the AWS CLI. The
/// import never writes to the source. You can interrupt it, and repeat it while the source is in use: a later run copies
/// only what has changed. At the end it lists all that did not come across, and then exits with code 1.
#[derive(Debug, Args)]
pub(crate) struct Import {
    #[arg(help = "The source, such as http://minio:9000")]
    url: String,
    /// The buckets to copy [default: all]
    #[arg(value_name = "BUCKET")]
    buckets: Vec<String>,
    /// List what would be done, and change nothing
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Delete the imported objects and versions that the source has deleted since
    #[arg(long)]
    delete: bool,
    /// Take the source's state even where an object or a setting was written, changed or deleted at MinFS
    #[arg(long)]
    overwrite: bool,
    /// Also read every version from both sides, and compare all bytes
    #[arg(long)]
    verify: bool,
    /// Accept content that does not match its ETag, for a source whose ETags only look like MD5s
    #[arg(long)]
    ignore_etags: bool,
    /// Do not verify the source's TLS certificate. Somebody on the network can then read or change what is imported
    #[arg(long, alias = "no-verify-ssl")]
    insecure: bool,
    /// Also copy the objects in this file, one BUCKET/KEY on each line. MinIO does not list a/b if it has an object a
    #[arg(long, value_name = "FILE")]
    keys: Option<PathBuf>,
    /// Read users and keys from this archive, which `mc admin cluster iam export` creates. Write them to a file for `minfs apply`
    #[arg(long, value_name = "ZIP")]
    iam: Option<PathBuf>,
    /// The file that --iam writes. The secrets go into a directory beside it
    #[arg(
        long,
        value_name = "FILE",
        default_value = "minfs-users.yaml",
        requires = "iam"
    )]
    users_file: PathBuf,
    /// The directory that the S3 gateway was given as --root
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub(crate) root: String,
    #[command(flatten)]
    bandwidth: Bandwidth,
}

impl Import {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let root = clean(&self.root)?;
        let export = self.iam.as_deref().map(users::read_export).transpose()?;
        let mut further = self
            .keys
            .as_deref()
            .map(read_keys)
            .transpose()?
            .unwrap_or_default();
        let options = Options {
            dry_run: self.dry_run,
            delete: self.delete,
            overwrite: self.overwrite,
            verify: self.verify,
            ignore_etags: self.ignore_etags,
            insecure: self.insecure,
        };
        let tally = Arc::new(Tally::new(out, self.dry_run));
        let counter = tally.clone();
        let files = self
            .bandwidth
            .limit(Files::new(client.clone(), TransferOptions::default()));
        let mut import = import::Import::new(
            &self.url,
            files,
            root.clone(),
            options,
            Arc::new(move |event| counter.add(event)),
        )
        .map_err(Failure::Usage)?;
        let mut buckets = Vec::from_iter(
            self.buckets
                .iter()
                .map(|name| bucket_path(name).trim_end_matches('/').to_owned()),
        );
        if buckets.is_empty() {
            buckets = import.buckets().await?;
        }
        if let Some(other) = further.keys().find(|bucket| !buckets.contains(bucket)) {
            return Err(Failure::Usage(format!(
                "--keys names the bucket {other:?}, which is not imported"
            )));
        }
        let mut exit = None;
        for bucket in &buckets {
            if exit.is_some() {
                tally.fail(bucket.clone(), "the import has stopped before it".to_owned());
            } else if let Err(error) = import
                .bucket(bucket, further.remove(bucket).unwrap_or_default())
                .await
            {
                tally.fail(bucket.clone(), format!("the import has stopped: {error}"));
                exit = Some(Failure::from(error).exit());
            }
        }
        if let Some(export) = export.filter(|_| exit.is_none()) {
            let (mut users, problems) =
                export.translate(&buckets, &import.key_id().await.unwrap_or_default());
            problems.into_iter().for_each(|(what, why)| tally.fail(what, why));
            for user in &mut users {
                import.withhold_excess(user).await;
            }
            let file = UsersFile::new(&self.users_file, &users, &client.users().await?, &root);
            file.write(options, &tally)?;
        }
        if import.is_minio() && self.keys.is_none() {
            tally.note("MinIO does not list a key such as a/b if it also has the object a. Name such keys with --keys".to_owned());
        }
        let outcome = tally.print(out);
        Ok(exit.unwrap_or(outcome))
    }
}

/// Removes what people write before the name of a bucket.
fn bucket_path(typed: &str) -> &str {
    typed.trim_start_matches("s3://").trim_start_matches('/')
}

/// Reads the file of `--keys`, and returns its keys by bucket.
fn read_keys(path: &Path) -> Result<BTreeMap<String, BTreeSet<String>>, Failure> {
    let text = std::fs::File::open(path)
        .and_then(|file| small_file::read_from(file, small_file::MAX_LIST_BYTES))
        .and_then(|bytes| text_file::decode(&bytes).map_err(std::io::Error::other))
        .map_err(|error| local_failure(path, error))?;
    let mut keys = BTreeMap::<_, BTreeSet<_>>::new();
    for (number, line) in (1..)
        .zip(text.lines())
        .filter(|(_, line)| !line.trim().is_empty())
    {
        let Some((bucket, key)) = bucket_path(line)
            .split_once('/')
            .filter(|(_, key)| !key.is_empty())
        else {
            return Err(Failure::Usage(format!(
                "{}: line {number} is not BUCKET/KEY",
                path.display()
            )));
        };
        keys.entry(bucket.to_owned()).or_default().insert(key.to_owned());
    }
    Ok(keys)
}
