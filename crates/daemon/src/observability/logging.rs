//! Logging: one line per event, to stderr and to `logging.file`.
//!
//! ```text
//! 2025-01-31T12:00:00.123Z INFO  minfs::actors::raft_node >>> This node became LEADER <<<
//! ```
//!
//! SIGHUP reopens the file, for log rotation: see [`init`].
//!
//! `RUST_LOG` overrides `logging.level`. Both accept env_logger's directives (`info`, `info,minfs::actors=debug`,
//! `info/regex`). Some libraries log too much for an operator. Their level is `warn` or lower, unless a directive
//! names them: `debug,openraft=debug`. `metaserver` and `dataserver` call [`init`] once, after they have read the
//! settings.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use chrono::{SecondsFormat, Utc};
use env_logger::{Builder, Target};
use log::{LevelFilter, Record};
use signal_hook::consts::SIGHUP;
use signal_hook::iterator::Signals;

use super::escape::printable;

/// The log settings.
#[derive(Clone, Debug, PartialEq)]
pub struct Logging {
    /// A level, or directives as in `RUST_LOG`. `RUST_LOG` overrides it.
    pub level: String,
    /// The log file.
    pub file: Option<PathBuf>,
    /// Whether lines also go to stderr, if there is a log file. Without one they always do.
    pub stderr: bool,
}

/// The most verbose log level of each of these libraries, unless `RUST_LOG` or `logging.level` names the library.
const LIBRARY_LEVELS: &[(&str, LevelFilter)] = &[
    // openraft logs several warnings per second for each peer that does not answer. Our Raft node actor already logs
    // who leads and why the node stops.
    ("openraft", LevelFilter::Error),
    // These two modules log errors even during a clean stop. If Raft stops unexpectedly, its core and the node still
    // log the reason.
    ("openraft::raft", LevelFilter::Off),
    ("openraft::core::heartbeat", LevelFilter::Off),
    // At more verbose levels s3s logs whole requests, including customers' SSE-C keys.
    ("s3s", LevelFilter::Error),
    ("h2", LevelFilter::Warn),
    ("hyper", LevelFilter::Warn),
    ("hyper_util", LevelFilter::Warn),
    ("tonic", LevelFilter::Warn),
    ("tower", LevelFilter::Warn),
    // openraft's tracing spans are logged under this target.
    ("tracing", LevelFilter::Warn),
];

/// The environment variable that overrides `logging.level`.
const VARIABLE: &str = "RUST_LOG";

/// Why logging cannot start.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    /// Invalid directives.
    #[error("{key}: {what}")]
    Level {
        /// `logging.level` or `RUST_LOG`.
        key: &'static str,
        /// What is wrong.
        what: String,
    },
    /// The log file or its directory cannot be created or opened.
    #[error("cannot open the log file {}: {source}", path.display())]
    File {
        /// The file, as an absolute path.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// [`init`] was called twice in one process.
    #[error("logging was set up before")]
    Twice,
    /// The system refused a signal handler or a thread.
    #[error("cannot listen for SIGHUP: {0}")]
    Signal(io::Error),
}

/// The minimum time between two lines of one [`LogThrottle`].
const THROTTLE_INTERVAL: Duration = Duration::from_mins(1);

/// Limits a repeated log message to one line per minute.
#[derive(Debug, Default)]
pub struct LogThrottle(Mutex<Option<Instant>>);

impl LogThrottle {
    /// Creates a throttle that allows its first line immediately.
    pub const fn new() -> Self {
        LogThrottle(Mutex::new(None))
    }

    /// Whether the caller may log a line now. If so, the next one is due a minute later.
    pub fn is_due(&self) -> bool {
        let now = Instant::now();
        // A panic cannot leave an invalid value here, so a poisoned lock is usable.
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = last.is_none_or(|last| now.duration_since(last) >= THROTTLE_INTERVAL);
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}

/// Starts logging, for the whole process.
///
/// From here on SIGHUP does not end the process. It makes the process open a new log file under the configured path.
/// Log rotation renames the file and then sends SIGHUP. Lines in between go to the renamed file, so none is lost.
/// Without a log file, SIGHUP has no effect.
///
/// # Errors
/// The level is invalid, the file cannot be opened, or logging was started before.
pub fn init(logging: &Logging) -> Result<(), LoggingError> {
    let variable = std::env::var(VARIABLE).ok();
    let file = logging.file.as_deref().map(LogFile::open).transpose()?;
    let sink: Box<dyn Write + Send> = match file.clone() {
        Some(file) if !logging.stderr => Box::new(file),
        Some(file) => Box::new(Tee {
            stderr: io::stderr(),
            file,
        }),
        None => Box::new(io::stderr()),
    };
    builder(&logging.level, variable.as_deref(), sink)?
        .try_init()
        .map_err(|_| LoggingError::Twice)?;
    reopen_on_hangup(file).map_err(LoggingError::Signal)
}

/// Starts a thread that reopens the log file on SIGHUP. No other thread waits for it.
fn reopen_on_hangup(file: Option<LogFile>) -> io::Result<()> {
    let mut signals = Signals::new([SIGHUP])?;
    let reopen = move || {
        for _ in signals.forever() {
            match file.as_ref().map(LogFile::reopen) {
                Some(Ok(())) => log::info!("SIGHUP: reopened the log file"),
                Some(Err(error)) => {
                    log::error!("SIGHUP: cannot reopen the log file, the old one stays in use: {error}")
                }
                None => log::info!("SIGHUP: there is no log file to reopen"),
            }
        }
    };
    thread::Builder::new().name("log-reopen".into()).spawn(reopen)?;
    Ok(())
}

/// Validates log directives. Also refuses a single word that is neither a level nor a known crate: env_logger takes
/// such a word for a crate's name, so with the typing error `inof` the server would log nothing.
///
/// # Errors
/// Returns a message that says what is wrong. The caller adds the name of the setting.
pub fn check(directives: &str) -> Result<(), String> {
    env_filter::Builder::new()
        .try_parse(directives)
        .map_err(|error| error.to_string())?;
    let names = directives
        .split('/')
        .next()
        .unwrap_or_default()
        .split(',')
        .map(str::trim);
    for name in names.filter(|name| !name.is_empty() && !name.contains(['=', ':'])) {
        if name.parse::<LevelFilter>().is_err()
            && name != "minfs"
            && !name.starts_with("minfs_")
            && !LIBRARY_LEVELS.iter().any(|(library, _)| *library == name)
        {
            return Err(format!(
                "`{name}` is not a level (off, error, warn, info, debug, trace)"
            ));
        }
    }
    Ok(())
}

/// Configures the logger. An empty `variable` counts as unset.
fn builder(
    level: &str,
    variable: Option<&str>,
    sink: Box<dyn Write + Send>,
) -> Result<Builder, LoggingError> {
    let (key, directives) = match variable {
        Some(directives) if !directives.trim().is_empty() => (VARIABLE, directives),
        _ => ("logging.level", level),
    };
    check(directives).map_err(|what| LoggingError::Level { key, what })?;
    let mut builder = Builder::new();
    let named = |name: &str| directives.contains(name.split("::").next().unwrap_or(name));
    for (name, level) in LIBRARY_LEVELS.iter().filter(|(name, _)| !named(name)) {
        builder.filter_module(name, default_level(directives).min(*level));
    }
    builder
        .parse_filters(directives)
        .format(line)
        .target(Target::Pipe(sink));
    Ok(builder)
}

/// The level of crates that no directive names: the last level without a crate name, as in env_logger.
fn default_level(directives: &str) -> LevelFilter {
    let names = directives.split('/').next().unwrap_or_default();
    names
        .split(',')
        .rev()
        .find_map(|name| name.trim().parse().ok())
        .unwrap_or(LevelFilter::Off)
}

/// Writes a record as one line, also if the message has line breaks, so that `grep` finds it. A message
/// can quote the text of a user, so its other control characters are escaped, too.
fn line(out: &mut env_logger::fmt::Formatter, record: &Record<'_>) -> io::Result<()> {
    let time = Utc::now().to_rfc3339_opts(SecondsFormat::Millis, true);
    let message = record.args().to_string();
    let message = printable(&message);
    writeln!(out, "{time} {:<5} {} {message}", record.level(), record.target())
}

/// The log file. It can be reopened while other threads write to it.
#[derive(Clone)]
pub(crate) struct LogFile {
    path: PathBuf,
    file: Arc<ArcSwap<File>>,
}

impl LogFile {
    pub(crate) fn open(path: &Path) -> Result<LogFile, LoggingError> {
        Ok(LogFile {
            path: path.to_owned(),
            file: Arc::new(ArcSwap::from_pointee(open(path)?)),
        })
    }

    pub(crate) fn reopen(&self) -> Result<(), LoggingError> {
        self.file.store(Arc::new(open(&self.path)?));
        Ok(())
    }
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        (&**self.file.load()).write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        (&**self.file.load()).flush()
    }
}

/// Opens a file for appending. Creates the file and its directory if they are missing. Only its owner can read it.
fn open(path: &Path) -> Result<File, LoggingError> {
    crate::disk::private::close_file(path);
    let directory = path
        .parent()
        .filter(|directory| !directory.as_os_str().is_empty());
    directory
        .map_or(Ok(()), std::fs::create_dir_all)
        .and_then(|()| {
            OpenOptions::new()
                .create(true)
                .append(true)
                .mode(0o600)
                .open(path)
        })
        .map_err(|source| LoggingError::File {
            path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()),
            source,
        })
}

/// Writes each line to stderr and to the file. Ignores errors of stderr: its terminal may be closed.
struct Tee<E, F> {
    stderr: E,
    file: F,
}

impl<E: Write, F: Write> Write for Tee<E, F> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let _ignored = self.stderr.write_all(line);
        self.file.write_all(line)?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let _ignored = self.stderr.flush();
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;
    use log::{Level, Log};

    use super::*;

    struct Broken;

    impl Write for Broken {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::BrokenPipe.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Err(io::ErrorKind::BrokenPipe.into())
        }
    }

    /// The log output of some events, for a level and a value of `RUST_LOG`.
    fn logged(level: &str, variable: Option<&str>, events: &[(Level, &str, &str)]) -> String {
        let (lines, sink) = io::pipe().unwrap();
        let logger = builder(level, variable, Box::new(sink)).unwrap().build();
        for (level, target, message) in events {
            let args = format_args!("{message}");
            logger.log(&Record::builder().level(*level).target(target).args(args).build());
        }
        drop(logger);
        io::read_to_string(lines).unwrap()
    }

    const EVENTS: &[(Level, &str, &str)] = &[
        (Level::Info, "minfs::actors::raft_node", "ours at info"),
        (Level::Debug, "minfs::actors::raft_node", "ours at debug"),
        (Level::Info, "openraft::core", "theirs at info"),
        (Level::Debug, "openraft::core", "theirs at debug"),
        (Level::Warn, "h2::client", "theirs at warn"),
        (Level::Info, "etcd_client", "another's at info"),
    ];

    fn messages(level: &str, variable: Option<&str>) -> Vec<String> {
        let lines = logged(level, variable, EVENTS);
        lines
            .lines()
            .map(|line| line.splitn(4, ' ').last().unwrap().trim_start().to_owned())
            .collect()
    }

    #[test]
    fn an_event_is_one_line_with_time_level_and_target() {
        let event = (
            Level::Info,
            "minfs::node",
            ">>> This node became LEADER <<<\nand a second\r\x1b\u{202e} line",
        );
        let text = logged("info", None, &[event]);
        let (time, rest) = text.split_once(' ').unwrap();
        assert_eq!(
            rest,
            "INFO  minfs::node >>> This node became LEADER <<<\\nand a second\\r\\u{1b}\\u{202e} line\n"
        );
        assert_eq!(time.len(), "2025-01-31T12:00:00.123Z".len());
        assert!(time.ends_with('Z'));
        DateTime::parse_from_rfc3339(time).unwrap();
    }

    #[test]
    fn libraries_have_a_lower_level_unless_named() {
        let ends = |text: &[String], with: &str| text.iter().any(|line| line.ends_with(with));
        let info = messages("info", None);
        assert!(
            ends(&info, "ours at info") && ends(&info, "theirs at warn") && ends(&info, "another's at info")
        );
        assert!(!ends(&info, "ours at debug") && !ends(&info, "theirs at info"));
        let debug = messages("debug", None);
        assert!(ends(&debug, "ours at debug") && !ends(&debug, "theirs at info"));
        assert!(ends(&messages("info,openraft=debug", None), "theirs at debug"));
        for quiet in ["off", "error", "nothing::here"] {
            assert_eq!(messages(quiet, None), Vec::<String>::new(), "{quiet}");
        }
        assert_eq!(messages("info/ours", None).len(), 1);
    }

    #[test]
    fn rust_log_overrides_the_level_unless_it_is_empty() {
        let logs_debug = |level, variable| logged(level, Some(variable), EVENTS).contains("ours at debug");
        assert!(logs_debug("off", "debug"));
        assert!(!logs_debug("debug", "info"));
        assert!(logs_debug("debug", " "));
    }

    #[test]
    fn invalid_directives_are_refused_with_their_key() {
        for bad in [
            "inof",
            "info,minfs=loud",
            "info/a/b",
            "info/[",
            "minfs=info=debug",
        ] {
            let sink = || Box::new(io::sink());
            let error = builder(bad, None, sink()).err().unwrap().to_string();
            assert!(error.starts_with("logging.level: "), "{error}");
            let error = builder("info", Some(bad), sink()).err().unwrap().to_string();
            assert!(error.starts_with("RUST_LOG: "), "{error}");
        }
        for good in [
            "info",
            "INFO",
            "off",
            "warn,minfs=debug",
            "minfs",
            "minfs_dataserver",
            "tokio=trace",
            "a::b",
            "info/leader",
        ] {
            check(good).unwrap();
        }
    }

    #[test]
    fn the_file_and_its_directory_are_created_and_lines_are_appended() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b/meta.log");
        for line in ["one\n", "two\n"] {
            let mut tee = Tee {
                stderr: Vec::<u8>::new(),
                file: open(&path).unwrap(),
            };
            tee.write_all(line.as_bytes()).unwrap();
            assert_eq!(tee.stderr, line.as_bytes());
        }
        assert_eq!(std::fs::read_to_string(path).unwrap(), "one\ntwo\n");
    }

    #[test]
    fn lines_reach_the_file_when_stderr_fails() {
        let mut tee = Tee {
            stderr: Broken,
            file: Vec::<u8>::new(),
        };
        tee.write_all(b"one\n").unwrap();
        tee.flush().unwrap();
        assert_eq!(tee.file, b"one\n");
    }

    #[test]
    fn lines_reach_stderr_when_the_disk_is_full() {
        let full = OpenOptions::new().write(true).open("/dev/full").unwrap();
        let (lines, stderr) = io::pipe().unwrap();
        let sink = Tee { stderr, file: full };
        let logger = builder("info", None, Box::new(sink)).unwrap().build();
        for message in ["one", "two"] {
            let args = format_args!("{message}");
            logger.log(&Record::builder().level(Level::Info).args(args).build());
        }
        drop(logger);
        assert_eq!(io::read_to_string(lines).unwrap().lines().count(), 2);
    }

    #[test]
    fn the_error_names_a_file_that_cannot_be_opened() {
        let dir = tempfile::tempdir().unwrap();
        let blocked = dir.path().join("file");
        std::fs::write(&blocked, "").unwrap();
        let path = blocked.join("meta.log");
        let error = init(&Logging {
            level: "info".into(),
            file: Some(path.clone()),
            stderr: true,
        })
        .unwrap_err();
        assert!(
            error
                .to_string()
                .starts_with(&format!("cannot open the log file {}", path.display())),
            "{error}"
        );
        let directory = init(&Logging {
            level: "info".into(),
            file: Some(dir.path().into()),
            stderr: true,
        })
        .unwrap_err();
        std::assert_matches!(directory, LoggingError::File { .. });
    }
}
