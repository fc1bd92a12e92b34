//! Changes a part of a file. Only the blocks around the change are written anew; the new version shares the others with the
//! old one.

use std::io::{Cursor, Read};
use std::ops::Range;

use minfs_proto::v1::{Block, Compose, Condition, FilePart, Part, Target, part};

use super::content::{Content, Source};
use super::open_writes::settled;
use super::read::{Listing, Opened};
use super::write::Written;
use super::{Files, Progress, TransferError};
use crate::{Error, Reason};

impl Files {
    /// Adds `content` to the end of the file at `path`. Creates the file if it is missing.
    ///
    /// # Errors
    /// Those of [`Self::put`], and [`TransferError::Changed`] if somebody else changed the file meanwhile. Nothing has
    /// changed then, except when the outcome is unknown.
    pub async fn append(
        &self,
        content: Content,
        path: &str,
        progress: Progress<'_>,
    ) -> Result<u64, TransferError> {
        match self.open_with(path.into(), Listing::UpTo(u64::MAX)).await {
            Ok(located) => {
                let end = located.node().size;
                self.splice(path, &located, end..end, content, progress).await
            }
            Err(TransferError::Meta(Error::NotFound(_))) => {
                let condition = content.condition.or(Some(Condition::MISSING));
                let content = Content { condition, ..content };
                Ok(self.put(content, path, progress).await?.size)
            }
            Err(error) => Err(error),
        }
    }

    /// Overwrites a part of the file at `path`, from the byte `offset` on. The file grows if the content reaches beyond its
    /// end.
    ///
    /// # Errors
    /// Those of [`Self::append`], and [`Error::InvalidArgument`] if `offset` is beyond the end of the file, or the size of
    /// the content is not known.
    pub async fn write_at(
        &self,
        content: Content,
        path: &str,
        offset: u64,
        progress: Progress<'_>,
    ) -> Result<u64, TransferError> {
        let located = self.open_with(path.into(), Listing::UpTo(u64::MAX)).await?;
        let size = located.node().size;
        let invalid = |why: String| TransferError::from(Error::InvalidArgument(format!("{why}: {path}")));
        if offset > size {
            return Err(invalid(format!(
                "the file has {size} bytes, and the content begins at {offset}"
            )));
        }
        let length = content.size;
        let length = length.ok_or_else(|| invalid("the size of the content must be known".to_owned()))?;
        let end = offset.saturating_add(length).min(size);
        self.splice(path, &located, offset..end, content, progress).await
    }

    /// Cuts the file at `path` after `size` bytes.
    ///
    /// # Errors
    /// Those of [`Self::append`], and [`Error::InvalidArgument`] if the file is shorter.
    pub async fn truncate(&self, path: &str, size: u64) -> Result<(), TransferError> {
        let located = self.open_with(path.into(), Listing::UpTo(u64::MAX)).await?;
        let has = located.node().size;
        if size > has {
            let why = format!("the file has {has} bytes, not {size} or more: {path}");
            return Err(Error::InvalidArgument(why).into());
        }
        let nothing = Content::new(Box::new(std::io::empty()), Some(0), path);
        self.splice(path, &located, size..has, nothing, &|_| ()).await?;
        Ok(())
    }

    /// Gives the file at `path` the size that `new_size` computes from its present one, and returns it. The file is cut, or
    /// extended with zeros, which take space like other bytes.
    ///
    /// # Errors
    /// Those of [`Self::append`], and [`Error::NotFound`] if the file is missing.
    pub async fn resize(
        &self,
        path: &str,
        new_size: impl FnOnce(u64) -> u64,
        progress: Progress<'_>,
    ) -> Result<u64, TransferError> {
        let located = self.open_with(path.into(), Listing::UpTo(u64::MAX)).await?;
        let has = located.node().size;
        let size = new_size(has);
        if i64::try_from(size).is_err() {
            return Err(Error::InvalidArgument(format!("no file can have {size} bytes: {path}")).into());
        }
        let added = size.saturating_sub(has);
        let zeros = Content::new(Box::new(std::io::repeat(0).take(added)), Some(added), path);
        self.splice(path, &located, size.min(has)..has, zeros, progress)
            .await
    }

    /// Replaces the bytes `replaced` of a file by `content`. Returns the new size of the file.
    async fn splice(
        &self,
        path: &str,
        located: &Opened,
        replaced: Range<u64>,
        content: Content,
        progress: Progress<'_>,
    ) -> Result<u64, TransferError> {
        settled(
            self.write_and_compose(path, located, replaced, content, progress)
                .await,
        )
        .await
    }

    async fn write_and_compose(
        &self,
        path: &str,
        located: &Opened,
        replaced: Range<u64>,
        content: Content,
        progress: Progress<'_>,
    ) -> Result<u64, TransferError> {
        let (node, blocks) = (located.node(), located.blocks());
        let seam = Seam::of(blocks, located.block_size(), &replaced);
        let head = located
            .read_at(replaced.start - seam.head.end, seam.head.end as usize)
            .await?;
        let tail = located
            .read_at(replaced.end, (seam.tail.end - seam.tail.start) as usize)
            .await?;
        let kept = (head.len() + tail.len()) as u64;
        let size = content.size.map(|size| size + kept);
        let source: Source = Box::new(Cursor::new(head).chain(content.source).chain(Cursor::new(tail)));
        let written = match size {
            Some(0) => Written::default(),
            size => self.write(path, source, size, &content.name, progress).await?,
        };
        let whole = |blocks: Range<usize>| {
            let file = FilePart {
                file: Some(Target::from(path)),
                at: 0,
                first: blocks.start as u64,
                count: Some(blocks.len() as u64),
            };
            let part = Some(part::Part::File(file));
            (!blocks.is_empty()).then_some(Part { part })
        };
        let before = whole(0..seam.blocks.start).into_iter();
        let behind = whole(seam.blocks.end..blocks.len());
        let compose = Compose {
            parts: before.chain(written.parts()).chain(behind).collect(),
            attributes: Some(content.attributes),
            condition: content.condition.or(Some(Condition {
                version: node.version,
            })),
            ..Compose::default()
        };
        match self
            .client
            .compose(path, compose)
            .await
            .inspect(|_| written.keep())
        {
            Ok(_) => Ok(node.size - (replaced.end - replaced.start) + written.size - kept),
            Err(error) if error.reason() == Some(Reason::ConditionFailed) => Err(TransferError::Changed(
                format!("somebody else changed it: {path}"),
            )),
            Err(error) => Err(error.into()),
        }
    }
}

/// Where a change meets the blocks that stay.
#[derive(Debug, PartialEq, Eq)]
struct Seam {
    /// The blocks that are written anew, or where new ones come in.
    blocks: Range<usize>,
    /// What the first of them keeps: its first bytes.
    head: Range<u64>,
    /// What the last of them keeps: its last bytes.
    tail: Range<u64>,
}

impl Seam {
    /// The seam of a change of the bytes `replaced`. The last block is filled up if it has less than `full` bytes.
    fn of(blocks: &[Block], full: u64, replaced: &Range<u64>) -> Self {
        // The block with this byte, and where it begins.
        let find = |byte: u64| {
            let mut begins = 0;
            for (index, block) in blocks.iter().enumerate() {
                if byte < begins + block.size {
                    return (index, begins);
                }
                begins += block.size;
            }
            (blocks.len(), begins)
        };
        let (mut first, mut begins) = find(replaced.start);
        if let Some(last) = blocks
            .last()
            .filter(|last| first == blocks.len() && last.size < full)
        {
            (first, begins) = (first - 1, begins - last.size);
        }
        let (end, behind) = find(replaced.end);
        let (end, tail) = match replaced.end - behind {
            0 => (end, 0..0),
            cut => (end + 1, cut..blocks[end].size),
        };
        Seam {
            blocks: first..end.max(first),
            head: 0..replaced.start - begins,
            tail,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_blocks_around_a_change_are_written_anew() {
        let blocks = |sizes: &[u64]| -> Vec<Block> {
            let block = |size: &u64| Block {
                size: *size,
                ..Block::default()
            };
            sizes.iter().map(block).collect()
        };
        let even = blocks(&[8, 8, 3]);
        for (replaced, blocks, head, tail) in [
            (19..19, 2..3, 0..3, 0..0), // append
            (16..19, 2..3, 0..0, 0..0),
            (0..8, 0..1, 0..0, 0..0),
            (9..10, 1..2, 0..1, 2..8),
            (7..17, 0..3, 0..7, 1..3),
            (12..19, 1..3, 0..4, 0..0), // truncate
            (8..19, 1..3, 0..0, 0..0),
            (0..19, 0..3, 0..0, 0..0),
        ] {
            let expected = Seam { blocks, head, tail };
            assert_eq!(Seam::of(&even, 8, &replaced), expected, "{replaced:?}");
        }
        let full = Seam::of(&blocks(&[8, 8]), 8, &(16..16));
        assert_eq!((full.blocks, full.head), (2..2, 0..0));
        assert_eq!(Seam::of(&[], 8, &(0..0)).blocks, 0..0);
    }
}
