//! Reads responses that arrive as a stream of pages: directory listings and version histories. If a server fails during
//! a stream, the client continues with another server.

use futures::future::BoxFuture;
use minfs_proto::v1::{
    HistoryPage, HistoryRequest, ListPage, ListRequest, Node, Target, TimelineRequest, Version,
};
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use super::changes::checked;
use crate::admin::legacy_server;
use crate::client::Client;
use crate::meta_servers::retry::OperationKind;
use crate::meta_servers::servers::Server;
use crate::{Error, Result};

/// How many times in a row a stream may break without making progress before the client gives up.
const MAX_BREAKS: u32 = 3;

impl Client {
    /// Returns a paged listing of the entries in a directory whose names start with `prefix`. No request is sent until
    /// the first page is read.
    ///
    /// # Errors
    /// Returns [`Error::InvalidArgument`] for a relative path.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: minfs_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut pages = client.pages("/logs", "2025-")?;
    /// while let Some(entries) = pages.next().await? {
    ///     for entry in entries {
    ///         println!("{}", entry.name);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn pages(&self, target: impl Into<Target>, prefix: &str) -> Result<Pages> {
        let request = ListRequest {
            target: Some(checked(target)?),
            at: self.moment().number(),
            prefix: prefix.to_owned(),
            ..ListRequest::default()
        };
        Ok(Pages {
            answers: Answers::new(self, request, |server, request| {
                Box::pin(async move { server.files().list(request).await })
            }),
            ended: false,
        })
    }

    /// Returns all pages of an answer that cannot resume in the middle.
    pub(super) async fn all_pages<Q, A>(&self, request: Q, send: Ask<Q, A>) -> Result<Vec<A>>
    where
        Q: Clone + Send + Sync + 'static,
        A: Send + 'static,
    {
        let mut answers = Answers::new(self, request, send);
        let mut pages = Vec::new();
        loop {
            match answers.next().await? {
                PagedResponse::Page(page) => pages.push(page),
                PagedResponse::End => return Ok(pages),
                PagedResponse::Broken => pages.clear(),
            }
        }
    }

    pub(crate) async fn versions(
        &self,
        target: impl Into<Target>,
        deleted: bool,
        newest: u32,
    ) -> Result<Vec<Version>> {
        let request = HistoryRequest {
            target: Some(checked(target)?),
            deleted,
            newest,
        };
        let answers = Answers::new(self, request, |server, request| {
            Box::pin(async move { server.files().history(request).await })
        });
        all_versions(answers).await
    }

    pub(super) async fn read_timeline(&self, request: TimelineRequest) -> Result<Vec<Version>> {
        let answers = Answers::new(self, request, |server, request| {
            Box::pin(async move { server.files().timeline(request).await })
        });
        all_versions(answers).await
    }
}

async fn all_versions<Q: Clone + Send + Sync + 'static>(
    mut answers: Answers<Q, HistoryPage>,
) -> Result<Vec<Version>> {
    let mut versions = Vec::new();
    loop {
        match answers.next().await? {
            PagedResponse::Page(page) => versions.extend(page.versions),
            PagedResponse::End => return Ok(versions),
            // A history request cannot resume in the middle, so start again from the beginning.
            PagedResponse::Broken => versions.clear(),
        }
    }
}

/// A directory listing that arrives page by page, created by [`Client::pages`]. If a server fails, the listing resumes
/// at another server after the last name received.
#[derive(Debug)]
pub struct Pages {
    answers: Answers<ListRequest, ListPage>,
    ended: bool,
}

impl Pages {
    /// Restricts the listing to at most `limit` names that sort after `name`. A `limit` of 0 means no limit. More names
    /// may be returned if a server fails during the listing.
    pub fn after(mut self, name: &str, limit: u32) -> Self {
        (self.answers.request.after, self.answers.request.limit) = (name.to_owned(), limit);
        self
    }

    /// Returns the next non-empty page of entries, or `None` at the end of the listing.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the directory does not exist, and [`Error::FailedPrecondition`] if it is not a
    /// directory or the client's moment has expired from the history.
    pub async fn next(&mut self) -> Result<Option<Vec<Node>>> {
        while let Some(page) = self.next_page().await? {
            if !page.nodes.is_empty() {
                return Ok(Some(page.nodes));
            }
        }
        Ok(None)
    }

    /// Returns the next page exactly as the server sent it, or `None` at the end of the listing. When a past moment is
    /// listed, a page may be empty; [`ListPage::next`] then shows how far the listing has got.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the directory does not exist, and [`Error::FailedPrecondition`] if it is not a
    /// directory or the client's moment has expired from the history.
    pub fn next_page(&mut self) -> BoxFuture<'_, Result<Option<ListPage>>> {
        Box::pin(async move {
            while !self.ended {
                let client = &self.answers.client;
                if client.options().legacy_server {
                    self.ended = true;
                    let target = self.answers.request.target.clone().unwrap_or_default();
                    let nodes = legacy_server::list(client, &target.path).await?;
                    return Ok(Some(ListPage {
                        nodes,
                        ..ListPage::default()
                    }));
                }
                match self.answers.next().await? {
                    PagedResponse::Page(page) => {
                        if let Some(last) = page.nodes.last() {
                            self.answers.breaks = 0;
                            self.answers.request.after.clone_from(&last.name);
                            self.check_for_stand_ins(&page.nodes);
                        }
                        return Ok(Some(page));
                    }
                    PagedResponse::Broken => (),
                    PagedResponse::End => self.ended = true,
                }
            }
            Ok(None)
        })
    }

    fn check_for_stand_ins(&self, nodes: &[Node]) {
        for node in nodes {
            self.answers.client.check_for_stand_in(node, || {
                let mut file = self.answers.request.target.clone().unwrap_or_default();
                file.path = format!("{}/{}", file.path.trim_end_matches('/'), node.name);
                file
            });
        }
    }
}

/// The result of reading the next message from a streaming response.
enum PagedResponse<A> {
    Page(A),
    /// The stream broke. The next call sends the request again, with any changes that the caller has made to it.
    Broken,
    End,
}

type Ask<Q, A> = fn(Server, Request<Q>) -> BoxFuture<'static, Result<Response<Streaming<A>>, Status>>;

/// A request and its stream of answers.
struct Answers<Q, A> {
    client: Client,
    request: Q,
    send: Ask<Q, A>,
    stream: Option<Streaming<A>>,
    /// How many times the stream has broken since it last made progress.
    breaks: u32,
}

impl<Q: std::fmt::Debug, A> std::fmt::Debug for Answers<Q, A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Answers").field(&self.request).finish()
    }
}

impl<Q: Clone + Send + Sync + 'static, A: Send + 'static> Answers<Q, A> {
    fn new(client: &Client, request: Q, send: Ask<Q, A>) -> Self {
        Self {
            client: client.clone(),
            request,
            send,
            stream: None,
            breaks: 0,
        }
    }

    async fn next(&mut self) -> Result<PagedResponse<A>> {
        let Some(stream) = &mut self.stream else {
            return self.first().await;
        };
        let limit = self.client.options().attempt_timeout;
        let broken = match timeout(limit, stream.message()).await {
            Ok(Ok(Some(page))) => return Ok(PagedResponse::Page(page)),
            Ok(Ok(None)) => return Ok(PagedResponse::End),
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => format!("no answer within {limit:?}"),
        };
        log::debug!("a listing was interrupted: {broken}");
        self.stream = None;
        self.breaks += 1;
        match self.breaks {
            0..=MAX_BREAKS => Ok(PagedResponse::Broken),
            _ => Err(Error::Unavailable(format!(
                "the answer ended too early: {broken}"
            ))),
        }
    }

    /// Sends the request. Retries until the first message has arrived.
    async fn first(&mut self) -> Result<PagedResponse<A>> {
        let send = self.send;
        let answer = self.client.call(
            OperationKind::Read,
            self.request.clone(),
            move |server, request| {
                Box::pin(async move {
                    let (metadata, mut stream, extensions) = send(server, request).await?.into_parts();
                    let first = stream.message().await?;
                    Ok(Response::from_parts(metadata, (first, stream), extensions))
                })
            },
        );
        let (first, stream) = answer.await?;
        self.stream = Some(stream);
        Ok(first.map_or(PagedResponse::End, PagedResponse::Page))
    }
}
