//! The progress bar of a transfer, on stderr, and the measured transfer rate.

use std::fmt::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use indicatif::{HumanDuration, ProgressBar, ProgressState, ProgressStyle};

use super::output::{Output, Raw};

/// The progress bar shows no remaining time until this many bytes have been transferred. This is the default size of a
/// block, and the bar moves once per block.
const MIN_BYTES_FOR_ESTIMATE: u64 = 4 << 20;

/// A bar that counts bytes. It is hidden with `--json` and `--quiet`, and when stderr is not a terminal.
pub(crate) struct Progress {
    bar: ProgressBar,
    details: Option<Raw>,
    started: Instant,
}

impl Progress {
    pub(crate) fn new(out: &Output) -> Self {
        let bar = if out.json() || out.style().quiet {
            ProgressBar::hidden()
        } else {
            ProgressBar::new(0)
        };
        Self {
            details: out.details(),
            ..Self::with_bar(bar)
        }
    }

    pub(crate) fn with_bar(bar: ProgressBar) -> Self {
        let template = "{bar:30} {bytes}/{total_bytes}, {bytes_per_sec}{time_left} {msg}";
        let bar = match ProgressStyle::with_template(template) {
            Ok(style) => bar.with_style(style.with_key("time_left", write_time_left)),
            Err(_) => bar,
        };
        Self {
            bar,
            details: None,
            started: Instant::now(),
        }
    }

    /// Adds `bytes` to the total.
    pub(crate) fn expect(&self, bytes: u64) {
        self.bar.inc_length(bytes);
    }

    /// Adds the sizes of all files below a local directory to the total. A separate thread reads the directories,
    /// while the first files are already being copied.
    pub(crate) fn expect_tree(&self, root: PathBuf) {
        if self.bar.is_hidden() {
            return;
        }
        let bar = self.bar.clone();
        tokio::task::spawn_blocking(move || {
            let mut directories = vec![root];
            while let Some(directory) = directories.pop() {
                // Ignore unreadable directories here; the copy itself reports them.
                for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
                    match entry.metadata() {
                        _ if bar.is_finished() => return,
                        Ok(metadata) if metadata.is_dir() => directories.push(entry.path()),
                        Ok(metadata) if metadata.is_file() => bar.inc_length(metadata.len()),
                        Ok(_) | Err(_) => (),
                    }
                }
            }
        });
    }

    /// Prints a line above the bar, with `--verbose`.
    pub(crate) fn detail(&self, line: impl FnOnce() -> String) {
        if let Some(details) = &self.details {
            self.bar.suspend(|| details.say(&line()));
        }
    }

    /// Shows the name of the current file.
    pub(crate) fn name(&self, name: &str) {
        self.bar.set_message(name.to_string());
    }

    /// Adds `bytes` to the transferred bytes. The number is negative when a file starts again from the beginning.
    pub(crate) fn moved(&self, bytes: i64) {
        match u64::try_from(bytes) {
            Ok(bytes) => self.bar.inc(bytes),
            Err(_) => self.bar.dec(bytes.unsigned_abs()),
        }
    }

    /// Adds `bytes` to both the transferred bytes and the total, because the length of a pipe is not known in advance.
    pub(crate) fn moved_from_pipe(&self, bytes: i64) {
        self.moved(bytes);
        self.bar.set_length(self.bar.position());
    }

    /// Removes the bar. Returns the rate at which `bytes` bytes were transferred.
    pub(crate) fn finish(&self, bytes: u64) -> Rate {
        self.bar.finish_and_clear();
        let seconds = self.started.elapsed().as_secs_f64();
        Rate {
            seconds,
            bytes_per_second: bytes as f64 / seconds.max(1e-9),
        }
    }
}

impl minfs_backup::Progress for Progress {
    fn expect(&self, bytes: u64) {
        self.bar.inc_length(bytes);
    }

    fn moved(&self, bytes: u64) {
        self.bar.inc(bytes);
    }
}

fn write_time_left(state: &ProgressState, out: &mut dyn Write) {
    let total = state.len().unwrap_or(0);
    if let Some(left) = time_left(state.elapsed(), state.pos(), total) {
        // The bar writes into a string, which cannot fail.
        let _ = write!(out, ", {:#} left", HumanDuration(left));
    }
}

/// Estimates the remaining time from the average rate so far. Returns `None` until one block has been transferred. The
/// estimate of `indicatif` is not used: it weights the last seconds most, so it grows to years in the pause between two
/// blocks.
fn time_left(elapsed: Duration, done: u64, total: u64) -> Option<Duration> {
    (done >= MIN_BYTES_FOR_ESTIMATE).then(|| elapsed.mul_f64(total.saturating_sub(done) as f64 / done as f64))
}

/// The duration and the rate of a transfer.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Rate {
    pub(crate) seconds: f64,
    pub(crate) bytes_per_second: f64,
}

impl std::fmt::Display for Rate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mib = self.bytes_per_second / f64::from(1 << 20);
        write!(f, "in {:.2} s, {mib:.1} MiB/s", self.seconds)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::io;
    use std::sync::{Arc, Mutex};

    use indicatif::{ProgressDrawTarget, TermLike};

    use super::*;

    /// A terminal that keeps what is written to it.
    #[derive(Debug, Clone, Default)]
    pub(crate) struct Terminal(Arc<Mutex<String>>);

    impl Terminal {
        /// A visible progress bar on this terminal.
        pub(crate) fn bar(&self) -> ProgressBar {
            ProgressBar::with_draw_target(Some(0), ProgressDrawTarget::term_like(Box::new(self.clone())))
        }
    }

    impl TermLike for Terminal {
        fn width(&self) -> u16 {
            120
        }
        fn move_cursor_up(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn move_cursor_down(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn move_cursor_right(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn move_cursor_left(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn write_line(&self, text: &str) -> io::Result<()> {
            self.write_str(text)
        }
        fn write_str(&self, text: &str) -> io::Result<()> {
            self.0.lock().unwrap().push_str(text);
            Ok(())
        }
        fn clear_line(&self) -> io::Result<()> {
            Ok(())
        }
        fn flush(&self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn the_remaining_time_is_shown_from_the_first_block_on() {
        let terminal = Terminal::default();
        let progress = Progress::with_bar(terminal.bar());
        let drawn = || {
            terminal.0.lock().unwrap().clear();
            progress.bar.force_draw();
            terminal.0.lock().unwrap().clone()
        };
        progress.expect(40 << 20);
        let before = drawn();
        assert!(before.contains("0 B/40.00 MiB"), "{before}");
        assert!(!before.contains("left"), "{before}");
        progress.moved(4 << 20);
        let after = drawn();
        assert!(after.contains("s left"), "{after}");
    }

    #[test]
    fn the_remaining_time_follows_from_the_average_rate() {
        let minute = Duration::from_mins(1);
        assert_eq!(time_left(minute, 0, 40 << 20), None);
        assert_eq!(time_left(minute, 4 << 20, 40 << 20), Some(9 * minute));
        assert_eq!(time_left(minute, 40 << 20, 40 << 20), Some(Duration::ZERO));
    }
}
