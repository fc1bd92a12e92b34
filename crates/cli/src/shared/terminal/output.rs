//! Output on stdout, and the formats that commands share: types, times, tables.
//!
//! A closed pipe (`minfs ls -R / | head`) is not an error: later output is dropped, and long walks check
//! [`Output::closed`] and stop.

use std::io::{self, BufWriter, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use chrono::{DateTime, Local, SecondsFormat};
use clap::{ArgAction, Args};
use minfs_client::proto::v1::Special;
use minfs_client::{Kind, Moment, Node, Quota};
use minfs_daemon::observability::escape;
use serde::Serialize;
use serde_json::{Value, json};

/// The output of a command.
pub struct Output {
    style: Style,
    sink: Arc<Mutex<Sink>>,
}

/// The global options that control the output.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct Style {
    /// Print one JSON document instead of text
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Print only results and errors: no progress, no summary
    #[arg(short, long, global = true, overrides_with_all = ["quiet", "verbose"])]
    pub(crate) quiet: bool,
    /// Name each path that is copied, changed or deleted
    #[arg(short, long, global = true, overrides_with_all = ["quiet", "verbose"])]
    pub(crate) verbose: bool,
    #[arg(skip)]
    pub(crate) is_terminal: bool,
}

impl Style {
    /// Formats a time for output: in the local zone for text on a terminal, and in UTC otherwise. The result contains
    /// no spaces, and is valid input for `--at`.
    pub(crate) fn time(self, unix_ms: i64) -> String {
        match DateTime::from_timestamp_millis(unix_ms).filter(|_| self.is_terminal && !self.json) {
            Some(time) => time
                .with_timezone(&Local)
                .to_rfc3339_opts(SecondsFormat::Millis, true),
            None => time(unix_ms),
        }
    }

    /// Formats a moment so that `--at` reads exactly that moment, also between two changes of one millisecond.
    pub(crate) fn moment(self, moment: Moment) -> String {
        let mut text = self.time(moment.unix_ms());
        if let Some(dot) = text.rfind('.').filter(|_| moment.nanoseconds() > 0) {
            text.insert_str(dot + ".000".len(), &format!("{:06}", moment.nanoseconds()));
        }
        text
    }
}

struct Sink {
    writer: BufWriter<Box<dyn Write + Send>>,
    closed: bool,
    failure: Option<io::Error>,
}

impl Output {
    /// Creates an `Output` that buffers its text and writes it to `sink`.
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

    pub(crate) fn style(&self) -> Style {
        self.style
    }

    pub(crate) fn set_style(&mut self, style: Style) {
        self.style = style;
    }

    /// Prints a result: the document with `--json`, otherwise the line.
    pub(crate) fn result(&mut self, document: &Value, line: impl AsRef<str>) {
        if self.json() {
            self.document(document);
        } else {
            self.line(line);
        }
    }

    /// Reports a completed action: prints `document` with `--json`, and otherwise `line`, unless `--quiet` is set.
    pub(crate) fn done(&mut self, document: &Value, line: impl AsRef<str>) {
        if self.json() || !self.style.quiet {
            self.result(document, line);
        }
    }

    /// Prints `document` with `--json`, and nothing otherwise.
    pub(crate) fn if_json(&mut self, document: &Value) {
        if self.json() {
            self.document(document);
        }
    }

    pub(crate) fn table<const N: usize>(&mut self, rows: &[[String; N]]) {
        table(rows).into_iter().for_each(|line| self.line(line));
    }

    /// Applies the options `--json`, `--quiet` and `--verbose` of a command line on top of the current style.
    pub(crate) fn follow(&mut self, typed: Style) {
        self.style.json |= typed.json;
        if typed.quiet || typed.verbose {
            (self.style.quiet, self.style.verbose) = (typed.quiet, typed.verbose);
        }
    }

    pub(crate) fn json(&self) -> bool {
        self.style.json
    }

    /// Prints a summary line on stdout, unless `--quiet` is set.
    pub(crate) fn summary(&mut self, line: impl AsRef<str>) {
        if !self.style.quiet {
            self.line(line);
        }
    }

    /// Prints an informational note on stderr, unless `--quiet` or `--json` is set.
    pub(crate) fn note(&self, note: impl AsRef<str>) {
        if !self.style.quiet {
            self.remark(note);
        }
    }

    /// Returns the writer for the per-path lines of `--verbose`, or `None` if those lines are not wanted.
    pub(crate) fn details(&self) -> Option<Raw> {
        (self.style.verbose && !self.style.json).then(|| self.raw())
    }

    /// Whether the pipe was closed or a write failed.
    pub(crate) fn closed(&self) -> bool {
        lock(&self.sink).closed
    }

    pub(crate) fn line(&mut self, line: impl AsRef<str>) {
        self.write(|sink| writeln!(sink, "{}", line.as_ref()));
    }

    /// Prints a JSON document on one line.
    pub(crate) fn document(&mut self, document: &impl Serialize) {
        self.write(|sink| {
            escape::write_json(&mut *sink, document)?;
            writeln!(sink)
        });
    }

    /// Prints a part of a line.
    pub(crate) fn text(&mut self, text: &str) {
        self.write(|sink| sink.write_all(text.as_bytes()));
    }

    /// Prints a note on stderr. With `--json` it prints nothing, because the document contains the
    /// information.
    pub(crate) fn remark(&self, remark: impl AsRef<str>) {
        if !self.json() {
            print_error(remark.as_ref());
        }
    }

    /// A writer for raw bytes, usable from any thread.
    pub(crate) fn raw(&self) -> Raw {
        Raw(self.sink.clone())
    }

    /// Writes the buffered output.
    ///
    /// # Errors
    /// Returns the first error of any earlier write. A closed pipe is not an error.
    pub(crate) fn finish(&mut self) -> io::Result<()> {
        self.write(|sink| sink.flush());
        lock(&self.sink).failure.take().map_or(Ok(()), Err)
    }

    fn write(&mut self, write: impl FnOnce(&mut BufWriter<Box<dyn Write + Send>>) -> io::Result<()>) {
        // The sink stores the error, and `finish` returns it later.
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

/// A handle for writing raw bytes to a command's output from any thread. After one write has failed, all later writes
/// fail, and [`Output::finish`] returns the error.
pub(crate) struct Raw(Arc<Mutex<Sink>>);

impl Raw {
    /// Prints a line and flushes it immediately.
    pub(crate) fn say(&self, line: &str) {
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
pub(crate) fn print_error(message: &str) {
    let _ = writeln!(io::stderr(), "minfs: {message}");
}

/// Formats a count with the singular or plural noun, such as `1 file` or `2 files`.
pub(crate) fn counted(number: impl ToString, one: &str, several: &str) -> String {
    let number = number.to_string();
    format!("{number} {}", if number == "1" { one } else { several })
}

pub(crate) fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Directory => "directory",
        Kind::File => "file",
        Kind::Symlink => "symlink",
    }
}

/// The letter of a node's type in `ls -l`, and the name of the type if it is a special file.
pub(crate) fn type_of(node: &Node) -> (char, Option<&'static str>) {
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

/// Returns the number of hard links of a file or symbolic link, if there is more than one.
pub(crate) fn hard_links(node: &Node) -> Option<u64> {
    node.links
        .filter(|links| *links > 1 && node.kind() != Kind::Directory)
}

/// The type and the permissions as `ls -l` shows them: `drwxr-xr-x`.
pub(crate) fn mode_text(letter: char, mode: u32) -> String {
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
pub(crate) fn time(unix_ms: i64) -> String {
    match DateTime::from_timestamp_millis(unix_ms) {
        Some(time) => time.to_rfc3339_opts(SecondsFormat::Millis, true),
        None => unix_ms.to_string(),
    }
}

/// A name or path for the terminal: control characters are escaped. JSON output has its own escapes.
pub(crate) fn printable(name: &str) -> String {
    escape::printable(name).into_owned()
}

/// The path of `name` in `directory`.
pub(crate) fn join(directory: &str, name: &str) -> String {
    format!("{}/{name}", directory.trim_end_matches('/'))
}

/// The parent directory of `path`. The parent of the root is the root.
pub(crate) fn parent_of(path: &str) -> &str {
    match path.trim_end_matches('/').rsplit_once('/') {
        Some(("", _)) | None => "/",
        Some((above, _)) => above,
    }
}

/// Returns the last component of a path. A bare name is returned unchanged, because servers may list entries by path or
/// by name.
pub(crate) fn name_of(path: &str) -> &str {
    let path = path.trim_end_matches('/');
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// Converts `value` to JSON, keeping only the fields in the space-separated list `names`. This keeps the `--json`
/// output stable when a struct of the client gains fields.
pub(crate) fn fields(value: impl Serialize, names: &str) -> Value {
    let mut document = json!(value);
    if let Some(fields) = document.as_object_mut() {
        fields.retain(|name, _| names.split(' ').any(|wanted| wanted == name));
    }
    document
}

/// Returns the name of an enum variant as it appears in `--json` output.
pub(crate) fn word(variant: impl Serialize) -> String {
    json!(variant).as_str().unwrap_or("-").to_owned()
}

/// Formats a table with aligned columns. The first row is the heading.
pub(crate) fn table<const N: usize>(rows: &[[String; N]]) -> Vec<String> {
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

pub(crate) fn quota_document(quota: Quota) -> Value {
    json!({"bytes": quota.bytes, "files": quota.files})
}

/// How sizes are printed.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct Units {
    /// Print sizes as 3.4K, 120M, 2.0T (powers of 1,024)
    #[arg(short = 'h', long = "human-readable")]
    pub(crate) human: bool,
    /// Print help
    // Only `--help` prints help here, because `-h` means human-readable, as in coreutils.
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
}

impl Units {
    pub(crate) fn show(self, bytes: u64) -> String {
        if self.human {
            human(bytes)
        } else {
            bytes.to_string()
        }
    }
}

/// Formats a size for a sentence, in which a number without a unit could count anything: `63 bytes` or `3.4K`.
pub(crate) fn amount(bytes: u64) -> String {
    if bytes < 1024 {
        counted(bytes, "byte", "bytes")
    } else {
        human(bytes)
    }
}

/// Formats a size with a binary unit, such as `3.4K` or `120M`. It rounds up, as coreutils does.
pub(crate) fn human(bytes: u64) -> String {
    let mut unit: u64 = 1;
    for letter in ["", "K", "M", "G", "T", "P"] {
        if letter.is_empty() && bytes < 1024 {
            return bytes.to_string();
        }
        let tenths = (u128::from(bytes) * 10).div_ceil(u128::from(unit));
        if !letter.is_empty() && tenths < 100 {
            return format!("{}.{}{letter}", tenths / 10, tenths % 10);
        }
        let whole = bytes.div_ceil(unit);
        if !letter.is_empty() && whole < 1024 {
            return format!("{whole}{letter}");
        }
        unit = unit.saturating_mul(1024);
    }
    format!("{}E", bytes.div_ceil(1 << 60))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_in_a_sentence_has_a_unit() {
        assert_eq!([1, 63, 1024].map(amount), ["1 byte", "63 bytes", "1.0K"]);
    }

    #[test]
    fn sizes_are_shown_as_in_coreutils() {
        for (bytes, shown) in [
            (0, "0"),
            (1023, "1023"),
            (1024, "1.0K"),
            (1025, "1.1K"),
            (10 << 10, "10K"),
            ((10 << 10) + 1, "11K"),
            ((1 << 20) - 1, "1.0M"),
            (5 << 40, "5.0T"),
            (u64::MAX, "16E"),
        ] {
            assert_eq!(human(bytes), shown, "{bytes}");
        }
    }
}
