//! Formats files, directories and links for the output of `ls`, `find` and `stat`.

use minfs_client::{Client, Kind, Moment, Node};
use rustix::fs::{major, minor};
use serde::Serialize;

use super::terminal::output::{
    Output, Style, Units, hard_links, join, kind_name, mode_text, name_of, printable, time, type_of,
};
use crate::shared::accounts::Accounts;

/// One file, directory or link in the output of `ls` and `stat`.
#[derive(Debug, Serialize)]
pub(crate) struct ListingRow {
    pub(crate) path: String,
    pub(crate) name: String,
    #[serde(rename = "type")]
    kind_name: &'static str,
    #[serde(skip)]
    pub(crate) kind: Kind,
    #[serde(skip)]
    pub(crate) letter: char,
    /// The type of a special file, such as `fifo`. A program that ignores this field sees an empty regular file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) special: Option<&'static str>,
    /// The device number of a block or character device, as `major:minor`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) device: Option<String>,
    /// The number of hard links, if there is more than one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) links: Option<u64>,
    /// The size in bytes. For a directory: the sum of all files below it.
    pub(crate) size: u64,
    /// The modification time in RFC 3339 format, in UTC.
    mtime: String,
    pub(crate) mtime_ms: i64,
    /// The permissions in octal.
    mode: String,
    #[serde(skip)]
    pub(crate) mode_bits: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) md5: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) link_to: String,
    /// The time of this version. It is set only if the requested version has expired early, and this later version is
    /// shown in its place.
    #[serde(skip_serializing_if = "Option::is_none")]
    stand_in: Option<String>,
}

impl ListingRow {
    /// Builds the output entry for `node`, which was read as of the time `at`.
    pub(crate) fn new(path: String, node: Node, at: Moment) -> Self {
        let kind = node.kind();
        let (letter, special) = type_of(&node);
        let device = || format!("{}:{}", major(node.device), minor(node.device));
        Self {
            name: name_of(&path).to_string(),
            path,
            stand_in: at.stand_in(&node).map(|version| time(version.unix_ms())),
            kind_name: kind_name(kind),
            kind,
            letter,
            special,
            device: matches!(letter, 'b' | 'c').then(device),
            links: hard_links(&node),
            size: node.size,
            mtime: time(node.mtime_ms),
            mtime_ms: node.mtime_ms,
            mode: format!("{:04o}", node.mode),
            mode_bits: node.mode,
            uid: node.uid,
            gid: node.gid,
            md5: node.md5,
            link_to: node.link_to,
        }
    }

    /// Builds the output row for `node`, an entry from the listing of `directory`.
    pub(crate) fn child(directory: &str, node: Node, at: Moment) -> Self {
        Self::new(join(directory, &node.name), node, at)
    }

    /// The line of a long listing. `label` is the name or the path.
    pub(crate) fn long(&self, label: &str, columns: &Columns, accounts: &Accounts) -> String {
        let owner = accounts.owner(self.uid, self.gid);
        let link = match self.link_to.as_str() {
            "" => String::new(),
            to => format!(" -> {to}"),
        };
        // Append the link count at the end instead of adding a column, because scripts rely on the column positions.
        let names = self
            .links
            .map_or(String::new(), |links| format!(" ({links} hard links)"));
        printable(&format!(
            "{} {owner:owner_width$} {:>size_width$} {} {label}{link}{names}",
            mode_text(self.letter, self.mode_bits),
            columns.units.show(self.size),
            columns.style.time(self.mtime_ms),
            owner_width = columns.owner,
            size_width = columns.size,
        ))
    }
}

/// The columns of a long listing. Their widths grow with the entries.
#[derive(Debug, Default)]
pub(crate) struct Columns {
    units: Units,
    style: Style,
    owner: usize,
    size: usize,
}

impl Columns {
    pub(crate) fn new(units: Units, style: Style) -> Self {
        Self {
            units,
            style,
            ..Self::default()
        }
    }

    pub(crate) fn fit(&mut self, entries: &[ListingRow], accounts: &Accounts) {
        for entry in entries {
            let owner = accounts.owner(entry.uid, entry.gid);
            self.owner = self.owner.max(owner.chars().count());
            self.size = self.size.max(self.units.show(entry.size).len());
        }
    }
}

/// How entries are printed.
pub(crate) struct Printer {
    /// The state for a long listing (`-l`), or `None` if only names are printed.
    long: Option<(Columns, Accounts)>,
}

impl Printer {
    pub(crate) fn new(long: bool, units: Units, out: &Output) -> Self {
        let long = long.then(|| (Columns::new(units, out.style()), Accounts::read()));
        Self { long }
    }

    pub(crate) async fn print(
        &mut self,
        client: &Client,
        out: &mut Output,
        entries: &[ListingRow],
        label: impl Fn(&ListingRow) -> &String,
    ) {
        if let Some((columns, accounts)) = &mut self.long {
            accounts
                .look_up(client, Vec::from_iter(entries.iter().map(|entry| entry.uid)))
                .await;
            columns.fit(entries, accounts);
        }
        for entry in entries {
            let label = label(entry);
            out.line(match &self.long {
                Some((columns, accounts)) => entry.long(label, columns, accounts),
                None => printable(label),
            });
        }
    }
}
