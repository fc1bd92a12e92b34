//! The path of a block file: `blocks/<2 hex digits>/<2 hex digits>/<block id>.dat`.
//!
//! The digits are bits 16 to 23 and 8 to 15 of the block id. 256 consecutively allocated blocks share a
//! directory, so writing a file rarely creates one, and a million blocks need about 4,000 directories. The
//! file of a damaged block is called `<block id>.corrupt`, so the damage is known after a restart.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use minfs_daemon::disk::durable;
use minfs_proto::ids::BlockId;

/// The kind of a block file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A good block.
    Good,
    /// A damaged block in quarantine.
    Corrupt,
}

/// The names of the files and subdirectories that belong in a data directory.
pub(super) const ENTRIES: [&str; 15] = [
    "lock",
    "id",
    "cluster",
    "former-epochs",
    "address",
    minfs_daemon::disk::copies::MARK,
    minfs_daemon::disk::guarded::MARK,
    "metaservers",
    "served",
    "known-at",
    "scrub",
    super::disk::PROBE,
    "blocks",
    "packs",
    "tmp",
];

/// The subdirectories of a data directory.
#[derive(Debug)]
pub(super) struct Layout {
    pub blocks: PathBuf,
    /// The directory for incomplete blocks.
    pub temporary: PathBuf,
}

impl Layout {
    pub fn new(dir: &Path) -> Layout {
        Layout {
            blocks: dir.join("blocks"),
            temporary: dir.join("tmp"),
        }
    }

    /// The directory of a block.
    pub fn folder(&self, block: BlockId) -> PathBuf {
        let byte = |shift: u32| format!("{:02x}", (block.0 >> shift) & 0xff);
        self.blocks.join(byte(16)).join(byte(8))
    }

    pub fn file(&self, block: BlockId, kind: Kind) -> PathBuf {
        let ending = match kind {
            Kind::Good => "dat",
            Kind::Corrupt => "corrupt",
        };
        self.folder(block).join(format!("{block}.{ending}"))
    }

    /// Makes the names of all block files durable. A killed process may have left names that it has not flushed, and the
    /// next process counts those blocks as stored.
    pub fn flush_folders(&self) -> io::Result<()> {
        // There can be 65,536 directories. The kernel itself writes a changed one back after about 30 s.
        const WRITTEN_BACK: Duration = Duration::from_mins(10);
        for outer in entries(&self.blocks)? {
            for folder in entries(&outer?.path())? {
                let folder = folder?;
                let metadata = folder.metadata()?;
                if metadata.is_dir() && metadata.modified()?.elapsed().unwrap_or_default() < WRITTEN_BACK {
                    durable::sync_dir(&folder.path())?;
                }
            }
        }
        Ok(())
    }

    /// Calls `on_block` for every block file with the right path, and `on_unknown` for all other files. Skips
    /// directories that disappear meanwhile.
    pub fn walk(
        &self,
        mut on_block: impl FnMut(BlockId, Kind, &std::fs::DirEntry) -> io::Result<()>,
        mut on_unknown: impl FnMut(&Path),
    ) -> io::Result<()> {
        for outer in entries(&self.blocks)? {
            for inner in entries(&outer?.path())? {
                let folder = inner?.path();
                for file in entries(&folder)? {
                    let file = file?;
                    match parse(&file.file_name().to_string_lossy()) {
                        Some((block, kind)) if self.folder(block) == folder => on_block(block, kind, &file)?,
                        _ => on_unknown(&file.path()),
                    }
                }
            }
        }
        Ok(())
    }
}

type Entries = Box<dyn Iterator<Item = io::Result<std::fs::DirEntry>>>;

/// The entries of a directory; none if it does not exist or is not a directory.
fn entries(folder: &Path) -> io::Result<Entries> {
    match std::fs::read_dir(folder) {
        Ok(entries) => Ok(Box::new(entries)),
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Box::new(std::iter::empty()))
        }
        Err(e) => Err(durable::with_path(folder, &e)),
    }
}

/// Parses a file name. It must be exactly as [`Layout::file`] creates it.
fn parse(name: &str) -> Option<(BlockId, Kind)> {
    let (digits, ending) = name.split_once('.')?;
    let kind = match ending {
        "dat" => Kind::Good,
        "corrupt" => Kind::Corrupt,
        _ => return None,
    };
    let id = digits.parse::<u64>().ok().filter(|id| BlockId(*id).is_valid())?;
    (id.to_string() == digits).then_some((BlockId(id), kind))
}

#[cfg(test)]
mod tests {
    use minfs_proto::ids::ID_LIMIT;

    use super::*;

    #[test]
    fn neighbouring_blocks_share_a_directory() {
        let layout = Layout::new(Path::new("/d"));
        let file = |id| layout.file(BlockId(id), Kind::Good).display().to_string();
        assert_eq!(file(7), "/d/blocks/00/00/7.dat");
        assert_eq!(file(255), "/d/blocks/00/00/255.dat");
        assert_eq!(file(256), "/d/blocks/00/01/256.dat");
        assert_eq!(file(0x12_34_56), "/d/blocks/12/34/1193046.dat");
        assert_eq!(file(0xff_12_34_56), "/d/blocks/12/34/4279383126.dat");
        let corrupt = layout.file(BlockId(7), Kind::Corrupt);
        assert_eq!(corrupt, Path::new("/d/blocks/00/00/7.corrupt"));
    }

    #[test]
    fn only_exact_file_names_are_accepted() {
        assert_eq!(parse("7.dat"), Some((BlockId(7), Kind::Good)));
        assert_eq!(parse("7.corrupt"), Some((BlockId(7), Kind::Corrupt)));
        let largest = format!("{}.dat", ID_LIMIT - 1);
        assert_eq!(parse(&largest), Some((BlockId(ID_LIMIT - 1), Kind::Good)));
        for name in [
            "0.dat",
            "07.dat",
            "+7.dat",
            "7",
            "7.DAT",
            "7.dat~",
            "7.dat.tmp",
            ".dat",
            "x.dat",
            "9223372036854775808.dat",
            "99999999999999999999.dat",
        ] {
            assert_eq!(parse(name), None, "{name}");
        }
    }
}
