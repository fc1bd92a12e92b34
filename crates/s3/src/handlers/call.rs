//! The context that a handler gets in addition to its request.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use http::{HeaderMap, header};
use minfs_client::proto::transport::metadata::ANONYMOUS;

use crate::handlers::fields::{text_of, url_encoded};
use crate::memory::Reserved;
use crate::settings::Settings;
use crate::store::attributes::Attributes;
use crate::store::objects::Object;
use crate::store::session::Session;
use crate::store::settings::BucketSettings;

/// The context of an authorized request: the caller's session and the gateway's settings. A handler gets it from
/// [`Authorizer`](super::access::authorizer::Authorizer).
#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) session: Session,
    pub(crate) settings: Arc<Settings>,
    /// The memory reserved for handling the request and for its response.
    pub(crate) memory: Reserved,
    /// Whether the host name of the request contains the bucket, as in `photos.localhost`.
    pub(crate) is_virtual_host: bool,
    /// Whether the client has connected with TLS.
    pub(crate) is_tls: bool,
    /// A copy of the gateway's option [`Extras::allows_sse_c`](crate::Extras::allows_sse_c).
    pub(crate) allows_sse_c: bool,
    pub(crate) webhooks: Arc<crate::events::targets::Webhooks>,
    /// The trailing headers, which the client sends after the content.
    pub(crate) trailers: Option<Trailers>,
}

/// Looks up a trailing header by its name. The values are available only after the content has been read.
pub(crate) type Trailers = Arc<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// The owner name that releases up to 0.3.0 report for all buckets and objects. Clients may still send it, so it
/// matches any owner.
pub(crate) const ANY_OWNER: &str = "minfs";

/// Resolves the user names of the owners of a bucket and of its objects.
pub(crate) struct Owners {
    names: HashMap<u32, Option<String>>,
    bucket: Arc<BucketSettings>,
    /// If set, this user is reported as the owner of everything. That is needed in a cluster without authentication,
    /// which does not know the user of the gateway's access key.
    only: Option<String>,
}

impl Owners {
    pub(crate) fn of_bucket(&self) -> String {
        self.with_uid(self.bucket.uid)
    }

    pub(crate) fn of_object(&self, uid: u32, attributes: &Attributes) -> String {
        self.of(uid, attributes.owner.as_ref())
    }

    /// Returns the owner of an object whose attributes name the owner `stored`.
    pub(crate) fn of(&self, uid: u32, stored: Option<&String>) -> String {
        match stored {
            _ if !self.bucket.access.stored.has_acls() => self.of_bucket(),
            Some(name) => name.clone(),
            None => self.with_uid(uid),
        }
    }

    fn with_uid(&self, uid: u32) -> String {
        let name = self.only.as_deref().or_else(|| self.names.get(&uid)?.as_deref());
        name.map_or_else(|| uid.to_string(), str::to_owned)
    }
}

/// The memory for the addresses and the ticket of a block, in bytes.
const BYTES_PER_BLOCK: usize = 1024;

/// The number of blocks that the basic memory reservation of a request already covers.
const USUAL_BLOCKS: usize = 32;

impl Call {
    /// Returns the name of the user, or `None` if the request is not signed.
    pub(crate) fn user(&self) -> Option<&str> {
        Some(self.session.user.as_str()).filter(|user| *user != ANONYMOUS)
    }

    /// Returns the only actions that the user may perform in `bucket`, separated by spaces. `None` means no limit.
    pub(crate) async fn actions_in(&self, bucket: &str) -> s3s::S3Result<Option<String>> {
        let Some(user) = self.user() else { return Ok(None) };
        let by_bucket = self.session.store.actions_of(user).await?;
        Ok(by_bucket.and_then(|all| all.get(bucket).cloned()))
    }

    /// Returns the name of the owner of `bucket`.
    pub(crate) async fn bucket_owner(&self, bucket: &str) -> s3s::S3Result<String> {
        Ok(self.owners(bucket, BTreeSet::new()).await?.of_bucket())
    }

    /// Looks up the owners of `bucket`, and of its objects with these `uids`.
    pub(crate) async fn owners(&self, bucket: &str, mut uids: BTreeSet<u32>) -> s3s::S3Result<Owners> {
        let bucket = self.session.bucket(bucket).await?;
        let store = &self.session.store;
        uids.insert(bucket.uid);
        let is_unknown = self.user().is_some() && store.actions_of(&self.session.user).await?.is_none();
        Ok(Owners {
            only: is_unknown.then(|| self.session.user.clone()),
            names: store.names_of(uids).await?,
            bucket,
        })
    }

    /// Returns the first of `names` that is not the name of an existing user.
    pub(crate) async fn unknown_user(&self, names: Vec<String>) -> s3s::S3Result<Option<String>> {
        let users = self.session.store.existing_users(&names).await?;
        Ok(names
            .into_iter()
            .find(|name| !users.contains(name) && Some(name.as_str()) != self.user()))
    }

    /// Reserves memory for the list of an object's blocks and their extents.
    ///
    /// # Errors
    /// Fails with `SlowDown` if the memory is not available.
    pub(crate) fn reserve_for(&self, object: &Object) -> s3s::S3Result<()> {
        let blocks = object.opened.iter().flat_map(|opened| opened.blocks());
        let mut count = 0_usize;
        let mut contents = 0;
        for block in blocks {
            let stored = block.extents.iter().filter_map(|extent| extent.stored.as_ref());
            contents += stored.map(|stored| stored.content.len()).sum::<usize>();
            count += 1 + block.extents.len();
        }
        self.memory
            .grow(count.saturating_sub(USUAL_BLOCKS) * BYTES_PER_BLOCK + contents)
    }

    /// Returns the URL of an object, using the host name from the request's `headers`.
    pub(crate) fn url_of(&self, headers: &HeaderMap, bucket: &str, key: &str) -> Option<String> {
        let host = headers.get(header::HOST)?.to_str().ok()?;
        // The proxy headers need not be trusted here: a client that forges them only gets a wrong URL in its own
        // response.
        let scheme = forwarded_scheme(headers);
        let scheme = scheme.unwrap_or(self.session.client().options().tls.http_scheme());
        let key = url_encoded(key);
        Some(if self.is_virtual_host {
            format!("{scheme}://{host}/{key}")
        } else {
            format!("{scheme}://{host}/{bucket}/{key}")
        })
    }
}

/// Returns the scheme (`http` or `https`) that the client used to reach a proxy, according to the proxy's headers.
fn forwarded_scheme(headers: &HeaderMap) -> Option<&'static str> {
    let said = text_of(headers, "x-forwarded-proto").or_else(|| {
        let forwarded = text_of(headers, "forwarded")?.to_ascii_lowercase();
        Some(forwarded.split_once("proto=")?.1.to_owned())
    })?;
    let first = said.split([',', ';']).next()?.trim_matches([' ', '"']);
    ["http", "https"]
        .into_iter()
        .find(|scheme| scheme.eq_ignore_ascii_case(first))
}

/// The object that a form upload has stored. The handler attaches it to its response.
#[derive(Clone)]
pub(crate) struct StoredForm {
    pub(crate) bucket: String,
    pub(crate) key: String,
    /// The ETag, without quotes.
    pub(crate) etag: String,
    pub(crate) version: Option<String>,
    /// The object's URL, if the request has named a host.
    pub(crate) url: Option<String>,
}

/// The content of the file that was uploaded with a browser form.
#[derive(Clone)]
pub(crate) struct FormFile(pub(crate) bytes::Bytes);
