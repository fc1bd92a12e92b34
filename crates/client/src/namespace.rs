//! Reads of files and directories: attributes, listings, blocks, and what was there earlier.
//!
//! Attributes, listings and blocks are those of the client's moment, see [`Client::at`]. The servers of the old contract
//! are read by `legacy_server`.

use futures::future::{BoxFuture, join_all};
use minfs_proto::v1::{
    Block, ByteRange, Handle, ListObjectsRequest, ListObjectsResponse, ListSnapshotsRequest,
    ListSnapshotsResponse, ListVersionsResponse, LocateEachRequest, LocateEachResponse, LocatePageRequest,
    LocatePageResponse, LocateRequest, LocateResponse, Node, ObjectVersion, StatRequest, StatVersionRequest,
    Target, Version, locate_result,
};
use minfs_proto::{metadata, refusals};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request};

use super::changes::checked;
use super::client::{Client, missing_content};
use super::retry::OperationKind;
use super::rpc;
use super::{Error, MAX_OPERATIONS, Reason, Result, legacy_server};

/// The name of the call among those that a MetaServer may not know.
const LOCATE_EACH: &str = "LocateEach";

/// A file to locate.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wanted {
    pub(crate) target: Target,
    /// Not 0: with the target, it is a [`Handle`].
    pub(crate) inode: u64,
    /// The bytes whose blocks are wanted, if not all are.
    pub(crate) range: Option<ByteRange>,
    /// Patched blocks come with their extents, not with DataServers that assemble them.
    pub(crate) extents: bool,
}

impl Wanted {
    /// For the reader of this crate.
    pub(crate) fn to_read(file: Handle, range: Option<ByteRange>) -> Self {
        Self {
            target: file.target.unwrap_or_default(),
            inode: file.inode,
            range,
            extents: true,
        }
    }

    /// For a program that reads the blocks itself.
    fn with_locations(target: Target) -> Self {
        Self {
            target,
            ..Self::default()
        }
    }

    fn request(&self, client: &Client) -> LocateRequest {
        LocateRequest {
            target: Some(self.target.clone()),
            at: client.moment().number(),
            contents: true,
            range: self.range,
            inode: self.inode,
            extents: self.extents,
        }
    }
}

/// Whichever file has this name.
pub(crate) fn by_name(target: impl Into<Target>) -> Handle {
    Handle {
        target: Some(target.into()),
        inode: 0,
    }
}

/// Whether a block, or a stored block of its extents, needs a ticket.
pub(crate) fn has_tickets(block: &Block) -> bool {
    let mut stored = block.extents.iter().filter_map(|extent| extent.stored.as_ref());
    !block.ticket.is_empty() || stored.any(has_tickets)
}

/// Which blocks of a file are asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extent {
    All,
    /// Servers that know no pages answer with all.
    FirstPage,
}

impl Extent {
    fn of<Q>(self, mut request: Request<Q>) -> Request<Q> {
        if self == Extent::FirstPage {
            request
                .metadata_mut()
                .insert(metadata::PAGED, MetadataValue::from_static("1"));
        }
        request
    }
}

impl Client {
    /// The attributes of a file or directory. The size of a directory is the sum of all files below it; an
    /// earlier moment has none. A symbolic link is followed.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`] (the moment has expired).
    pub async fn stat(&self, target: impl Into<Target>) -> Result<Node> {
        self.stat_node(checked(target)?, 0, false).await
    }

    /// The same, but a symbolic link at the end of the path is not followed.
    ///
    /// # Errors
    /// Those of [`Self::stat`].
    pub async fn stat_link(&self, target: impl Into<Target>) -> Result<Node> {
        self.stat_node(checked(target)?, 0, true).await
    }

    /// The directory at `path`, if no symbolic link is on the way to it from `top`. A link could lead anywhere in the cluster.
    /// Both paths are clean, and `top` is above `path`, or the same.
    ///
    /// # Errors
    /// Those of [`Self::stat`], and [`Reason::NotADirectory`].
    pub fn directory_below<'a>(&'a self, top: &'a str, path: &'a str) -> BoxFuture<'a, Result<Node>> {
        Box::pin(async move {
            let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
            let mut node = self.stat(top).await?;
            for part in ends.filter(|end| *end > top.len()).map(|end| &path[..end]) {
                node = self.stat_link(part).await?;
                if node.kind() != crate::Kind::Directory {
                    return Err(refusals::not_a_directory(part).into());
                }
            }
            Ok(node)
        })
    }

    /// The same as [`Self::stat_link`], but `None` if nothing is there.
    ///
    /// # Errors
    /// The other errors of [`Self::stat`].
    pub async fn find(&self, target: impl Into<Target>) -> Result<Option<Node>> {
        match self.stat_link(target).await {
            Err(error)
                if matches!(error, Error::NotFound(_)) || error.reason() == Some(Reason::NotADirectory) =>
            {
                Ok(None)
            }
            found => found.map(Some),
        }
    }

    /// The same for the file, link or directory with the inode of `handle`, whatever its name is by now. Servers of
    /// the release 0.3.0 answer with whatever has the name: compare the inode.
    ///
    /// # Errors
    /// Those of [`Self::stat`], and [`Reason::StaleHandle`].
    pub async fn stat_handle(&self, handle: Handle) -> Result<Node> {
        // A directory needs no target.
        let target = checked(handle.target.unwrap_or_else(|| "/".into()))?;
        self.stat_node(target, handle.inode, true).await
    }

    fn stat_node(&self, target: Target, inode: u64, keep_link: bool) -> BoxFuture<'_, Result<Node>> {
        Box::pin(async move {
            if self.options().legacy_server {
                return legacy_server::stat(self, &target.path).await;
            }
            let request = StatRequest {
                target: Some(target.clone()),
                at: self.moment().number(),
                keep_link,
                inode,
            };
            let node = rpc::stat(self, request).await?;
            self.check_for_stand_in(&node, || target);
            Ok(node)
        })
    }

    /// The content of a directory in byte order of the names. Use [`Self::pages`] for a directory that may not
    /// fit into memory.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`] (not a directory, or the moment has expired).
    pub async fn list(&self, target: impl Into<Target>) -> Result<Vec<Node>> {
        let mut pages = self.pages(target, "")?;
        let mut nodes = Vec::new();
        while let Some(page) = pages.next().await? {
            nodes.extend(page);
        }
        Ok(nodes)
    }

    /// The blocks of a file in order, each with the addresses of its DataServers, or with its content if a MetaServer has it.
    /// The DataServers of a patched block are those that assemble it.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`] (a directory, or the moment has expired), [`Error::Unavailable`]
    /// (also: it has too many blocks for one answer; [`Files`](crate::files::Files) reads such a file).
    pub async fn locate(&self, target: impl Into<Target>) -> Result<LocateResponse> {
        self.locate_one(Wanted::with_locations(target.into()), Extent::All)
            .await
    }

    /// The same with the extents of patched blocks.
    pub(crate) async fn locate_to_read(&self, file: Handle) -> Result<LocateResponse> {
        self.locate_one(Wanted::to_read(file, None), Extent::All).await
    }

    pub(crate) fn locate_one(
        &self,
        mut wanted: Wanted,
        extent: Extent,
    ) -> BoxFuture<'_, Result<LocateResponse>> {
        Box::pin(async move {
            wanted.target = checked(wanted.target)?;
            if self.options().legacy_server {
                return legacy_server::locate(self, &wanted.target.path).await;
            }
            let request = wanted.request(self);
            let located = self.call(OperationKind::Read, request, |server, request| {
                Box::pin(async move { server.files().locate(extent.of(request)).await })
            });
            Ok(self.with_file(located.await?, &wanted))
        })
    }

    /// Reports a stand-in, and notes in blocks with tickets which file they are of. A new ticket needs that.
    fn with_file(&self, mut located: LocateResponse, file: &Wanted) -> LocateResponse {
        if let Some(node) = &located.node {
            self.check_for_stand_in(node, || file.target.clone());
        }
        self.note_file(&mut located.blocks, &file.target, file.inode);
        located
    }

    fn note_file(&self, blocks: &mut [Block], file: &Target, inode: u64) {
        for block in blocks.iter_mut().filter(|block| has_tickets(block)) {
            (block.file, block.at, block.inode) = (Some(file.clone()), self.moment().number(), inode);
        }
    }

    /// The blocks of the file that was located as `node`, from that with the byte `offset` on, or from an earlier one.
    pub(crate) async fn locate_page(
        &self,
        file: &Handle,
        node: &Node,
        offset: u64,
    ) -> Result<LocatePageResponse> {
        let target = file.target.clone().unwrap_or_default();
        let request = LocatePageRequest {
            target: Some(target.clone()),
            at: self.moment().number(),
            version: node.version,
            stored: node.stored,
            size: node.size,
            offset,
            inode: file.inode,
            extents: true,
        };
        let page = rpc::locate_page(self, request);
        match page.await {
            // During an upgrade the first page may have come from a newer server.
            Err(Error::Server {
                code: Code::Unimplemented,
                ..
            }) => match self.locate_to_read(file.clone()).await? {
                LocateResponse {
                    node: Some(now),
                    blocks,
                    ..
                } if now.version == node.version => Ok(LocatePageResponse {
                    blocks,
                    offset: 0,
                    index: 0,
                }),
                _ => Err(refusals::other_version_required(&target.path).into()),
            },
            page => {
                let mut page = page?;
                self.note_file(&mut page.blocks, &target, file.inode);
                Ok(page)
            }
        }
    }

    /// The same block with a new ticket, for a transfer that takes longer than a ticket is valid.
    ///
    /// # Errors
    /// [`Error::Server`]: the old ticket has expired for long, or is for something else.
    pub async fn renew_ticket(&self, block: &Block) -> Result<Block> {
        let request = Block {
            id: block.id,
            ticket: block.ticket.clone(),
            file: block.file.clone(),
            at: block.at,
            inode: block.inode,
            ..Block::default()
        };
        rpc::renew_ticket(self, request).await
    }

    /// The extents of the patched block `id`, or the place of a stored one, for a DataServer that assembles it. `ticket`: that of the reader.
    ///
    /// # Errors
    /// [`Error::NotFound`]: no file has this block. [`Error::Denied`], [`Error::Server`]: the ticket is not valid for it.
    pub async fn locate_patched(&self, id: u64, ticket: bytes::Bytes) -> Result<Block> {
        let request = Block {
            id,
            ticket,
            ..Block::default()
        };
        rpc::locate_patched(self, request).await
    }

    /// [`Self::locate`] for several files, with few requests. Returns a result for each.
    ///
    /// # Errors
    /// A request as a whole failed, see [the crate documentation](crate#errors).
    pub async fn locate_each(&self, targets: Vec<Target>) -> Result<Vec<Result<LocateResponse>>> {
        let wanted = targets.into_iter().map(Wanted::with_locations);
        self.locate_all(wanted.collect(), Extent::All).await
    }

    pub(crate) async fn locate_all(
        &self,
        mut targets: Vec<Wanted>,
        extent: Extent,
    ) -> Result<Vec<Result<LocateResponse>>> {
        let mut located = Vec::with_capacity(targets.len());
        while !targets.is_empty() {
            let knows_the_call = !self.unknown_calls().contains(LOCATE_EACH);
            if targets.len() > 1 && knows_the_call && !self.options().legacy_server {
                match self.locate_some(&targets, extent).await {
                    Err(Error::Server {
                        code: Code::Unimplemented,
                        ..
                    }) => {
                        self.unknown_calls().add(LOCATE_EACH);
                    }
                    results => {
                        let results = results?;
                        targets.drain(..results.len());
                        located.extend(results);
                    }
                }
                continue;
            }
            let each = std::mem::take(&mut targets).into_iter();
            located.extend(join_all(each.map(|target| self.locate_one(target, extent))).await);
        }
        Ok(located)
    }

    /// Locates the first of these files, as many as fit into an answer.
    fn locate_some<'a>(
        &'a self,
        targets: &'a [Wanted],
        extent: Extent,
    ) -> BoxFuture<'a, Result<Vec<Result<LocateResponse>>>> {
        Box::pin(async move {
            let files = targets
                .iter()
                .take(MAX_OPERATIONS)
                .map(|wanted| wanted.request(self));
            let request = LocateEachRequest {
                files: files.collect(),
            };
            let LocateEachResponse { results } = self
                .call(OperationKind::Read, request, |server, request| {
                    Box::pin(async move { server.files().locate_each(extent.of(request)).await })
                })
                .await?;
            if results.is_empty() || results.len() > targets.len() {
                return Err(missing_content("LocateEach"));
            }
            let results = results
                .into_iter()
                .zip(targets)
                .map(|(result, file)| match result.result {
                    Some(locate_result::Result::Located(located)) => Ok(self.with_file(located, file)),
                    Some(locate_result::Result::Refusal(refusal)) => Err(refusal.into()),
                    None => Err(missing_content("LocateEach")),
                });
            Ok(results.collect())
        })
    }

    /// Every version that a name had, as far as the past is kept: the oldest first, the present one last.
    ///
    /// # Errors
    /// [`Error::NotFound`] (there never was anything with this name, or all of it has expired).
    pub async fn history(&self, target: impl Into<Target>) -> Result<Vec<Version>> {
        self.versions(target, false, 0).await
    }

    /// The last `count` versions of [`Self::history`]. 0: all.
    ///
    /// # Errors
    /// Those of [`Self::history`].
    pub async fn newest_versions(&self, target: impl Into<Target>, count: u32) -> Result<Vec<Version>> {
        let mut versions = self.versions(target, false, count).await?;
        // A server of release 0.4.0 sends all.
        let older = versions.len().saturating_sub(count as usize);
        Ok(versions.split_off(if count == 0 { 0 } else { older }))
    }

    /// The end of [`Self::history`]: `count` versions or more, and so many that they are all or `is_enough` accepts them.
    ///
    /// # Errors
    /// Those of [`Self::history`].
    pub fn recent_history<'a>(
        &'a self,
        target: Target,
        mut count: u32,
        is_enough: impl Fn(&[Version]) -> bool + Send + 'a,
    ) -> BoxFuture<'a, Result<Vec<Version>>> {
        Box::pin(async move {
            loop {
                let versions = self.versions(target.clone(), false, count).await?;
                if count == 0 || versions.len() < count as usize || is_enough(&versions) {
                    return Ok(versions);
                }
                // From what came, so a server of release 0.4.0, which sends all, is asked twice at most.
                count = u32::try_from(versions.len().saturating_mul(8)).unwrap_or(0);
            }
        })
    }

    /// The names in a directory that were deleted, each with its last version.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`] (not a directory).
    pub async fn deleted(&self, target: impl Into<Target>) -> Result<Vec<Version>> {
        self.versions(target, true, 0).await
    }

    /// A page of what is below a directory, in the byte order of whole keys, as an object store lists it.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`] (not a directory), [`Error::InvalidArgument`] (a limit over 1,000).
    pub async fn list_objects(&self, request: ListObjectsRequest) -> Result<ListObjectsResponse> {
        let request = ListObjectsRequest {
            target: Some(checked(request.target.unwrap_or_default())?),
            ..request
        };
        rpc::list_objects(self, request).await
    }

    /// A page of the versions and delete markers in a bucket, by key and the newest first.
    ///
    /// # Errors
    /// Those of [`Client::list_objects`].
    pub async fn list_versions(&self, request: ListObjectsRequest) -> Result<ListVersionsResponse> {
        let request = ListObjectsRequest {
            target: Some(checked(request.target.unwrap_or_default())?),
            ..request
        };
        rpc::list_versions(self, request).await
    }

    /// One version or delete marker of the object `key` in `bucket`. An empty `id` means the newest. To read its content, use
    /// [`Moment::of_version`](crate::Moment::of_version).
    ///
    /// # Errors
    /// [`Error::NotFound`]: there is no such bucket or version.
    pub async fn stat_version(
        &self,
        bucket: impl Into<Target>,
        key: &str,
        id: &str,
    ) -> Result<ObjectVersion> {
        let request = StatVersionRequest {
            bucket: Some(checked(bucket.into())?),
            key: key.to_owned(),
            id: id.to_owned(),
        };
        rpc::stat_version(self, request).await
    }

    /// All snapshots, and since when every moment is readable.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn snapshots(&self) -> Result<ListSnapshotsResponse> {
        rpc::list_snapshots(self, ListSnapshotsRequest {}).await
    }
}
