//! Completion with the tab key: commands, options, local paths and cluster paths.
//!
//! [`completions`] has no side effects except through the two listing functions. A listing that fails gives
//! no completions; only commands report errors.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use clap::CommandFactory;
use minfs_client::{Client, Kind};
use minfs_daemon::shell::quoted;
use rustyline::completion::{Completer, Pair};
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};
use tokio::runtime::Handle;

use super::BUILT_IN;
use super::paths::resolve;
use crate::arguments::Arguments;
use crate::shared::arguments::paths::REMOTE;

/// How long the listing of a cluster directory is cached for completion.
const CACHE_TIME: Duration = Duration::from_secs(1);
const LIST_TIMEOUT: Duration = Duration::from_millis(1500);

/// The name of an entry, and whether it is a directory.
pub(super) type CompletionEntry = (String, bool);

/// The kind of path that a command expects as an argument, which decides how the argument is completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ArgumentKind {
    Local,
    Remote,
    /// A cluster path if it begins with [`REMOTE`], else a local path.
    Either,
    Neither,
}

/// Returns the kind of path that `command` expects as its positional argument `number`, counted from 0.
fn argument_kind(command: &str, number: usize) -> ArgumentKind {
    match (command, number) {
        ("put" | "append", 0) | ("get", 1) => ArgumentKind::Local,
        ("put" | "append", 1) | ("get", 0) => ArgumentKind::Remote,
        (
            "stat" | "migrate" | "replicas" | "fsck" | "cd" | "log" | "restore" | "quota" | "find" | "share"
            | "public" | "retention" | "truncate" | "watch",
            0,
        ) => ArgumentKind::Remote,
        ("mkdir" | "touch" | "rm" | "cat" | "ls" | "mv" | "ln" | "du" | "join", _) => ArgumentKind::Remote,
        ("chmod" | "chown", 1..) => ArgumentKind::Remote,
        ("cp" | "sync", _) => ArgumentKind::Either,
        _ => ArgumentKind::Neither,
    }
}

/// Returns the words of `line` before the one that is being typed, and the position where that word begins.
fn finished_words(line: &str) -> (Vec<String>, usize) {
    // A blank separates words unless it is quoted or escaped, in which case the text before it cannot be split.
    line.rmatch_indices([' ', '\t'])
        .find_map(|(blank, _)| Some((shlex::split(&line[..blank])?, blank + 1)))
        .unwrap_or_default()
}

/// The completions for the last word of `line`, and the position where that word begins.
pub(super) fn completions(
    line: &str,
    at: &str,
    remote: impl Fn(&str) -> Vec<CompletionEntry>,
    local: impl Fn(&str) -> Vec<CompletionEntry>,
) -> (usize, Vec<Pair>) {
    let (words, start) = finished_words(line);
    // The last word may lack its closing quote.
    let closed = ["", "'", "\""]
        .iter()
        .find_map(|quote| shlex::split(&format!("{}{quote}", &line[start..])));
    let Some(begun) = closed.map(|words| words.concat()) else {
        return (start, Vec::new());
    };
    let commands = Arguments::command();
    let Some(command) = words.first() else {
        let listed = commands
            .get_subcommands()
            .filter(|command| !command.is_hide_set());
        let known = listed.map(|command| command.get_name());
        let names = known.chain(BUILT_IN).filter(|name| name.starts_with(&begun));
        let mut completions: Vec<Pair> = names.map(|name| pair(name, format!("{name} "))).collect();
        completions.sort_by(|a, b| a.display.cmp(&b.display));
        return (start, completions);
    };
    if begun.starts_with('-') {
        let known = commands.find_subcommand(command);
        let options = known.into_iter().flat_map(|command| command.get_arguments());
        let options = options.filter(|option| !option.is_hide_set());
        let names = options.filter_map(|option| Some(format!("--{}", option.get_long()?)));
        let names = names.filter(|name| name.starts_with(&begun));
        return (start, names.map(|name| pair(&name, format!("{name} "))).collect());
    }
    let number = words[1..].iter().filter(|word| !word.starts_with('-')).count();
    let mut completions = Vec::new();
    let mut paths = |prefix: &str, begun: &str, listing: &dyn Fn(&str) -> Vec<CompletionEntry>| {
        let directory = begun.rfind('/').map_or("", |slash| &begun[..=slash]);
        let name_begun = &begun[directory.len()..];
        for (name, is_directory) in listing(directory) {
            if name.starts_with(name_begun) {
                let slash = if is_directory { "/" } else { "" };
                let text = format!("{prefix}{directory}{name}{slash}");
                completions.push(pair(&format!("{name}{slash}"), quoted(&text)));
            }
        }
    };
    let remote = |directory: &str| remote(&resolve(at, directory));
    match argument_kind(command, number) {
        ArgumentKind::Local => paths("", &begun, &local),
        ArgumentKind::Remote => paths("", &begun, &remote),
        ArgumentKind::Either => match begun.strip_prefix(REMOTE) {
            Some(begun) => paths(REMOTE, begun, &remote),
            None => {
                paths("", &begun, &local);
                if REMOTE.starts_with(&begun) {
                    completions.push(pair(REMOTE, quoted(REMOTE)));
                }
            }
        },
        ArgumentKind::Neither => (),
    }
    (start, completions)
}

fn pair(display: &str, replacement: String) -> Pair {
    Pair {
        display: display.to_string(),
        replacement,
    }
}

/// The callbacks of rustyline for the line editor.
pub(super) struct LineCompleter {
    client: Client,
    runtime: Handle,
    at: Arc<Mutex<String>>,
    /// The cached listing of a cluster directory: when it was fetched, the directory's path, and its entries.
    last_listing: Mutex<Option<(Instant, String, Vec<CompletionEntry>)>>,
}

impl LineCompleter {
    /// Creates the completer. `at` holds the shell's current directory in the cluster.
    pub(super) fn new(client: Client, at: Arc<Mutex<String>>) -> Self {
        Self {
            client,
            runtime: Handle::current(),
            at,
            last_listing: Mutex::default(),
        }
    }

    /// Lists a directory of the cluster. Runs on the thread that reads the line, so it may block.
    fn remote(&self, directory: &str) -> Vec<CompletionEntry> {
        let mut last_listing = self.last_listing.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((when, what, entries)) = &*last_listing
            && what == directory
            && when.elapsed() < CACHE_TIME
        {
            return entries.clone();
        }
        let client = self.client.with_timeout(LIST_TIMEOUT);
        let answer = self
            .runtime
            .block_on(async { tokio::time::timeout(LIST_TIMEOUT, client.list(directory)).await });
        let nodes = answer.unwrap_or_else(|_| Ok(Vec::new())).unwrap_or_default();
        let entries = nodes.into_iter().map(|node| {
            let is_directory = node.kind() == Kind::Directory;
            (node.name, is_directory)
        });
        let entries: Vec<CompletionEntry> = entries.collect();
        *last_listing = Some((Instant::now(), directory.to_string(), entries.clone()));
        entries
    }
}

/// Lists a local directory. Skips names that are not UTF-8, because they cannot be typed.
fn local(directory: &str) -> Vec<CompletionEntry> {
    let location = if directory.is_empty() { "." } else { directory };
    let Ok(entries) = std::fs::read_dir(location) else {
        return Vec::new();
    };
    let mut entries: Vec<CompletionEntry> = entries
        .flatten()
        .filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            Some((name, entry.path().is_dir()))
        })
        .collect();
    entries.sort();
    entries
}

impl Completer for LineCompleter {
    type Candidate = Pair;

    fn complete(&self, line: &str, pos: usize, _: &Context<'_>) -> rustyline::Result<(usize, Vec<Pair>)> {
        let at = self.at.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let begun = &line[..pos];
        Ok(completions(begun, &at, |directory| self.remote(directory), local))
    }
}

impl Hinter for LineCompleter {
    type Hint = String;
}

impl Highlighter for LineCompleter {}

impl Validator for LineCompleter {}

impl Helper for LineCompleter {}

#[cfg(test)]
mod tests {
    use super::*;

    fn remote(directory: &str) -> Vec<CompletionEntry> {
        let entries: &[(&str, bool)] = match directory {
            "/" => &[("docs", true), ("dot file", false)],
            "/docs/" | "/docs" => &[("a", false), ("b", true)],
            _ => &[],
        };
        entries
            .iter()
            .map(|(name, is_directory)| (name.to_string(), *is_directory))
            .collect()
    }

    fn here(directory: &str) -> Vec<CompletionEntry> {
        match directory {
            "" => vec![("mine".to_string(), false), ("sub".to_string(), true)],
            "sub/" => vec![("x".to_string(), false)],
            _ => Vec::new(),
        }
    }

    fn complete(line: &str, at: &str) -> (usize, Vec<String>) {
        let (start, completions) = completions(line, at, remote, here);
        let texts = completions.into_iter().map(|offer| offer.replacement);
        (start, texts.collect())
    }

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| text.to_string()).collect()
    }

    #[test]
    fn commands_and_options_are_completed() {
        assert_eq!(
            complete("re", "/"),
            (
                0,
                texts(&["ready ", "replace-disk ", "replicas ", "restore ", "retention "])
            )
        );
        assert_eq!(
            complete("  c", "/"),
            (
                2,
                texts(&[
                    "cat ",
                    "cd ",
                    "chmod ",
                    "chown ",
                    "cluster ",
                    "completions ",
                    "connect ",
                    "console ",
                    "cp ",
                    "csi "
                ])
            )
        );
        assert!(complete("", "/").1.contains(&"exit ".to_string()));
        assert_eq!(complete("put --no", "/"), (4, texts(&["--no-clobber "])));
        assert_eq!(complete("nonsense x", "/"), (9, texts(&[])));
    }

    #[test]
    fn cluster_paths_are_completed_relative_to_the_current_directory() {
        assert_eq!(complete("ls ", "/"), (3, texts(&["docs/", "'dot file'"])));
        assert_eq!(complete("ls do", "/"), (3, texts(&["docs/", "'dot file'"])));
        assert_eq!(complete("ls doc", "/x"), (3, texts(&[])));
        assert_eq!(complete("ls /docs/", "/x"), (3, texts(&["/docs/a", "/docs/b/"])));
        assert_eq!(complete("cat -j 2 ../docs/a", "/x"), (9, texts(&["../docs/a"])));
        assert_eq!(complete("rm -r a", "/docs"), (6, texts(&["a"])));
        assert_eq!(complete("cat 'dot", "/"), (4, texts(&["'dot file'"])));
        assert_eq!(complete("cat 'a b' \"dot f", "/"), (10, texts(&["'dot file'"])));
        assert_eq!(complete("cat '/docs/'a", "/"), (4, texts(&["/docs/a"])));
        assert_eq!(complete(r"cat dot\ f", "/"), (4, texts(&["'dot file'"])));
    }

    #[test]
    fn local_and_cluster_arguments_are_told_apart() {
        assert_eq!(complete("put ", "/"), (4, texts(&["mine", "sub/"])));
        assert_eq!(complete("put -n sub/", "/"), (7, texts(&["sub/x"])));
        assert_eq!(complete("put mine d", "/").1, texts(&["docs/", "'dot file'"]));
        for line in ["append mine d", "join x d", "truncate d", "watch d"] {
            assert_eq!(complete(line, "/").1, texts(&["docs/", "'dot file'"]));
        }
        assert_eq!(complete("get /docs/a s", "/").1, texts(&["sub/"]));
        assert_eq!(complete("get d", "/").1, texts(&["docs/", "'dot file'"]));
        assert_eq!(complete("cp mi", "/").1, texts(&["mine", "minfs:"]));
        assert_eq!(
            complete("cp mine minfs:docs/", "/"),
            (8, texts(&["minfs:docs/a", "minfs:docs/b/"]))
        );
        assert_eq!(complete("chmod -R u+x d", "/").1, texts(&["docs/", "'dot file'"]));
        assert_eq!(complete("leader ", "/").1, texts(&[]));
        assert_eq!(complete("stat /docs/a ", "/").1, texts(&[]));
    }
}
