//! Creates a bucket, and copies its settings.
//!
//! The bucket remembers a hash of each setting as it was last imported. A later run changes a setting only if the source
//! has changed it, and reports a conflict if somebody has changed it at MinFS, too.

use std::collections::BTreeMap;

use minfs_client::proto::objects::object_keys::{BUCKET_TAGS, CORS, LIFECYCLE, VERSIONING};
use minfs_client::proto::v1::BucketLock;
use minfs_client::{AttributeChange, Node, Operation};
use s3s::dto::{CORSConfiguration, ObjectLockConfiguration, PublicAccessBlockConfiguration};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64;

use super::acl;
use super::key::has_common_version;
use super::report::{Event, ImportError, Result};
use super::run::Run;
use super::source::{Address, Source, parse, tags_in};
use crate::handlers::buckets::configuration::{from_xml, parse_lifecycle, translated};
use crate::handlers::lock::default_of;
use crate::http::operations::{CORS_ELEMENTS, LIFECYCLE_ELEMENTS};
use crate::http::xml::plain_xml;
use crate::policy::access::{AccessDocument, Block};
use crate::policy::document::Policy;
use crate::policy::quirks::Quirk;
use crate::store::directories::{require, set_attributes};
use crate::store::error::StoreError;
use crate::store::settings::Cors;
use crate::store::settings::packed_rules::PackedRules;
use crate::store::settings::rules::RawRules;
use crate::store::{access, buckets};

/// The extended attribute of a bucket with the hashes of its imported settings, as JSON.
const IMPORTED_SETTINGS: &str = "s3.imported.settings";

/// The extended attribute of a bucket with the URL from which it was last imported, as JSON.
const IMPORTED_FROM: &str = "s3.imported.from";

/// The extended attribute of a bucket with the time at which the source has created it, as JSON.
const IMPORTED_CREATED: &str = "s3.imported.created";

/// The extended attribute that marks a bucket which had objects of its own before its first import.
const SHARED: &str = "s3.imported.shared";

/// The settings that are not imported: the subresource, an element that shows that it is set, and what to do.
const LEFT_BEHIND: [(&str, &str, &str); 3] = [
    (
        "notification",
        "<Event>",
        "start MinFS with --webhooks, and add the rules again",
    ),
    ("replication", "<Rule>", "MinFS has none: use `minfs backup`"),
    ("website", "<Suffix>", "MinFS has none"),
];

/// The settings of the source's bucket that decide how its objects are imported.
pub(super) struct Kind {
    /// Whether versioning is enabled or suspended, or `None` if the bucket has never had it.
    pub(super) versioning: Option<bool>,
    /// Whether MinIO keeps no versions of some keys.
    excludes_keys: bool,
    /// Whether MinIO's setting `cors_allow_origin` admits only some origins.
    limits_origins: bool,
    pub(super) lock: Option<BucketLock>,
    /// What the key may not read.
    hidden: Option<Hidden>,
}

/// A part of a [`Kind`] that the key may not read.
#[derive(Clone, Copy, PartialEq)]
enum Hidden {
    Versions,
    Lock,
}

impl Kind {
    pub(super) async fn read(source: &Source, bucket: &str) -> Result<Kind> {
        let address = Address::of_bucket(bucket);
        // This fails for a missing bucket on every server.
        let listing = address.with("list-type", "2").with("max-keys", "1");
        match source.text(&listing).await {
            // AWS answers for a requester-pays bucket as it does for a missing permission.
            Err(error) if error.is_denied() && !source.remote.pays() && !source.is_minio() => {
                return Err(ImportError::Refused(format!(
                    "{error} (if it is a requester-pays bucket, AWS_REQUEST_PAYER=requester accepts the charges)"
                )));
            }
            listed => listed?,
        };
        let mut kind = Kind {
            versioning: None,
            excludes_keys: false,
            limits_origins: source.is_minio() && source.limits_origins(&listing).await?,
            lock: None,
            hidden: None,
        };
        match kind.read_versioning(source, &address).await {
            Err(error) if error.is_denied() => kind.hidden = Some(Hidden::Versions),
            read => read?,
        }
        if kind.versioning == Some(true) {
            match lock_of(source, &address).await {
                Err(error) if error.is_denied() => kind.hidden = Some(Hidden::Lock),
                lock => kind.lock = lock?,
            }
        }
        Ok(kind)
    }

    async fn read_versioning(&mut self, source: &Source, bucket: &Address) -> Result<()> {
        #[derive(Deserialize)]
        struct Versioning {
            #[serde(rename = "Status")]
            status: Option<String>,
        }
        let Some(xml) = source.setting(bucket, "versioning").await? else {
            return Ok(());
        };
        let status = parse::<Versioning>(&xml)?.status;
        let Some(status) = status.filter(|it| it == "Enabled" || it == "Suspended") else {
            return Ok(());
        };
        // Listing the versions needs a permission of its own.
        source
            .text(&bucket.with("versions", "").with("max-keys", "1"))
            .await?;
        self.versioning = Some(status == "Enabled");
        self.excludes_keys = xml.contains("<ExcludedPrefixes>") || xml.contains("<ExcludeFolders>true");
        Ok(())
    }
}

/// Returns the default retention of a bucket with object lock.
async fn lock_of(source: &Source, bucket: &Address) -> Result<Option<BucketLock>> {
    let Some(xml) = source.setting(bucket, "object-lock").await? else {
        return Ok(None);
    };
    let found: ObjectLockConfiguration = from_xml(&xml)?;
    let default = found.rule.map(default_of).transpose()?.unwrap_or_default();
    Ok(found
        .object_lock_enabled
        .filter(|it| it.as_str() == "Enabled")
        .map(|_| default))
}

/// The source's value of one setting.
enum Setting {
    Versioning(Option<bool>),
    DefaultRetention(BucketLock),
    /// A field of the [`AccessDocument`].
    Access(&'static str, Value),
    /// An extended attribute with JSON.
    Attribute(&'static str, Value),
}

fn json_of(value: impl Serialize) -> Value {
    serde_json::to_value(value).unwrap_or_default()
}

fn parsed(json: &[u8]) -> Value {
    serde_json::from_slice(json).unwrap_or_default()
}

impl Setting {
    /// Returns the source's value and the value of `bucket`, in a form in which they can be compared.
    fn values(&self, bucket: &Node) -> (Value, Value) {
        let of_lock = |lock: BucketLock| {
            json_of((lock != BucketLock::default()).then_some((lock.mode, lock.days, lock.years)))
        };
        match self {
            Self::Versioning(is_enabled) => (
                json!(is_enabled),
                json!(bucket.extended.get(VERSIONING).map(|it| it == b"Enabled")),
            ),
            Self::DefaultRetention(lock) => (of_lock(*lock), of_lock(bucket.bucket_lock.unwrap_or_default())),
            Self::Access(field, value) => (value.clone(), parsed(&bucket.access)[field].clone()),
            Self::Attribute(name, value) => (
                value.clone(),
                bucket
                    .extended
                    .get(*name)
                    .map(|json| parsed(json))
                    .unwrap_or_default(),
            ),
        }
    }

    fn operations(self, path: &str, bucket: &Node) -> Result<Vec<Operation>> {
        Ok(match self {
            Self::Versioning(is_enabled) => buckets::versioning_steps(path, is_enabled == Some(true)),
            Self::DefaultRetention(lock) => vec![buckets::lock_configuration(path, lock)],
            Self::Access(field, value) => {
                let stored = AccessDocument::of(&bucket.access)
                    .ok_or_else(|| ImportError::refused("the access settings cannot be read"))?;
                let mut document = json_of(stored);
                document[field] = value;
                vec![access::configuration(path, &translated(document)?)]
            }
            Self::Attribute(name, value) => {
                let mut change = AttributeChange::default();
                match value {
                    Value::Null => change.remove_extended.push(name.to_owned()),
                    value => drop(
                        change
                            .set_extended
                            .insert(name.to_owned(), value.to_string().into()),
                    ),
                }
                vec![set_attributes(path, change)]
            }
        })
    }
}

/// Returns a hash that does not depend on the order of lists. MinIO writes the actions of a policy in a random order.
fn hash(value: &Value) -> u64 {
    match value {
        Value::Array(all) => xxh3_64(&all.iter().map(hash).fold(0, u64::wrapping_add).to_le_bytes()),
        Value::Object(fields) => hash(
            &fields
                .iter()
                .map(|(name, value)| format!("{name} {}", hash(value)))
                .collect(),
        ),
        Value::String(text) if text.starts_with('{') && parsed(text.as_bytes()).is_object() => {
            hash(&parsed(text.as_bytes()))
        }
        other => xxh3_64(other.to_string().as_bytes()),
    }
}

async fn node(run: &Run) -> Result<Node> {
    match run.session.bucket_node(&run.bucket).await {
        Err(StoreError::NoSuchBucket(_)) if run.options.dry_run => Ok(Node::default()),
        node => Ok(node?),
    }
}

fn imported_hashes(bucket: &Node) -> BTreeMap<String, u64> {
    let json = bucket.extended.get(IMPORTED_SETTINGS);
    json.and_then(|json| serde_json::from_slice(json).ok())
        .unwrap_or_default()
}

async fn set(run: &Run, name: &str, setting: Setting) -> Result<()> {
    let bucket = node(run).await?;
    let mut hashes = imported_hashes(&bucket);
    let (theirs, ours) = setting.values(&bucket);
    let is_equal = hash(&theirs) == hash(&ours);
    let imported = hashes
        .insert(name.to_owned(), hash(&theirs))
        .unwrap_or_else(|| hash(&Value::Null));
    // Versioning cannot be removed.
    let may_overwrite = run.options.overwrite && !matches!(setting, Setting::Versioning(None));
    if hash(&theirs) == imported && (is_equal || !may_overwrite) {
        return Ok(());
    }
    if !is_equal && hash(&ours) != imported && !run.options.overwrite {
        return Err(ImportError::conflict("it was changed"));
    }
    let reaches_objects = matches!(
        setting,
        Setting::Access("policy", _) | Setting::Attribute(LIFECYCLE, _)
    );
    if reaches_objects
        && ours.is_null()
        && !is_equal
        && bucket.extended.contains_key(SHARED)
        && !run.options.overwrite
    {
        return Err(ImportError::conflict(
            "it could open or expire the objects that were written",
        ));
    }
    if !run.options.dry_run {
        let path = run.session.bucket_path(&run.bucket);
        let mut steps = vec![require(&path, bucket.version)];
        steps.extend(setting.operations(&path, &bucket)?);
        steps.extend(Setting::Attribute(IMPORTED_SETTINGS, json!(hashes)).operations(&path, &bucket)?);
        run.session.client().change_all(steps).await?;
        run.session.store.forget_bucket(&run.bucket);
    }
    if !is_equal {
        run.tell(Event::Updated(format!("{}: {name}", run.bucket)));
    }
    Ok(())
}

/// Applies a setting, or reports why it has not come across.
async fn apply(run: &Run, name: &str, setting: Result<Setting>) -> Result<()> {
    match async { set(run, name, setting?).await }.await {
        Ok(()) => Ok(()),
        Err(error) => run.fail(format!("{}: {name}", run.bucket), error).await,
    }
}

async fn read(run: &Run, subresource: &str) -> Result<Option<String>> {
    run.source
        .setting(&Address::of_bucket(&run.bucket), subresource)
        .await
}

/// Returns whether the source has a setting that can be imported.
async fn has_readable(run: &Run, subresource: &str) -> Result<bool> {
    match read(run, subresource).await {
        Err(error) if error.is_denied() => Ok(false),
        setting => Ok(setting?.is_some()),
    }
}

/// Returns whether `bucket` was last imported from `source`.
pub(super) fn is_from(bucket: &Node, source: &Source) -> bool {
    bucket
        .extended
        .get(IMPORTED_FROM)
        .is_some_and(|json| parsed(json) == source.remote.url())
}

/// Records where the bucket comes from. Refuses a bucket of the same name from another server, because the import would
/// replace and delete the objects of the first one.
///
/// The URL alone does not identify the source: a server can move, and another server can take over its URL. So the
/// import compares the time at which the source's bucket was created. If a server hides or changes that time, the
/// import looks for a version that it has already copied from there.
async fn record_source(run: &Run) -> Result<()> {
    let bucket = node(run).await?;
    let created = run.source.creation_time(&run.bucket).await?;
    let recorded = |name| bucket.extended.get(name).map(|json| parsed(json));
    let has_recorded_time = recorded(IMPORTED_CREATED) == created.map(json_of);
    let is_recorded = has_recorded_time && is_from(&bucket, &run.source);
    let is_this_cluster = created.is_some() && created == bucket.created.map(|time| time.ms);
    if is_recorded || is_this_cluster {
        return Ok(());
    }
    let has_moved = created.is_some() && has_recorded_time;
    let is_empty = bucket.files + bucket.version_files == 0;
    if let Some(url) = recorded(IMPORTED_FROM)
        && !(has_moved || is_empty || run.options.overwrite || has_common_version(run).await?)
    {
        return Err(ImportError::Refused(format!(
            "it was imported from a bucket at {url}, and this seems to be another one: import it below another --root, \
             or let it replace the objects and settings of the first with --overwrite"
        )));
    }
    if !run.options.dry_run {
        let path = run.session.bucket_path(&run.bucket);
        let url = Setting::Attribute(IMPORTED_FROM, json!(run.source.remote.url()));
        let mut steps = url.operations(&path, &bucket)?;
        steps.extend(Setting::Attribute(IMPORTED_CREATED, json!(created)).operations(&path, &bucket)?);
        run.session.client().change_all(steps).await?;
    }
    Ok(())
}

/// Refuses the first import into a bucket whose own policy or ACL could open the imported objects to others, or whose
/// own objects the source's settings could harm.
async fn check_own_access(run: &Run) -> Result<()> {
    let bucket = node(run).await?;
    let own = AccessDocument::of(&bucket.access).unwrap_or_default();
    if bucket.extended.contains_key(IMPORTED_FROM) {
        return Ok(());
    }
    if own.acl.names_others() {
        return Err(ImportError::refused(
            "the bucket exists at MinFS with an ACL: make that private first",
        ));
    }
    if own.policy.is_some()
        && !run.options.overwrite
        && hash(&json!(own.policy)) != hash(&json!(read(run, "policy").await?))
    {
        return Err(ImportError::conflict("the bucket has another policy"));
    }
    if bucket.files + bucket.version_files == 0 || run.options.overwrite {
        return Ok(());
    }
    // The keys that begin with a slash lie in this directory, and `like_minio` would hide them.
    let of_slash = run.session.path(&run.bucket, "");
    let hides_keys = run.source.is_minio() && run.session.client().find(&of_slash).await?.is_some();
    if hides_keys || has_readable(run, "policy").await? || has_readable(run, "lifecycle").await? {
        return Err(ImportError::conflict(
            "the source's settings could open, expire or hide the objects that were written",
        ));
    }
    if !run.options.dry_run {
        buckets::set_bucket(&run.session, &run.bucket, SHARED, Some(&true)).await?;
    }
    Ok(())
}

/// Reports what the key may not read. Fails if an earlier run has imported that, because this run would take the
/// versions for deleted, or the locks for lifted.
async fn report_hidden(run: &Run, hidden: Hidden) -> Result<()> {
    let bucket = node(run).await?;
    let (what, permissions, is_imported) = match hidden {
        Hidden::Versions => (
            "older versions and locks",
            "s3:GetBucketVersioning and s3:ListBucketVersions",
            imported_hashes(&bucket).contains_key("versioning"),
        ),
        Hidden::Lock => (
            "locks",
            "s3:GetBucketObjectLockConfiguration",
            bucket.bucket_lock.is_some(),
        ),
    };
    if is_imported {
        return Err(ImportError::Refused(format!(
            "it has {what} at MinFS, so the key needs {permissions}"
        )));
    }
    let why = ImportError::Refused(format!("the key needs {permissions} to see whether it has any"));
    run.fail(format!("{}: {what}", run.bucket), why).await
}

/// Creates the bucket, with the settings that must be in force before its objects arrive.
pub(super) async fn begin(run: &Run, kind: &Kind) -> Result<()> {
    let Run {
        session,
        bucket,
        options,
        ..
    } = run;
    if matches!(
        session.bucket_node(bucket).await,
        Err(StoreError::NoSuchBucket(_))
    ) {
        if !options.dry_run {
            buckets::create_bucket(session, bucket, &AccessDocument::default(), false).await?;
        }
        run.tell(Event::Updated(format!("{bucket}: new bucket")));
    }
    check_own_access(run).await?;
    if let Some(hidden) = kind.hidden {
        report_hidden(run, hidden).await?;
    }
    record_source(run).await?;
    set(run, "versioning", Setting::Versioning(kind.versioning)).await?;
    if kind.lock.is_some() && !options.dry_run && node(run).await?.bucket_lock.is_none() {
        buckets::set_object_lock(session, bucket, BucketLock::default()).await?;
    }
    if run.source.is_minio() {
        let mut quirks = Vec::from(Quirk::ALL);
        quirks.retain(|quirk| *quirk != Quirk::AllowAnyOrigin || !kind.limits_origins);
        let setting = Setting::Access("like_minio", json!(quirks));
        apply(run, "like_minio", Ok(setting)).await?;
    }
    let policy = match policy(run).await {
        Ok(policy) => policy,
        // Remove the policy that an earlier run has imported, because it could allow more than the source's present policy.
        Err(error) => run
            .fail(format!("{bucket}: policy"), error)
            .await
            .map(|()| None)?,
    };
    apply(run, "policy", Ok(Setting::Access("policy", json!(policy)))).await?;
    let own = AccessDocument::of(&node(run).await?.access).unwrap_or_default();
    acl::report_of_bucket(run, own.acl.names_others()).await?;
    let cors = read(run, "cors")
        .await
        .and_then(|xml| xml.as_deref().map(cors_in).transpose());
    apply(
        run,
        "CORS rules",
        cors.map(|cors| Setting::Attribute(CORS, json!(cors))),
    )
    .await?;
    let tags = read(run, "tagging")
        .await
        .and_then(|xml| xml.as_deref().map(tags_in).transpose());
    apply(
        run,
        "tags",
        tags.map(|tags| Setting::Attribute(BUCKET_TAGS, json!(tags.filter(|it| !it.is_empty())))),
    )
    .await
}

/// Copies the settings that could delete or lock objects, and reports those that stay behind.
pub(super) async fn finish(run: &Run, kind: &Kind) -> Result<()> {
    let bucket = &run.bucket;
    if let Some(lock) = kind.lock {
        apply(run, "default retention", Ok(Setting::DefaultRetention(lock))).await?;
    }
    apply(run, "lifecycle rules", lifecycle(run).await).await?;
    if kind.excludes_keys {
        run.fail(
            format!("{bucket}: exclusions from versioning"),
            ImportError::refused("MinFS keeps the versions of all keys"),
        )
        .await?;
    }
    let stored = node(run).await?;
    if !stored.encryption_required {
        report_encryption(run).await?;
    }
    if kind.limits_origins && !stored.extended.contains_key(CORS) {
        let why =
            "MinIO (cors_allow_origin) or its proxy does not admit every origin: give the bucket CORS rules";
        run.fail(format!("{bucket}: CORS origins"), ImportError::refused(why))
            .await?;
    }
    for (name, element, advice) in LEFT_BEHIND {
        if stored.extended.contains_key(&format!("s3.{name}")) {
            continue;
        }
        let why = match read(run, name).await {
            Ok(Some(xml)) if xml.contains(element) => ImportError::refused(advice),
            Err(error) if error.is_denied() => error,
            Ok(_) | Err(_) => continue,
        };
        run.fail(format!("{bucket}: {name}"), why).await?;
    }
    Ok(())
}

/// Reports that the source encrypts what MinFS does not. SSE-S3 gets only a note, because AWS applies it to every bucket
/// and object. At MinIO, somebody has chosen it.
async fn report_encryption(run: &Run) -> Result<()> {
    let mut algorithms = std::mem::take(&mut *run.encryptions.lock().await);
    let setting = read(run, "encryption").await.ok().flatten().unwrap_or_default();
    let configured = setting
        .split("<SSEAlgorithm>")
        .skip(1)
        .filter_map(|rest| rest.split('<').next());
    algorithms.extend(configured.map(str::to_owned));
    if algorithms.is_empty() {
        return Ok(());
    }
    let why = "the source encrypts objects, and MinFS stores them without that and refuses uploads that ask for it: see `minfs encrypt`";
    if run.source.is_minio() || algorithms.iter().any(|name| name != "AES256") {
        return run
            .fail(format!("{}: encryption", run.bucket), ImportError::refused(why))
            .await;
    }
    run.tell(Event::Note(why.to_owned()));
    Ok(())
}

fn cors_in(xml: &str) -> Result<Cors> {
    Ok(translated(from_xml::<CORSConfiguration>(&plain_xml(
        xml.as_bytes(),
        CORS_ELEMENTS,
    )?)?)?)
}

/// Copies the public access block, which restricts the policy. Returns the policy, if it gives nobody more access here.
async fn policy(run: &Run) -> Result<Option<String>> {
    let block = read(run, "publicAccessBlock")
        .await?
        .map(|xml| from_xml::<PublicAccessBlockConfiguration>(&xml))
        .transpose()?;
    let block = block.map(|found| Block {
        block_public_acls: found.block_public_acls == Some(true),
        ignore_public_acls: found.ignore_public_acls == Some(true),
        block_public_policy: found.block_public_policy == Some(true),
        restrict_public_buckets: found.restrict_public_buckets == Some(true),
    });
    set(run, "public access block", Setting::Access("block", json!(block))).await?;
    let Some(text) = read(run, "policy").await? else {
        return Ok(None);
    };
    let policy = Policy::new(&text, Some(&run.bucket)).map_err(ImportError::Refused)?;
    let stored = AccessDocument::of(&node(run).await?.access).unwrap_or_default();
    let is_anonymous = stored.has(Quirk::AnonymousPolicy) || run.options.dry_run && run.source.is_minio();
    if let Some(user) = policy.users().next().filter(|_| !is_anonymous) {
        return Err(ImportError::Refused(format!(
            "it names {user}, who may be somebody else at MinFS"
        )));
    }
    if policy.is_public() && stored.block().block_public_policy && block != stored.block {
        return Err(ImportError::refused(
            "it is public, and the bucket has BlockPublicPolicy at MinFS",
        ));
    }
    if run.source.is_minio() && text.contains("\"Null\"") {
        return Err(ImportError::refused(
            "MinIO evaluates the operator Null in another way",
        ));
    }
    Ok(Some(text))
}

/// Returns the lifecycle rules that MinFS can apply, and reports the others.
async fn lifecycle(run: &Run) -> Result<Setting> {
    let xml = read(run, "lifecycle").await?.unwrap_or_default();
    let mut all = RawRules::default();
    for (number, (rule, _)) in (1..).zip(
        xml.split("<Rule>")
            .skip(1)
            .filter_map(|rest| rest.split_once("</Rule>")),
    ) {
        let alone = format!("<LifecycleConfiguration><Rule>{rule}</Rule></LifecycleConfiguration>");
        let checked = plain_xml(alone.as_bytes(), LIFECYCLE_ELEMENTS).and_then(|xml| {
            let mut one = parse_lifecycle(&xml)?;
            one.complete(|| format!("rule-{number}"))?;
            Ok(one)
        });
        match checked {
            Ok(one) => all.rules.extend(one.rules),
            Err(error) => {
                run.fail(format!("{}: lifecycle rule {number}", run.bucket), error.into())
                    .await?
            }
        }
    }
    all.complete(String::new)?;
    Ok(Setting::Attribute(
        LIFECYCLE,
        json!(Some(all).filter(|all| !all.rules.is_empty()).map(PackedRules::of)),
    ))
}
