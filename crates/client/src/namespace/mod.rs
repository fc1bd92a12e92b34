//! Reads the metadata of files and directories: attributes, listings, block locations and history.
//!
//! Attributes, listings and blocks are read at the client's moment (see [`Client::at`]). Requests to the earlier Go
//! server are passed to `legacy_server`.

pub(crate) mod changes;
pub(crate) mod erasure;
pub(crate) mod pages;
mod retention;
pub(crate) mod timeline;
pub(crate) mod watch;

use futures::future::{BoxFuture, join_all};
use minfs_proto::errors::refusals;
use minfs_proto::transport::metadata;
use minfs_proto::v1::{
    Block, ByteRange, Handle, ListObjectsRequest, ListObjectsResponse, ListSnapshotsRequest,
    ListSnapshotsResponse, ListVersionsResponse, LocateEachRequest, LocateEachResponse, LocatePageRequest,
    LocatePageResponse, LocateRequest, LocateResponse, Node, ObjectVersion, StatRequest, StatVersionRequest,
    Target, Version, locate_result,
};
use tonic::Request;
use tonic::metadata::MetadataValue;

use super::admin::legacy_server;
use super::client::{Client, missing_content};
use super::meta_servers::retry::OperationKind;
use super::namespace::changes::checked;
use super::{Error, MAX_OPERATIONS, Reason, Result, rpc};

/// A file to locate.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileToLocate {
    pub(crate) target: Target,
    /// The file's inode, or 0 to find the file by `target` alone. Together with `target`, a non-zero inode forms a
    /// [`Handle`].
    pub(crate) inode: u64,
    /// The byte range whose blocks are wanted, or `None` for the whole file.
    pub(crate) range: Option<ByteRange>,
    /// Whether the client assembles patched blocks itself, and so wants their extents instead of the addresses of
    /// DataServers that assemble them.
    pub(crate) extents: bool,
}

impl FileToLocate {
    /// Builds the request for this crate's reader, which assembles patched blocks itself.
    pub(crate) fn to_read(file: Handle, range: Option<ByteRange>) -> Self {
        Self {
            target: file.target.unwrap_or_default(),
            inode: file.inode,
            range,
            extents: true,
        }
    }

    /// Builds the request for a program that reads blocks on its own, and so needs DataServer addresses for every
    /// block.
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

/// Returns a handle without an inode, which refers to whichever file is at `target`.
pub(crate) fn by_name(target: impl Into<Target>) -> Handle {
    Handle {
        target: Some(target.into()),
        inode: 0,
    }
}

/// Returns whether `block`, or a stored block that its extents refer to, carries a ticket that authorizes access to it.
pub(crate) fn has_tickets(block: &Block) -> bool {
    let mut stored = block.extents.iter().filter_map(|extent| extent.stored.as_ref());
    !block.ticket.is_empty() || stored.any(has_tickets)
}

/// Which blocks of a file are asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extent {
    All,
    /// Only the first page of blocks.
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
    /// Returns the attributes of a file or directory, following symbolic links. The size of a directory is the total
    /// size of all files below it; this size is not available for moments in the past.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if `target` does not exist, and [`Error::FailedPrecondition`] if the client's moment
    /// has expired from the history.
    pub async fn stat(&self, target: impl Into<Target>) -> Result<Node> {
        self.stat_node(checked(target)?, 0, false).await
    }

    /// Returns the attributes of an entry without following a symbolic link at the end of the path, like `lstat`.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if `target` does not exist, and [`Error::FailedPrecondition`] if the client's moment
    /// has expired from the history.
    pub async fn stat_link(&self, target: impl Into<Target>) -> Result<Node> {
        self.stat_node(checked(target)?, 0, true).await
    }

    /// Returns the attributes of the directory `path`, after checking that no component below `top` is a symbolic link,
    /// which could lead anywhere in the cluster. Both paths must be normalized, and `top` must be `path` or one of its
    /// ancestors.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if a component is missing, and an error with [`Reason::NotADirectory`] if a
    /// component is a link or a file.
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

    /// Returns the attributes of an entry, or `None` if it does not exist. Like [`Self::stat_link`], it does not follow
    /// a symbolic link at the end of the path.
    ///
    /// # Errors
    /// Returns [`Error::FailedPrecondition`] if the client's moment has expired from the history.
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

    /// Returns the attributes of the file, link or directory with the inode in `handle`, even if it has been renamed.
    ///
    /// # Errors
    /// Fails with [`Reason::StaleHandle`] if the inode is gone, and with [`Error::FailedPrecondition`] if the client's
    /// moment has expired from the history.
    pub async fn stat_handle(&self, handle: Handle) -> Result<Node> {
        // The servers find a directory by its inode alone, so its handle may have no target.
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

    /// Returns the entries of a directory, sorted bytewise by name. Use [`Self::pages`] for a directory that may not
    /// fit into memory.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if `target` does not exist, and [`Error::FailedPrecondition`] if it is not a
    /// directory or the client's moment has expired from the history.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: minfs_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use minfs_client::Kind;
    ///
    /// for entry in client.list("/reports").await? {
    ///     match entry.kind() {
    ///         Kind::File => println!("{} ({} bytes)", entry.name, entry.size),
    ///         Kind::Directory => println!("{}/", entry.name),
    ///         Kind::Symlink => println!("{} -> {}", entry.name, entry.link_to),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn list(&self, target: impl Into<Target>) -> Result<Vec<Node>> {
        let mut pages = self.pages(target, "")?;
        let mut nodes = Vec::new();
        while let Some(page) = pages.next().await? {
            nodes.extend(page);
        }
        Ok(nodes)
    }

    /// Returns the blocks of a file in order. Each block comes with the addresses of its DataServers, or with its
    /// content if that is stored inline in the MetaServers. For a patched block, the addresses are DataServers that
    /// assemble the block on request.
    ///
    /// # Errors
    /// - [`Error::NotFound`] if `target` does not exist.
    /// - [`Error::FailedPrecondition`] if it is a directory, or the client's moment has expired from the history.
    /// - [`Error::Unavailable`] if no server answers, or the file has too many blocks for one response.
    ///   [`Files`](crate::files::Files) can read such a file.
    pub async fn locate(&self, target: impl Into<Target>) -> Result<LocateResponse> {
        self.locate_one(FileToLocate::with_locations(target.into()), Extent::All)
            .await
    }

    /// Locates all blocks of a file, and asks for the extents of patched blocks so that the client can assemble them.
    pub(crate) async fn locate_to_read(&self, file: Handle) -> Result<LocateResponse> {
        self.locate_one(FileToLocate::to_read(file, None), Extent::All)
            .await
    }

    pub(crate) fn locate_one(
        &self,
        mut wanted: FileToLocate,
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

    /// Records in each block with a ticket which file it belongs to, because renewing the ticket requires that. Also
    /// notifies the observer if the located version is a stand-in for an expired version.
    fn with_file(&self, mut located: LocateResponse, file: &FileToLocate) -> LocateResponse {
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

    /// Fetches a further page of blocks of the file version `node`. The page starts at or before the block that
    /// contains the byte `offset`.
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
        let mut page = rpc::locate_page(self, request).await?;
        self.note_file(&mut page.blocks, &target, file.inode);
        Ok(page)
    }

    /// Returns `block` with a fresh ticket, for a transfer that outlasts the ticket that authorizes it.
    ///
    /// # Errors
    /// Returns [`Error::Server`] if the old ticket expired long ago, or was not issued for this block.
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

    /// Returns the extents of the patched block `id`, or the locations if it is a stored block. A DataServer calls this
    /// to assemble the block for a reader, and passes on that reader's `ticket`.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if no file uses the block, and [`Error::Denied`] or [`Error::Server`] if the ticket
    /// is not valid for it.
    pub async fn locate_patched(&self, id: u64, ticket: bytes::Bytes) -> Result<Block> {
        let request = Block {
            id,
            ticket,
            ..Block::default()
        };
        rpc::locate_patched(self, request).await
    }

    /// Locates the blocks of several files in as few requests as possible. Returns, for each file, the result that
    /// [`Self::locate`] would give.
    ///
    /// # Errors
    /// Returns an error only if a whole request fails, for example because the cluster is unavailable. See [the crate
    /// documentation](crate#errors).
    pub async fn locate_each(&self, targets: Vec<Target>) -> Result<Vec<Result<LocateResponse>>> {
        let wanted = targets.into_iter().map(FileToLocate::with_locations);
        self.locate_all(wanted.collect(), Extent::All).await
    }

    pub(crate) async fn locate_all(
        &self,
        mut targets: Vec<FileToLocate>,
        extent: Extent,
    ) -> Result<Vec<Result<LocateResponse>>> {
        let mut located = Vec::with_capacity(targets.len());
        while !targets.is_empty() {
            if targets.len() > 1 && !self.options().legacy_server {
                let results = self.locate_some(&targets, extent).await?;
                targets.drain(..results.len());
                located.extend(results);
                continue;
            }
            let each = std::mem::take(&mut targets).into_iter();
            located.extend(join_all(each.map(|target| self.locate_one(target, extent))).await);
        }
        Ok(located)
    }

    /// Locates as many files from the start of `targets` as fit into one response.
    fn locate_some<'a>(
        &'a self,
        targets: &'a [FileToLocate],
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

    /// Returns the newest `count` versions of one name in its present directory, oldest first. A `count` of 0 returns all.
    /// Unlike [`Self::timeline`], it follows no rename, and reads no earlier directory with the same path.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the name never existed, or all its versions have expired.
    pub async fn newest_versions(&self, target: impl Into<Target>, count: u32) -> Result<Vec<Version>> {
        self.versions(target, false, count).await
    }

    /// Returns the newest versions of the entry at `target`, oldest first. Starts with `count` versions, and fetches
    /// more until `is_enough` accepts them or [`Self::newest_versions`] has no more.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the name never existed, or all its versions have expired.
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
                count = count.saturating_mul(8);
            }
        })
    }

    /// The names that were deleted in one directory, each with its last version. Unlike [`Self::deleted`], it reads no
    /// earlier directory with the same path.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if `target` does not exist, and [`Error::FailedPrecondition`] if it is not a
    /// directory.
    pub async fn deleted_names(&self, target: impl Into<Target>) -> Result<Vec<Version>> {
        self.versions(target, true, 0).await
    }

    /// Lists one page of everything below a directory as S3 objects, sorted bytewise by their full keys.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the directory does not exist, [`Error::FailedPrecondition`] if it is not a
    /// directory, and [`Error::InvalidArgument`] if the limit exceeds 1,000.
    pub async fn list_objects(&self, request: ListObjectsRequest) -> Result<ListObjectsResponse> {
        let request = ListObjectsRequest {
            target: Some(checked(request.target.unwrap_or_default())?),
            ..request
        };
        rpc::list_objects(self, request).await
    }

    /// Lists one page of the object versions and delete markers in a bucket, sorted by key and then from newest to
    /// oldest.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the bucket does not exist, [`Error::FailedPrecondition`] if it is not a
    /// directory, and [`Error::InvalidArgument`] if the limit exceeds 1,000.
    pub async fn list_versions(&self, request: ListObjectsRequest) -> Result<ListVersionsResponse> {
        let request = ListObjectsRequest {
            target: Some(checked(request.target.unwrap_or_default())?),
            ..request
        };
        rpc::list_versions(self, request).await
    }

    /// Returns one version or delete marker of the object `key` in `bucket`. An empty `id` selects the newest version.
    /// To read its content, use [`Moment::of_version`](crate::Moment::of_version).
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the bucket or the version does not exist.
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

    /// Lists all snapshots. The response also contains the horizon: the earliest moment from which the whole history is
    /// readable.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if no MetaServer answers in time.
    pub async fn snapshots(&self) -> Result<ListSnapshotsResponse> {
        rpc::list_snapshots(self, ListSnapshotsRequest {}).await
    }
}
