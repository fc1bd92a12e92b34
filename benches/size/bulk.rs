//! Makes the tree of `workload` without the API, about ten times as fast: it applies the commands directly.
//!
//! `main` and `cores` call it. The state of a node is the result of applying its log. So this module builds the commands
//! that the leader would log. It groups them into entries as if many clients sent them at the same time. The storage of
//! the first node applies these entries and makes a snapshot, with the same code as a running node. Then the other
//! nodes get copies, so all nodes have the same records. The result is like a node that was refilled from this
//! snapshot: its log has no entries after the snapshot. Invariant: the records are the same as those that the API makes,
//! except for their times. The file `loaded` in the directory of a complete site contains the number of files.

use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{fs, io};

use minfs::domain::command::{AttributeChange, Caller, ClientOp, Command, NewKind, Op};
use minfs::encoding::encode_batch;
use minfs::storage::{LogRecord, RecordContent, Storage, StorageError, StorageOptions};
use minfs_proto::path::CleanPath;
use minfs_proto::raft::LogId;

use crate::nodes::Site;
use crate::workload::{IN_A_DIRECTORY, directory, path};

/// The number of directories that are filled at the same time, as if by this many clients.
const AT_ONCE: u64 = 256;

/// Entries in one transaction.
const ENTRIES: usize = 16;

/// Opens a site whose state has this many files. Creates the files if they are missing. The nodes do not run.
pub async fn tree(dir: &Path, nodes: usize, binary: &Path, files: u64) -> Result<Site, String> {
    let mut site = Site::open(dir, nodes, binary)?;
    match fs::read_to_string(dir.join("loaded")) {
        Ok(there) if there == files.to_string() => {}
        Ok(there) => return Err(format!("{}: {there} files instead of {files}", dir.display())),
        Err(_) => load(&mut site, dir, files).await?,
    }
    Ok(site)
}

/// Makes this many files in a new site. The nodes do not run afterwards.
async fn load(site: &mut Site, dir: &Path, files: u64) -> Result<(), String> {
    // The nodes first form a cluster and agree on its log. They are killed at once, before the log grows.
    site.start_all().await?;
    let dirs: Vec<PathBuf> = (0..site.len()).map(|n| site.data_dir(n)).collect();
    (0..site.len()).for_each(|n| site.kill(n));
    let begun = Instant::now();
    let made = tokio::task::spawn_blocking(move || make(&dirs, files));
    made.await.map_err(|error| error.to_string())??;
    let seconds = begun.elapsed().as_secs_f64();
    println!("load: {files} files in bulk in {seconds:.0} s");
    fs::write(dir.join("loaded"), files.to_string()).map_err(|error| format!("loaded: {error}"))
}

fn make(dirs: &[PathBuf], files: u64) -> Result<(), String> {
    let (first, others) = dirs.split_first().ok_or("a site has nodes")?;
    fill(first, files).map_err(|error| format!("{}: {error}", first.display()))?;
    for other in others {
        for part in ["lmdb", "raft/snapshots"] {
            let to = other.join(part);
            let copied = fs::remove_dir_all(&to).and_then(|()| copy(&first.join(part), &to));
            copied.map_err(|error| format!("{}: {error}", to.display()))?;
        }
    }
    Ok(())
}

fn fill(data: &Path, files: u64) -> Result<(), StorageError> {
    let mut storage = Storage::open(&StorageOptions {
        dir: data.to_owned(),
        map_size: 1 << 40,
        verify: true,
    })?;
    let mut last = storage.progress()?.applied.unwrap_or_default();
    let mut records = Vec::new();
    for first in (0..files).step_by((AT_ONCE * IN_A_DIRECTORY) as usize) {
        let directories: Vec<u64> = (0..AT_ONCE)
            .map(|n| first + n * IN_A_DIRECTORY)
            .filter(|first| *first < files)
            .collect();
        let made = directories
            .iter()
            .map(|first| create(&directory(*first), NewKind::Directory))
            .collect();
        records.push(record(&mut last, made));
        for n in 0..IN_A_DIRECTORY {
            let numbers = directories
                .iter()
                .map(|first| first + n)
                .filter(|number| *number < files);
            let commands: Vec<Command> = numbers
                .map(|number| create(&path(number), NewKind::File))
                .collect();
            if !commands.is_empty() {
                records.push(record(&mut last, commands));
            }
            if records.len() >= ENTRIES {
                storage.apply(&records)?;
                records.clear();
            }
        }
    }
    storage.apply(&records)?;
    storage.build_snapshot().run()?;
    storage.close()
}

fn record(last: &mut LogId, commands: Vec<Command>) -> LogRecord {
    last.index += 1;
    LogRecord {
        log_id: *last,
        content: RecordContent::Batch(encode_batch(&commands)),
    }
}

fn create(path: &str, kind: NewKind) -> Command {
    Command {
        max_file_size: None,
        tenure: None,
        time_ms: chrono::Utc::now().timestamp_millis(),
        request_id: None,
        digest: 0,
        caller: Caller::default(),
        op: Op::Client(ClientOp::Create {
            target: CleanPath::parse(path)
                .expect("the paths of the tree are clean")
                .into(),
            kind,
            attributes: AttributeChange::default(),
        }),
    }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        match entry.file_type()?.is_dir() {
            true => copy(&entry.path(), &target)?,
            // A snapshot never changes, so the nodes can share its space.
            false if from.ends_with("snapshots") => fs::hard_link(entry.path(), target)?,
            false => drop(fs::copy(entry.path(), target)?),
        }
    }
    Ok(())
}
