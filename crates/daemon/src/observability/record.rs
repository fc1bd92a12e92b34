//! Writes the audit log: a separate file that says who did what, with one JSON document per line.
//!
//! A dedicated thread writes the file, so no request waits for the disk. The thread's queue is bounded. If the disk
//! cannot keep up, lines are dropped, and the audit log says how many. A full file is renamed to `FILE.1`, the previous
//! `FILE.1` to `FILE.2`, and so on. SIGHUP reopens the file, as it does for the ordinary log.

use std::fmt::Display;
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, SystemTime};
use std::{fs, thread};

use serde::Serialize;
use signal_hook::consts::SIGHUP;

use crate::observability::escape::write_json;
use crate::observability::logging::{LogFile, LogThrottle, LoggingError};

/// The default limit on the total size of all audit log files, in bytes.
pub const KEEP: u64 = 1 << 30;

/// The number of audit log files that are kept, including the current file.
const FILES: u64 = 10;

/// The maximum number of lines that wait to be written. A full queue usually takes a few MiB.
const QUEUE: usize = 16_384;

/// The length in bytes at which text fields are truncated, because clients control their content. The longest valid
/// path still fits.
const MAX_TEXT_BYTES: usize = 4096;

/// How long the thread sleeps after each write. Lines that arrive meanwhile do not wake the thread, and are written
/// together afterwards.
const PAUSE: Duration = Duration::from_millis(5);

/// How long [`Recorder::flush`] waits for the disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The sender of a request, as the audit log shows it.
#[derive(Clone, Debug)]
pub struct Author {
    /// The name of the user or server, or an empty string if it is unknown.
    pub name: String,
    /// Whether the name is authenticated, and not merely claimed.
    pub proven: bool,
    /// Where the request comes from.
    pub address: Option<IpAddr>,
}

impl Author {
    /// Creates an author from the name in a client's certificate. `owner` is `None` if the client presented no
    /// certificate.
    pub fn of(owner: Option<&str>, address: Option<IpAddr>) -> Author {
        Author {
            name: owner.unwrap_or_default().to_owned(),
            proven: owner.is_some(),
            address: address.map(|address| address.to_canonical()),
        }
    }
}

/// An audit event: the operation that a caller requested, and its target.
#[derive(Clone, Debug)]
pub struct AuditEvent {
    /// The name of the operation or call.
    pub operation: String,
    /// The path, block, server or user that the operation acts on.
    pub path: String,
    /// The destination of a rename or copy, or a description of the change to a user account.
    pub to: Option<String>,
}

#[derive(Serialize)]
struct Line<'a> {
    /// RFC 3339, UTC.
    time: String,
    user: &'a str,
    proven: bool,
    address: Option<IpAddr>,
    operation: &'a str,
    path: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<&'a str>,
    outcome: &'a str,
}

enum Message {
    Line(Vec<u8>),
    /// A flush request. The writer drops the sender when all earlier lines are written, which wakes the waiting caller.
    Flush(SyncSender<()>),
}

/// A handle for writing to the audit log. All clones write to the same log. The default value writes nothing.
#[derive(Clone, Debug, Default)]
pub struct Recorder {
    queue: Option<SyncSender<Message>>,
    dropped: Arc<AtomicU64>,
}

impl Recorder {
    /// Opens the audit log at `path` and starts the thread that writes it. If `path` is `None`, nothing is recorded.
    /// `keep` limits the total size of all files in bytes; 0 means a single file of unlimited size.
    ///
    /// # Errors
    /// The file cannot be opened, or the system refuses a signal handler or a thread.
    pub fn open(path: Option<&Path>, keep: u64) -> Result<Recorder, LoggingError> {
        let Some(path) = path else {
            return Ok(Recorder::default());
        };
        let writer = Writer::open(path, keep)?;
        signal_hook::flag::register(SIGHUP, writer.reopen.clone()).map_err(LoggingError::Signal)?;
        Recorder::start(writer)
    }

    /// Creates a recorder that appends to an audit log which another recorder creates and rotates. This recorder keeps
    /// no file open, so the disk can be unmounted.
    ///
    /// # Errors
    /// The system refuses a thread.
    pub fn beside(path: Option<&Path>) -> Result<Recorder, LoggingError> {
        path.map_or(Ok(Recorder::default()), |path| {
            Recorder::start(Writer::new(path, None, 0))
        })
    }

    fn start(writer: Writer) -> Result<Recorder, LoggingError> {
        let (queue, messages) = sync_channel(QUEUE);
        let dropped = writer.dropped.clone();
        thread::Builder::new()
            .name("record".into())
            .spawn(move || writer.run(&messages))
            .map_err(LoggingError::Signal)?;
        Ok(Recorder {
            queue: Some(queue),
            dropped,
        })
    }

    /// Returns whether the audit log is enabled.
    pub fn is_on(&self) -> bool {
        self.queue.is_some()
    }

    /// Queues one line for the audit log, without ever blocking. `outcome` is `done`, or the reason why the operation
    /// failed.
    pub fn write(&self, author: &Author, event: &AuditEvent, outcome: &str) {
        let Some(queue) = &self.queue else { return };
        let line = Line {
            time: humantime::format_rfc3339_millis(SystemTime::now()).to_string(),
            user: cut(&author.name),
            proven: author.proven,
            address: author.address,
            operation: cut(&event.operation),
            path: cut(&event.path),
            to: event.to.as_deref().map(cut),
            outcome: cut(outcome),
        };
        let mut json = Vec::new();
        if write_json(&mut json, &line).is_err() || queue.try_send(Message::Line(json)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records in the audit log that a request was rejected because of an invalid certificate, token, ticket or
    /// signature.
    pub fn turned_away(&self, author: &Author, operation: &str, path: &str, why: impl Display) {
        let event = AuditEvent {
            operation: operation.to_owned(),
            path: path.to_owned(),
            to: None,
        };
        self.write(author, &event, &format!("turned away: {why}"));
    }

    /// Returns a callback that records a refused connection in the audit log. The callback takes the client's address
    /// and the reason.
    pub fn of_connections(&self) -> impl Fn(IpAddr, &str) + Send + Sync + use<> {
        let recorder = self.clone();
        move |address, why| recorder.turned_away(&Author::of(None, Some(address)), "connect", "", why)
    }

    /// Blocks until all queued lines are written, for two seconds at most. A server calls this before it exits.
    pub fn flush(&self) {
        let (flush, written) = sync_channel(0);
        if let Some(queue) = &self.queue
            && queue.try_send(Message::Flush(flush)).is_ok()
        {
            let _ = written.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}

/// The state of the thread that writes the audit log.
struct Writer {
    path: PathBuf,
    /// The open log file, or `None` if the file is opened separately for each write.
    file: Option<LogFile>,
    keep: u64,
    reopen: Arc<AtomicBool>,
    dropped: Arc<AtomicU64>,
    failures: LogThrottle,
}

impl Writer {
    fn open(path: &Path, keep: u64) -> Result<Writer, LoggingError> {
        for number in 1..FILES {
            crate::disk::private::close_file(&path.with_added_extension(number.to_string()));
        }
        Ok(Writer::new(path, Some(LogFile::open(path)?), keep))
    }

    fn new(path: &Path, file: Option<LogFile>, keep: u64) -> Writer {
        Writer {
            path: path.to_owned(),
            file,
            keep,
            reopen: Arc::default(),
            dropped: Arc::default(),
            failures: LogThrottle::default(),
        }
    }

    fn run(mut self, messages: &Receiver<Message>) {
        while let Ok(first) = messages.recv() {
            let mut text = Vec::new();
            let mut lines = 0;
            let mut flushes = Vec::new();
            for message in std::iter::once(first).chain(messages.try_iter().take(QUEUE)) {
                match message {
                    Message::Line(line) => {
                        text.extend(line);
                        text.push(b'\n');
                        lines += 1;
                    }
                    Message::Flush(flush) => flushes.push(flush),
                }
            }
            self.write(text, lines);
            drop(flushes);
            thread::sleep(PAUSE);
        }
    }

    fn write(&mut self, mut text: Vec<u8>, lines: u64) {
        if let Err(error) = self.rotate() {
            self.report(format_args!(
                "cannot begin a new file, the old one stays in use: {error}"
            ));
        }
        let missing = self.dropped.swap(0, Ordering::Relaxed);
        if missing > 0 {
            self.report(format_args!(
                "lacks {missing} lines: its disk is too slow or full"
            ));
            text.extend(format!("{{\"missing_lines\":{missing}}}\n").bytes());
        }
        let written = match &mut self.file {
            Some(file) => file.write_all(&text),
            None => fs::File::options()
                .append(true)
                .open(&self.path)
                .and_then(|mut file| file.write_all(&text)),
        };
        if let Err(error) = written {
            self.dropped.fetch_add(missing + lines, Ordering::Relaxed);
            self.report(format_args!("cannot be written: {error}"));
        }
    }

    /// Rotates the audit log files if the current file is full. Reopens the file after a rotation or a SIGHUP.
    fn rotate(&self) -> io::Result<()> {
        let is_full = |file: fs::Metadata| file.is_file() && file.len() >= self.keep / FILES;
        if self.keep > 0 && fs::symlink_metadata(&self.path).is_ok_and(is_full) {
            let numbered = |number: u64| match number {
                0 => self.path.clone(),
                _ => self.path.with_added_extension(number.to_string()),
            };
            for number in (0..FILES - 1).rev().filter(|number| numbered(*number).exists()) {
                fs::rename(numbered(number), numbered(number + 1))?;
            }
            self.reopen.store(true, Ordering::Relaxed);
        }
        if self.reopen.swap(false, Ordering::Relaxed)
            && let Some(Err(error)) = self.file.as_ref().map(LogFile::reopen)
        {
            self.reopen.store(true, Ordering::Relaxed);
            return Err(io::Error::other(error));
        }
        Ok(())
    }

    fn report(&self, what: impl Display) {
        if self.failures.is_due() {
            log::error!("the record {} {what}", self.path.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn refuse(recorder: &Recorder, path: &str) {
        recorder.turned_away(&Author::of(Some("anna"), None), "Stat", path, "no");
    }

    /// One field of each line.
    fn fields(path: &Path, name: &str) -> Vec<Value> {
        let text = fs::read_to_string(path).unwrap();
        let field = |line| serde_json::from_str::<Value>(line).unwrap()[name].take();
        text.lines().map(field).collect()
    }

    #[test]
    fn lines_are_appended_and_a_renamed_file_is_replaced_after_sighup() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/record.log");
        let old = dir.path().join("old");
        let [_, recorder] = ["/1", "/2"].map(|asked| {
            let recorder = Recorder::open(Some(&path), 0).unwrap();
            refuse(&recorder, asked);
            recorder.flush();
            recorder
        });
        fs::rename(&path, &old).unwrap();
        signal_hook::low_level::raise(SIGHUP).unwrap();
        refuse(&recorder, &"\n€".repeat(5000));
        recorder.flush();
        assert_eq!(fields(&old, "path"), ["/1", "/2"]);
        assert_eq!(fields(&path, "path"), ["\n€".repeat(1024)]);
    }

    #[test]
    fn full_files_are_rotated_and_the_oldest_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::open(&dir.path().join("record.log"), 4 * FILES).unwrap();
        for letter in b'a'..=b'y' {
            writer.write(vec![letter, b'\n'], 1);
        }
        for (name, text) in [
            ("record.log", "y\n"),
            ("record.log.1", "w\nx\n"),
            ("record.log.9", "g\nh\n"),
        ] {
            assert_eq!(fs::read_to_string(dir.path().join(name)).unwrap(), text);
        }
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 10);
    }

    #[test]
    fn missing_lines_are_counted_and_said() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("record.log");
        let writer = Writer::open(&path, 0).unwrap();
        let (queue, messages) = sync_channel(1);
        let recorder = Recorder {
            queue: Some(queue),
            dropped: writer.dropped.clone(),
        };
        (0..4).for_each(|_| refuse(&recorder, "/"));
        drop(recorder);
        writer.run(&messages);
        assert_eq!(fields(&path, "missing_lines"), [Value::Null, 3.into()]);
    }
}
