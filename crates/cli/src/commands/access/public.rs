//! `minfs public`: shows and changes anonymous access through S3.

use clap::Args;
use minfs_client::{Client, Error, Kind};
use minfs_s3::is_bucket_name;
use minfs_s3::public::{Bucket, place_of};
use serde_json::json;

use crate::shared::arguments::paths::clean;
use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, printable};

/// Show or change what anybody can read through S3 without a key (anonymous access)
///
/// --on and --off change the bucket's policy, so you need the right to administer the bucket. The S3 gateways apply the
/// change within a second, and --off returns only after that time.
#[derive(Debug, Args)]
pub(crate) struct Public {
    /// Let anybody download the file, or the files in the directory. This does not allow listing the directory
    #[arg(long, requires = "path", conflicts_with = "off")]
    on: bool,
    /// Remove all anonymous access to the path. Fails if anything there would remain public
    #[arg(long, requires = "path")]
    off: bool,
    /// The directory that the S3 gateway was given as --root
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub(crate) root: String,
    /// Absolute path of a bucket, or of something in it [default: list what is public in all buckets]
    pub(crate) path: Option<String>,
}

impl Public {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let root = clean(&self.root)?;
        let path = self.path.as_deref().map(clean).transpose()?;
        let is_switched = self.on || self.off;
        let Some(path) = path.filter(|path| *path != root || is_switched) else {
            return list(client, &root, out).await;
        };
        let node = match client.stat_link(&path).await {
            // Allow --off for a deleted file, because the bucket policy may still mention it.
            Err(Error::NotFound(_)) if self.off => None,
            found => Some(found?),
        };
        let is_folder = node.as_ref().is_none_or(|node| node.kind() == Kind::Directory);
        let outside = || {
            Error::InvalidArgument(format!(
                "S3 does not reach {path}: only the directories in {root} are buckets"
            ))
        };
        let (bucket, key) = place_of(&root, &path, is_folder).ok_or_else(outside)?;
        if self.on && node.as_ref().is_some_and(|node| node.kind() == Kind::Symlink) {
            return Err(Error::InvalidArgument(format!("a symbolic link is never public: {path}")).into());
        }
        let bucket = if is_switched {
            Bucket::switch(client, &bucket, &key, self.on).await?
        } else {
            Bucket::at(client, &bucket).await?
        };
        let public = bucket.public(&key, node.as_ref().filter(|_| !is_folder));
        let mut document =
            json!({"path": path, "read": public.read, "list": public.list, "write": public.write});
        let mut verdict = public.to_string();
        if is_folder
            && !public.is_any()
            && !self.off
            && let Some(cause) = bucket.open_part(client, &key).await?
        {
            verdict = format!("public in part, by {cause}");
            document["in_part"] = cause.into();
        }
        out.result(&document, printable(&format!("{path} is {verdict}")));
        Ok(Exit::Ok)
    }
}

async fn list(client: &Client, root: &str, out: &mut Output) -> Result<Exit, Failure> {
    let mut pages = client.pages(root, "")?;
    let mut openings = Vec::new();
    while let Some(page) = pages.next().await? {
        for node in page.into_iter().filter(|node| is_bucket_name(&node.name)) {
            openings.extend(Bucket::new(&node.name.clone(), node).openings());
        }
    }
    if out.json() {
        out.document(&json!(openings));
        return Ok(Exit::Ok);
    }
    for opening in &openings {
        let conditions = if opening.conditional {
            ", on conditions"
        } else {
            ""
        };
        out.line(printable(&format!(
            "{} is {}{conditions}",
            opening.resource, opening.public
        )));
    }
    if openings.is_empty() {
        out.note("no bucket is public; single objects may be, by their ACLs: `minfs public /BUCKET` looks for them");
    }
    Ok(Exit::Ok)
}
