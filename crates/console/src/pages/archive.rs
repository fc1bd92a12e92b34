//! Streams a folder as a tar archive. Unlike ZIP, tar has no index at its end, so the memory use does not grow with the
//! size of the folder.

use std::io;

use bytes::Bytes;
use futures::channel::mpsc;
use futures::{SinkExt, Stream, StreamExt, TryStreamExt, stream};
use minfs_client::files::{Files, TransferError};
use minfs_client::names::unescape;
use minfs_client::proto::objects::object_keys::UPLOADS;
use minfs_client::proto::v1::Special;
use minfs_client::tree::{Listing, Next, walk};
use minfs_client::{Client, Error, Kind, Node};
use tar::{Builder, EntryType, Header};

use crate::place::PageLocation;

/// The number of directory entries that are fetched in one request.
const BATCH: u32 = 500;

const BLOCK: u64 = 512;
static ZEROS: [u8; 2 * BLOCK as usize] = [0; 2 * BLOCK as usize];

type Sender = mpsc::Sender<io::Result<Bytes>>;

/// Streams the folder at `place` as a tar archive. Inside the archive, the folder is named `top`.
pub(crate) async fn tar(
    files: &Files,
    place: &PageLocation,
    top: &str,
) -> Result<impl Stream<Item = io::Result<Bytes>> + use<>, Error> {
    let first = (place.clone(), place.stat(files.client()).await?);
    let files = files.with_client(files.client().at(place.at));
    let depth = place.path.names().count();
    let top = top.to_owned();
    let (mut sender, pieces) = mpsc::channel(4);
    tokio::spawn(async move {
        if let Err(error) = write(&files, first, depth, &top, &mut sender).await {
            log::info!(
                "the download of a folder ended early: {}",
                crate::text::shown(&error.to_string())
            );
            let _ = sender.send(Err(error)).await;
        }
    });
    Ok(pieces)
}

async fn write(
    files: &Files,
    first: (PageLocation, Node),
    depth: usize,
    top: &str,
    sender: &mut Sender,
) -> io::Result<()> {
    let mut send = async |piece: Bytes| sender.send(Ok(piece)).await.map_err(io::Error::other);
    let client = files.client();
    let is_folder = first.1.kind() == Kind::Directory;
    let below = is_folder.then(|| walk(open(client, &first.0), 1, |folder| visit(client, folder)));
    let mut entries = stream::iter([Ok(Some(first))])
        .chain(stream::iter(below).flatten())
        .boxed();
    while let Some(entry) = entries.try_next().await.map_err(io::Error::other)? {
        let Some((place, listed)) = entry else { continue };
        let names = Vec::from_iter([top].into_iter().chain(place.path.names().skip(depth)));
        let name = names.join("/");
        let listed = &listed;
        if listed.special() != Special::None {
            continue;
        }
        if listed.kind() != Kind::File || listed.size == 0 {
            send(header(&name, listed)?).await?;
            continue;
        }
        let opened = match files.open_paged(place.path.as_str()).await {
            // The file was deleted after it was listed.
            Err(TransferError::Meta(Error::NotFound(_))) => continue,
            opened => opened?,
        };
        let size = opened.node().size;
        send(header(&name, opened.node())?).await?;
        let mut pieces = files.stream(&opened, 0..size);
        while let Some(piece) = pieces.try_next().await? {
            send(piece).await?;
        }
        send(Bytes::from_static(
            &ZEROS[..(size.next_multiple_of(BLOCK) - size) as usize],
        ))
        .await?;
    }
    send(Bytes::from_static(&ZEROS)).await
}

/// A folder with the listing of its remaining entries.
type Folder = (PageLocation, Listing);

fn open(client: &Client, place: &PageLocation) -> Folder {
    (
        place.clone(),
        Listing::new([Some(place.side(client)), None], "", BATCH),
    )
}

/// Reads one entry of a folder. Also returns what to read next: the entry itself if it is a folder, and then the rest.
async fn visit(
    client: &Client,
    (folder, mut listing): Folder,
) -> Result<(Option<(PageLocation, Node)>, Vec<Folder>), Error> {
    let node = match listing.next(None).await? {
        // Skip the parts of multipart uploads, which are internal to the S3 gateway.
        Next::Pair(pair) if pair.node().name == UPLOADS => return Ok((None, vec![(folder, listing)])),
        Next::Pair(pair) => pair.node().clone(),
        Next::Late(_) | Next::End => return Ok((None, Vec::new())),
    };
    let place = folder.child(&node.name);
    let mut next = Vec::new();
    if node.kind() == Kind::Directory {
        listing.pause();
        next.push(open(client, &place));
    }
    next.push((folder, listing));
    Ok((Some((place, node)), next))
}

/// Returns the tar header of an entry. With a long name, the header takes several 512-byte blocks.
fn header(name: &str, node: &Node) -> io::Result<Bytes> {
    let mut header = Header::new_gnu();
    let mut builder = Builder::new(Vec::new());
    let name = unescape(name);
    let (kind, size) = match node.kind() {
        Kind::File => (EntryType::Regular, node.size),
        Kind::Directory => (EntryType::Directory, 0),
        Kind::Symlink => (EntryType::Symlink, 0),
    };
    header.set_entry_type(kind);
    header.set_size(size);
    // Drop the set-user-ID and other special bits. They would be restored if root unpacked a user's program.
    header.set_mode(node.mode & 0o777);
    header.set_uid(node.uid.into());
    header.set_gid(node.gid.into());
    header.set_mtime(u64::try_from(node.mtime_ms / 1000).unwrap_or(0));
    match kind {
        EntryType::Symlink => builder.append_link(&mut header, name, unescape(&node.link_to))?,
        _ => builder.append_data(&mut header, name, io::empty())?,
    }
    Ok(std::mem::take(builder.get_mut()).into())
}
