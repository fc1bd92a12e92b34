//! Records where a version or a delete marker has come from. `minfs import` writes such a record, the MetaServers bind it
//! to the change that stores the version, and S3 gateways read it.
//!
//! Invariant: a record counts only for the version with its stamp. So a copy or an edit of an imported file, which may
//! carry the attribute along, is a new object with its own time.

/// The extended attribute that holds the record of a version.
pub const IMPORTED: &str = "s3.imported";

/// The extended attribute of a history entry that holds the record of the delete marker which has ended that entry.
pub const IMPORTED_MARKER: &str = "s3.imported.marker";

/// The first state format in which the MetaServers bind records.
pub const FORMAT: u32 = 17;

/// The maximum size of a record, in bytes. S3 limits a version id to 1,024 bytes.
const MAX_BYTES: usize = 1200;

/// The last millisecond of the year 9999. HTTP has no later dates.
const LAST_MS: i64 = 253_402_300_799_999;

/// The origin of one version or delete marker. It is stored as text: the fields in order, separated by spaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Imported<'a> {
    /// The stamp of the change that has stored the version. A client sends 0.
    pub stamp: u64,
    /// The `Last-Modified` time at the source, in Unix milliseconds.
    pub modified_ms: i64,
    /// What the importer keeps for its next run. It has no spaces.
    pub memo: &'a str,
    /// The version id at the source.
    pub id: &'a str,
}

impl<'a> Imported<'a> {
    /// Parses a record, and returns it if it has this `stamp`.
    pub fn parse(bytes: &'a [u8], stamp: u64) -> Option<Self> {
        let text = str::from_utf8(bytes)
            .ok()
            .filter(|text| text.len() <= MAX_BYTES)?;
        let mut fields = text.splitn(4, ' ');
        let record = Imported {
            stamp: fields.next()?.parse().ok()?,
            modified_ms: fields.next()?.parse().ok()?,
            memo: fields.next()?,
            id: fields.next()?,
        };
        (record.stamp == stamp && (0..=LAST_MS).contains(&record.modified_ms)).then_some(record)
    }

    /// Returns the stored form. Its length does not depend on the stamp.
    pub fn bytes(&self) -> Vec<u8> {
        format!(
            "{:020} {} {} {}",
            self.stamp, self.modified_ms, self.memo, self.id
        )
        .into_bytes()
    }
}
