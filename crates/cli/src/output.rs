//! Output on stdout, and the formats that commands share: types, times, tables.
//!
//! A closed pipe (`minfs ls -R / | head`) is not an error: later output is dropped, and long walks check
//! [`Output::closed`] and stop.

use std::io::{self, BufWriter, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use chrono::{DateTime, Local, SecondsFormat};
use rustix::fs::{major, minor};
use serde::Serialize;
use serde_json::{Value, json};

use minfs_client::proto::v1::Special;
use minfs_client::{Kind, Moment, Node};

use super::Arguments;
use super::accounts::Accounts;
use super::usage::Units;

/// The output of a command.
pub struct Output {
    style: Style,
    sink: Arc<Mutex<Sink>>,
}

/// What is printed, and how.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Style {
    pub(super) json: bool,
    pub(super) quiet: bool,
    pub(super) verbose: bool,
    pub(super) is_terminal: bool,
}

impl Style {
    /// A time in a line of text: in the local zone on a terminal. It is one word, which `--at` takes.
    pub(super) fn time(self, unix_ms: i64) -> String {
        match DateTime::from_timestamp_millis(unix_ms).filter(|_| self.is_terminal && !self.json) {
            Some(time) => time
                .with_timezone(&Local)
                .to_rfc3339_opts(SecondsFormat::Millis, true),
            None => time(unix_ms),
        }
    }
}

struct Sink {
    writer: BufWriter<Box<dyn Write + Send>>,
    closed: bool,
    failure: Option<io::Error>,
}

impl Output {
    /// Prints to `sink`. The output is buffered here.
    pub fn new(sink: Box<dyn Write + Send>) -> Self {
        let sink = Sink {
            writer: BufWriter::with_capacity(64 << 10, sink),
            closed: false,
            failure: None,
        };
        Self {
            style: Style::default(),
            sink: Arc::new(Mutex::new(sink)),
        }
    }

    pub(super) fn style(&self) -> Style {
        self.style
    }

    pub(super) fn set_style(&mut self, style: Style) {
        self.style = style;
    }

    /// Adds the options of a command line to the style.
    pub(super) fn follow(&mut self, arguments: &Arguments) {
        self.style.json |= arguments.json;
        if arguments.quiet || arguments.verbose {
            (self.style.quiet, self.style.verbose) = (arguments.quiet, arguments.verbose);
        }
    }

    pub(super) fn json(&self) -> bool {
        self.style.json
    }

    /// Prints what a command has done, unless it must be quiet.
    pub(super) fn summary(&mut self, line: impl AsRef<str>) {
        if !self.style.quiet {
            self.line(line);
        }
    }

    /// A remark that is no error, unless the command must be quiet.
    pub(super) fn note(&self, note: impl AsRef<str>) {
        if !self.style.quiet {
            self.remark(note);
        }
    }

    /// Where a line for each path goes, if they are wanted.
    pub(super) fn details(&self) -> Option<Raw> {
        (self.style.verbose && !self.style.json).then(|| self.raw())
    }

    /// Whether the pipe was closed or a write failed.
    pub(super) fn closed(&self) -> bool {
        lock(&self.sink).closed
    }

    pub(super) fn line(&mut self, line: impl AsRef<str>) {
        self.write(|sink| writeln!(sink, "{}", line.as_ref()));
    }

    /// Prints a JSON document on one line.
    pub(super) fn document(&mut self, document: &impl Serialize) {
        self.write(|sink| {
            serde_json::to_writer(&mut *sink, document)?;
            writeln!(sink)
        });
    }

    /// Prints a part of a line.
    pub(super) fn text(&mut self, text: &str) {
        self.write(|sink| sink.write_all(text.as_bytes()));
    }

    /// Prints a note on stderr. With `--json` it prints nothing, because the document contains the
    /// information.
    pub(super) fn remark(&self, remark: impl AsRef<str>) {
        if !self.json() {
            print_error(remark.as_ref());
        }
    }

    /// A writer for raw bytes, usable from any thread.
    pub(super) fn raw(&self) -> Raw {
        Raw(self.sink.clone())
    }

    /// Writes the buffered output.
    ///
    /// # Errors
    /// The first error of any write, except a closed pipe.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        self.write(|sink| sink.flush());
        lock(&self.sink).failure.take().map_or(Ok(()), Err)
    }

    fn write(&mut self, write: impl FnOnce(&mut BufWriter<Box<dyn Write + Send>>) -> io::Result<()>) {
        // `finish` returns the error.
        let _ = lock(&self.sink).write(write);
    }
}

impl Sink {
    fn write<T>(
        &mut self,
        write: impl FnOnce(&mut BufWriter<Box<dyn Write + Send>>) -> io::Result<T>,
    ) -> io::Result<T> {
        if self.closed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        write(&mut self.writer).map_err(|error| {
            let kind = error.kind();
            self.closed = true;
            if kind != io::ErrorKind::BrokenPipe {
                self.failure = Some(error);
            }
            kind.into()
        })
    }
}

fn lock(sink: &Mutex<Sink>) -> MutexGuard<'_, Sink> {
    sink.lock().unwrap_or_else(PoisonError::into_inner)
}

/// See [`Output::raw`]. After an error all writes fail; [`Output::finish`] returns the error.
pub(super) struct Raw(Arc<Mutex<Sink>>);

impl Raw {
    /// Prints a line at once.
    pub(super) fn say(&self, line: &str) {
        let _ = lock(&self.0).write(|sink| writeln!(sink, "{}", printable(line)).and_then(|()| sink.flush()));
    }
}

impl Write for Raw {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        lock(&self.0).write(|sink| sink.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        lock(&self.0).write(|sink| sink.flush())
    }
}

/// Prints a line on stderr. Ignores errors: there is no other place to report them.
pub(super) fn print_error(message: &str) {
    let _ = writeln!(io::stderr(), "minfs: {message}");
}

pub(super) fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Directory => "directory",
        Kind::File => "file",
        Kind::Symlink => "symlink",
    }
}

/// The letter of a node's type in `ls -l`, and the name of the type if it is a special file.
fn type_of(node: &Node) -> (char, Option<&'static str>) {
    match (node.kind(), node.special()) {
        (Kind::Directory, _) => ('d', None),
        (Kind::Symlink, _) => ('l', None),
        (Kind::File, Special::None) => ('-', None),
        (Kind::File, Special::Fifo) => ('p', Some("fifo")),
        (Kind::File, Special::Socket) => ('s', Some("socket")),
        (Kind::File, Special::CharacterDevice) => ('c', Some("character_device")),
        (Kind::File, Special::BlockDevice) => ('b', Some("block_device")),
    }
}

/// The number of names of a file or symbolic link, if it has several.
pub(super) fn hard_links(node: &Node) -> Option<u64> {
    node.links
        .filter(|links| *links > 1 && node.kind() != Kind::Directory)
}

/// The type and the permissions as `ls -l` shows them: `drwxr-xr-x`.
pub(super) fn mode_text(letter: char, mode: u32) -> String {
    let mut text = String::from(letter);
    // The set-user-id, set-group-id and sticky bits share their places with `x`.
    for (shift, special, letter) in [(6, 0o4000, 's'), (3, 0o2000, 's'), (0, 0o1000, 't')] {
        let bits = mode >> shift;
        text.push(if bits & 4 == 0 { '-' } else { 'r' });
        text.push(if bits & 2 == 0 { '-' } else { 'w' });
        text.push(match (bits & 1 == 1, mode & special != 0) {
            (true, true) => letter,
            (false, true) => letter.to_ascii_uppercase(),
            (true, false) => 'x',
            (false, false) => '-',
        });
    }
    text
}

/// Converts Unix milliseconds to RFC 3339 in UTC. Returns the plain number when it is out of range.
pub(super) fn time(unix_ms: i64) -> String {
    match DateTime::from_timestamp_millis(unix_ms) {
        Some(time) => time.to_rfc3339_opts(SecondsFormat::Millis, true),
        None => unix_ms.to_string(),
    }
}

/// A name or path for the terminal: control characters are escaped. (JSON output does not need this.)
pub(super) fn printable(name: &str) -> String {
    if !name.contains(char::is_control) {
        return name.to_string();
    }
    name.chars()
        .flat_map(|c| {
            if c.is_control() {
                c.escape_default().collect()
            } else {
                vec![c]
            }
        })
        .collect()
}

/// The path of `name` in `directory`.
pub(super) fn join(directory: &str, name: &str) -> String {
    format!("{}/{name}", directory.trim_end_matches('/'))
}

/// The parent directory of `path`. The parent of the root is the root.
pub(super) fn parent_of(path: &str) -> &str {
    match path.trim_end_matches('/').rsplit_once('/') {
        Some(("", _)) | None => "/",
        Some((above, _)) => above,
    }
}

/// The last part of a path. Servers may list entries by path or by name.
pub(super) fn name_of(path: &str) -> &str {
    let path = path.trim_end_matches('/');
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// One file, directory or link in the output of `ls` and `stat`.
#[derive(Debug, Serialize)]
pub(super) struct Entry {
    pub(super) path: String,
    pub(super) name: String,
    #[serde(rename = "type")]
    kind_name: &'static str,
    #[serde(skip)]
    pub(super) kind: Kind,
    #[serde(skip)]
    pub(super) letter: char,
    /// The type of a special file. For programs that do not know this field, it is an empty file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) special: Option<&'static str>,
    /// `major:minor`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) device: Option<String>,
    /// See [`hard_links`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) links: Option<u64>,
    /// The size in bytes. For a directory: the sum of all files below it.
    pub(super) size: u64,
    /// RFC 3339, UTC.
    mtime: String,
    pub(super) mtime_ms: i64,
    /// The permissions in octal.
    mode: String,
    #[serde(skip)]
    pub(super) mode_bits: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) md5: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) link_to: String,
    /// The time of this version, if it stands in for the one of the moment that was asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    stand_in: Option<String>,
}

/// The columns of a long listing. Their widths grow with the entries.
#[derive(Debug, Default)]
pub(super) struct Columns {
    units: Units,
    style: Style,
    owner: usize,
    size: usize,
}

impl Columns {
    pub(super) fn new(units: Units, style: Style) -> Self {
        Self {
            units,
            style,
            ..Self::default()
        }
    }

    pub(super) fn fit(&mut self, entries: &[Entry], accounts: &Accounts) {
        for entry in entries {
            let owner = accounts.owner(entry.uid, entry.gid);
            self.owner = self.owner.max(owner.chars().count());
            self.size = self.size.max(self.units.show(entry.size).len());
        }
    }
}

impl Entry {
    /// `node` was read at the moment `at`.
    pub(super) fn new(path: String, node: Node, at: Moment) -> Self {
        let (kind, (letter, special)) = (node.kind(), type_of(&node));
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

    /// An entry from the listing of `directory`.
    pub(super) fn child(directory: &str, node: Node, at: Moment) -> Self {
        Self::new(join(directory, &node.name), node, at)
    }

    /// The line of a long listing. `label` is the name or the path.
    pub(super) fn long(&self, label: &str, columns: &Columns, accounts: &Accounts) -> String {
        let owner = accounts.owner(self.uid, self.gid);
        let link = match self.link_to.as_str() {
            "" => String::new(),
            to => format!(" -> {to}"),
        };
        // Not a column: scripts count the columns.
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

/// These fields of a struct of the client. The struct may grow, while a document of `--json` stays as it is.
pub(super) fn fields(value: impl Serialize, names: &str) -> Value {
    let mut document = json!(value);
    if let Some(fields) = document.as_object_mut() {
        fields.retain(|name, _| names.split(' ').any(|wanted| wanted == name));
    }
    document
}

/// The name of an enum's variant, as `--json` has it.
pub(super) fn word(variant: impl Serialize) -> String {
    json!(variant).as_str().unwrap_or("-").to_owned()
}

/// Formats a table with aligned columns. The first row is the heading.
pub(super) fn table<const N: usize>(rows: &[[String; N]]) -> Vec<String> {
    let width = |column: usize| {
        rows.iter()
            .map(|row| row[column].chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: [usize; N] = std::array::from_fn(width);
    let line = |row: &[String; N]| {
        let cells = row
            .iter()
            .zip(widths)
            .map(|(cell, width)| format!("{cell:width$}"));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_string()
    };
    rows.iter().map(line).collect()
}
