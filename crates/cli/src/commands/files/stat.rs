//! `stat`: all attributes of one path.

use std::collections::BTreeMap;

use clap::Args;
use minfs_client::files::{Files, TransferOptions};
use minfs_client::proto::data::shards::Scheme;
use minfs_client::proto::v1::RetentionMode;
use minfs_client::{Client, Kind, Moment, Node};
use minfs_s3::Described;
use serde_json::json;

use crate::shared::accounts::Accounts;
use crate::shared::arguments::moment::At;
use crate::shared::arguments::paths::clean;
use crate::shared::failure::{Exit, Failure};
use crate::shared::listing::ListingRow;
use crate::shared::terminal::output::{Output, kind_name, mode_text, printable, quota_document};

/// Show all attributes of a path, including extended attributes and S3 metadata
#[derive(Debug, Args)]
pub(crate) struct Stat {
    /// Show what a symbolic link points to, not the link
    #[arg(short = 'L', long)]
    dereference: bool,
    #[command(flatten)]
    at: At,
    /// Absolute path
    pub(crate) path: String,
}

impl Stat {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let client = self.at.client(client).await?;
        let node = if self.dereference {
            client.stat(&self.path).await?
        } else {
            client.stat_link(&self.path).await?
        };
        let clean = clean(&self.path)?;
        let entry = ListingRow::new(clean, node.clone(), client.moment());
        let since = out.style().time(Moment::of_change(node.version).unix_ms());
        let scheme = scheme_of(&client, &self.path, &node).await;
        if out.json() {
            let mut document = json!(entry);
            if let Some(scheme) = scheme {
                document["erasure"] = json!(scheme.to_string());
            }
            document["since"] = json!(since);
            // Print the version as a string, because many JSON parsers round numbers of this size.
            document["version"] = json!(node.version.to_string());
            if node.kind() == Kind::Directory && !self.at.is_given() {
                document["files"] = json!(node.files);
                document["quota"] = quota_document(node.quota.unwrap_or_default());
            }
            for (name, value) in [
                ("extended", json!(extended(&node))),
                ("s3", json!(Described::of(&node))),
                ("lock", json!(lock(&node, |ms| out.style().time(ms)))),
            ] {
                if value != json!({}) {
                    document[name] = value;
                }
            }
            out.document(&document);
        } else {
            let mut accounts = Accounts::read();
            accounts.look_up(&client, [node.uid]).await;
            let owner = accounts.owner(node.uid, node.gid);
            print_stat(out, &entry, &node, owner, &since, self.at.is_given(), scheme);
        }
        Ok(Exit::Ok)
    }
}

/// Returns the erasure coding scheme of a file, judging by its first page of blocks. Returns `None` if none of these
/// blocks is erasure-coded, or if the user may not read the file.
async fn scheme_of(client: &Client, path: &str, node: &Node) -> Option<Scheme> {
    if node.kind() != Kind::File || node.size == 0 {
        return None;
    }
    let files = Files::new(client.clone(), TransferOptions::default());
    let opened = files.open_paged(path).await.ok()?;
    let extents = opened.blocks().iter().flat_map(|block| &block.extents);
    let mut blocks = opened
        .blocks()
        .iter()
        .chain(extents.filter_map(|it| it.stored.as_ref()));
    blocks.find_map(|block| Scheme::from_number(block.shards.as_ref()?.scheme))
}

fn print_stat(
    out: &mut Output,
    entry: &ListingRow,
    node: &Node,
    owner: String,
    since: &str,
    past: bool,
    scheme: Option<Scheme>,
) {
    let modified = out.style().time(entry.mtime_ms);
    let lock = lock(node, |ms| out.style().time(ms));
    let mut field = |name: &str, value: String| {
        out.line(printable(&format!("{:9} {value}", format!("{name}:"))));
    };
    field("path", entry.path.clone());
    field(
        "type",
        entry.special.unwrap_or(kind_name(entry.kind)).replace('_', " "),
    );
    if let Some(device) = &entry.device {
        field("device", device.clone());
    }
    if let Some(links) = entry.links {
        field("links", links.to_string());
    }
    if !entry.link_to.is_empty() {
        field("points to", entry.link_to.clone());
    }
    let is_directory = entry.kind == Kind::Directory;
    // The history does not record a directory's total size and file count, so omit them with --at.
    if !is_directory || !past {
        field("size", entry.size.to_string());
    }
    if is_directory && !past {
        field("files", node.files.to_string());
    }
    field("modified", modified);
    field(
        "mode",
        format!(
            "{:04o} {}",
            entry.mode_bits,
            mode_text(entry.letter, entry.mode_bits)
        ),
    );
    field("owner", owner);
    field("since", since.to_owned());
    if let Some(scheme) = scheme {
        let data = scheme.data();
        let parity = scheme.parity();
        field(
            "erasure",
            format!("{scheme}: {data} data shards and {parity} parity for each block"),
        );
    }
    if !entry.md5.is_empty() {
        field("md5", entry.md5.clone());
    }
    let quota = node.quota.unwrap_or_default();
    for (limit, what) in [(quota.bytes, "bytes"), (quota.files, "files")] {
        if let Some(limit) = limit {
            field("quota", format!("{limit} {what}"));
        }
    }
    for (name, value) in lock {
        field("lock", format!("{name}={value}"));
    }
    let s3 = Described::of(node);
    if s3.sse_c {
        field(
            "sse-c",
            "the content is encrypted with a customer's key".to_owned(),
        );
    }
    if !s3.like_minio.is_empty() {
        field("s3", format!("like_minio={}", json!(s3.like_minio)));
    }
    if s3.history_as_versions {
        field("s3", "history_as_versions=true".to_owned());
    }
    if let Some(etag) = s3.etag {
        field("etag", etag);
    }
    for (label, pairs) in [
        ("header", s3.headers),
        ("metadata", s3.metadata),
        ("tag", s3.tags),
    ] {
        for (name, value) in pairs {
            field(label, format!("{name}={value}"));
        }
    }
    for (name, value) in extended(node) {
        field("xattr", format!("{name}={value}"));
    }
}

/// Returns the fields that describe a file's S3 object lock, or a bucket's default retention. `time` formats Unix
/// milliseconds.
fn lock(node: &Node, time: impl Fn(i64) -> String) -> BTreeMap<&'static str, String> {
    let name = |mode| match mode {
        RetentionMode::None => "none".to_owned(),
        RetentionMode::Governance => "governance".to_owned(),
        RetentionMode::Compliance => "compliance".to_owned(),
    };
    let mut fields = BTreeMap::new();
    let object = node.object_lock.unwrap_or_default();
    if let Some(retention) = object.retention {
        fields.extend([
            ("mode", name(retention.mode())),
            ("until", time(retention.until_ms)),
        ]);
    }
    fields.extend(
        object
            .legal_hold
            .map(|is_on| ("legal_hold", if is_on { "on" } else { "off" }.to_owned())),
    );
    if let Some(bucket) = node.bucket_lock {
        fields.insert("default", name(bucket.mode()));
        let period = [("days", bucket.days), ("years", bucket.years)].into_iter();
        fields.extend(
            period
                .filter(|(_, count)| *count > 0)
                .map(|(unit, count)| (unit, count.to_string())),
        );
    }
    fields
}

/// Returns the extended attributes, except those in which the S3 gateway stores object metadata. Binary values are
/// shown in hex, as `getfattr` does.
fn extended(node: &Node) -> BTreeMap<&str, String> {
    let shown = |value: &[u8]| match std::str::from_utf8(value) {
        Ok(text) if !text.contains('\0') && !text.starts_with("0x") => text.to_owned(),
        _ => format!("0x{}", minfs_security::hex(value)),
    };
    let others = node.extended.iter().filter(|(name, _)| !Described::covers(name));
    others
        .map(|(name, value)| (name.as_str(), shown(value)))
        .collect()
}
