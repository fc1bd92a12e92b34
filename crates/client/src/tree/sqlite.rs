//! Recognizes the files that SQLite applies to a database when it opens it: a write-ahead log, and a rollback journal. A
//! database is right only together with those that it had, so restores keep them in step.
//!
//! The formats are those of <https://sqlite.org/fileformat.html>.

use crate::files::{Files, Opened, TransferError, TransferOptions};
use crate::{Client, Kind, Node};

pub(super) const LOG: &str = "-wal";
pub(super) const JOURNAL: &str = "-journal";

/// The first bytes of both files. SQLite empties or overwrites a journal when it does not need it any more.
const MAGICS: [&[u8]; 2] = [
    &[0x37, 0x7f, 0x06],
    &[0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7],
];

/// The number of a journal's pages that are compared with the database. SQLite writes the earliest ones first.
const COMPARED: u64 = 256;

/// Returns the path of the database, if `path` has the name of a log or a journal.
pub(super) fn database_of(path: &str) -> Option<&str> {
    path.strip_suffix(LOG).or(path.strip_suffix(JOURNAL))
}

async fn open(client: &Client, path: &str) -> Result<Opened, TransferError> {
    let files = Files::new(client.clone(), TransferOptions::default());
    files.open_paged(path).await
}

/// Returns the file at `path`, if it is a log or a journal that SQLite would apply. One that cannot be read counts, too.
pub(super) async fn pending(client: &Client, path: &str) -> Option<Node> {
    let node = client.find(path).await.ok()??;
    if node.kind() != Kind::File || node.size == 0 {
        return None;
    }
    let start = async { open(client, path).await?.read_at(0, 8).await }.await;
    let is_other = start.is_ok_and(|start| !MAGICS.iter().any(|magic| start.starts_with(magic)));
    (!is_other).then_some(node)
}

/// Returns whether the [`pending`] journal would change `database`. If not, its transaction has written nothing yet.
pub(super) async fn is_half_written(client: &Client, database: &str) -> Result<bool, TransferError> {
    let journal = open(client, &format!("{database}{JOURNAL}")).await?;
    let database = open(client, database).await?;
    let header = journal.read_at(0, 28).await?;
    let [_, _, records, _, _, first, page] = header.as_chunks().0 else {
        return Ok(false);
    };
    let [records, first, page] = [records, first, page].map(|field| u64::from(u32::from_be_bytes(*field)));
    let page = page.min(64 << 10);
    // A record has the number of a page, its former content, and a checksum.
    for index in 0..records.min(COMPARED) {
        let record = journal
            .read_at(first + index * (page + 8), page as usize + 4)
            .await?;
        let Some((number, former)) = record.split_first_chunk() else {
            break;
        };
        let offset = u64::from(u32::from_be_bytes(*number).saturating_sub(1)) * page;
        if database.read_at(offset, former.len()).await? != former {
            return Ok(true);
        }
    }
    Ok(false)
}
