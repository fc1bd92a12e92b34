//! Lists the spans of all names in one directory. A client combines them with the timeline of the directory's path, to
//! learn what was deleted in a folder, and what has changed below it.

use std::ops::RangeInclusive;

use minfs_proto::ids::InodeId;

use super::{End, Span, readable_at, readable_source};
use crate::domain::access::rights::Demand;
use crate::domain::history::past::last_that_stood;
use crate::domain::state::{Entry, PastEntry, Stamp};
use crate::domain::tables::ReadTables;

/// A reader for the spans of a directory's names: by name, and the oldest span of each name first. It holds no records, so
/// it can go on in another transaction.
#[derive(Clone, Debug)]
pub struct Children {
    directory: InodeId,
    /// Only spans that include one of these moments are returned.
    moments: RangeInclusive<Stamp>,
    only_last: bool,
    /// The name to read next, or a text that sorts before it.
    name: String,
    /// The end of the last span of that name that was returned.
    after: Stamp,
}

impl Children {
    /// Begins to read the spans that include one of `moments`. With `only_last`, it returns only the last such span of each
    /// name, and if the moments reach the present, only the names that are free now.
    pub fn new(directory: InodeId, moments: RangeInclusive<Stamp>, only_last: bool) -> Self {
        Children {
            directory,
            after: *moments.start(),
            moments,
            only_last,
            name: String::new(),
        }
    }

    /// Reads a few records. Returns `None` after the last name, and `Some(None)` if these records hold no wanted span.
    /// The caller must check the right to see each name.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn next<T: ReadTables>(
        &mut self,
        tables: &T,
        demand: Demand<'_>,
    ) -> Result<Option<Option<Span>>, T::Error> {
        let last = *self.moments.end();
        let past = tables.next_past(self.directory, &self.name, self.after)?;
        let mut present = tables.children(self.directory, &self.name, 1)?.pop();
        if self.only_last && last == Stamp::PRESENT {
            // Only names with a history can be free.
            present = present.filter(|(name, _)| past.as_ref().is_some_and(|(first, _)| first == name));
        }
        let names = past
            .iter()
            .map(|(name, _)| name)
            .chain(present.iter().map(|(name, _)| name));
        let Some(name) = names.min().cloned() else {
            return Ok(None);
        };
        if name != self.name {
            self.name = name;
            self.after = *self.moments.start();
            return Ok(Some(None));
        }
        let past = past.filter(|(found, past)| *found == name && past.entry.first() <= last);
        let present = present.filter(|(found, entry)| *found == name && entry.first() <= last);
        if !self.only_last
            && let Some((_, past)) = past
        {
            self.after = past.until;
            return self.past_span(tables, demand, name, past).map(Some);
        }
        // No name contains NUL, so no name sorts between these two texts.
        self.name = format!("{name}\u{1}");
        self.after = *self.moments.start();
        Ok(Some(match (present, past) {
            (Some(_), _) if self.only_last && last == Stamp::PRESENT => None,
            (Some((_, entry)), _) => Some(self.span(tables, demand, name, entry, None, false)?),
            (None, Some(_)) => match self.last_past(tables, &name)? {
                Some(past) => self.past_span(tables, demand, name, past)?,
                None => None,
            },
            (None, None) => None,
        }))
    }

    fn last_past<T: ReadTables>(&self, tables: &T, name: &str) -> Result<Option<PastEntry>, T::Error> {
        let last = *self.moments.end();
        match tables.next_past(self.directory, name, last)? {
            Some((found, past)) if found == name && past.entry.first() <= last => Ok(Some(past)),
            Some(_) | None => last_that_stood(tables, self.directory, name, last),
        }
    }

    fn past_span<T: ReadTables>(
        &self,
        tables: &T,
        demand: Demand<'_>,
        name: String,
        past: PastEntry,
    ) -> Result<Option<Span>, T::Error> {
        if !past.stood() || past.until <= *self.moments.start() {
            return Ok(None);
        }
        let end = End::of(&past);
        let is_kept = past.role.kept && past.is_version();
        self.span(tables, demand, name, past.entry, Some(end), is_kept)
            .map(Some)
    }

    fn span<T: ReadTables>(
        &self,
        tables: &T,
        demand: Demand<'_>,
        name: String,
        entry: Entry,
        end: Option<End>,
        is_kept: bool,
    ) -> Result<Span, T::Error> {
        let directory = self.directory;
        let since = entry.first();
        let last = end.as_ref().map_or(Stamp::PRESENT, |end| end.at.before());
        let last = last.min(*self.moments.end());
        let kept = is_kept.then(|| entry.stored());
        let mut source = None;
        if since > *self.moments.start() {
            source = readable_source(tables, demand, directory, &name, &entry, since)?;
        }
        let directories = std::iter::once(directory).chain(entry.is_directory().then_some(entry.inode));
        Ok(Span {
            readable_at: readable_at(tables, directories, since, last, kept)?,
            former_path: None,
            directory,
            name,
            entry,
            since,
            end,
            source,
        })
    }
}
