//! Prints the results of `minfs backup`, as text or as JSON.

use minfs_backup::{BackupLocation, Damage, Listed, Manifest, NO_CONTENT};
use serde_json::{Value, json};

use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, amount, counted, human, printable};

/// Converts a manifest to its `--json` form, which omits the sealed secret and the settings.
fn document(manifest: &Manifest) -> Value {
    let mut document = json!(manifest);
    document["has_content"] = manifest.content.is_some().into();
    document["metadata_only"] = manifest.content.is_none().into();
    document["encrypted"] = manifest.key_id.is_some().into();
    document["has_secrets_key"] = manifest.sealed_secret.is_some().into();
    document["has_settings"] = manifest.settings.is_some().into();
    if let Some(fields) = document.as_object_mut() {
        fields.remove("sealed_secret");
        fields.remove("settings");
    }
    document
}

/// Prints the result of a backup command, followed by any damage, and returns the exit code. Text output consists of
/// `lines`; JSON output is the manifest plus `fields`.
pub(super) fn outcome(
    out: &mut Output,
    manifest: &Manifest,
    lines: &[String],
    fields: Value,
    damage: &[Damage],
) -> Exit {
    if out.json() {
        let mut document = document(manifest);
        for (name, value) in fields.as_object().into_iter().flatten() {
            document[name] = value.clone();
        }
        if manifest.content.is_some() {
            document["damage"] = json!(damage);
        }
        out.document(&document);
    } else {
        lines.iter().for_each(|line| out.line(printable(line)));
        damage.iter().for_each(|damage| print_damage(out, damage));
    }
    if damage.is_empty() {
        Exit::Ok
    } else {
        Exit::Damaged
    }
}

fn print_damage(
    out: &mut Output,
    Damage {
        bundle, what, files, ..
    }: &Damage,
) {
    let affected = match files.len() {
        0 => "Only deleted files and earlier versions are affected".to_owned(),
        1 => "1 file is affected:".to_owned(),
        count => format!("{count} files are affected:"),
    };
    out.line(printable(&match bundle {
        Some(bundle) => format!("DAMAGED: the bundle {bundle} {what}. {affected}"),
        None => format!("INCOMPLETE: the backup lacks blocks, because {what}. {affected}"),
    }));
    files
        .iter()
        .for_each(|file| out.line(printable(&format!("    {file}"))));
}

/// Returns the lines that summarize a backup. `done` goes into the first line, and tells what the command did with the
/// backup.
pub(super) fn description(manifest: &Manifest, done: &str) -> Vec<String> {
    let Manifest {
        name,
        files,
        log_index,
        state_hash,
        bytes,
        ..
    } = manifest;
    let encrypted = if manifest.key_id.is_some() {
        "encrypted"
    } else {
        "not encrypted"
    };
    let content = match &manifest.content {
        Some(content) => format!(
            "{} of content in {} blocks, of which it copied {}; {encrypted}",
            amount(content.bytes),
            content.blocks,
            amount(content.copied_bytes)
        ),
        None if manifest.key_id.is_some() => format!("{encrypted}; {NO_CONTENT}"),
        None => NO_CONTENT.to_owned(),
    };
    let state = format!(
        "{files} files, directories and links; {}; log entry {log_index} with state hash {state_hash}",
        amount(*bytes)
    );
    vec![format!("{name}: {done}"), state, content]
}

pub(super) async fn list(out: &mut Output, place: &BackupLocation) -> Result<(), Failure> {
    let backups = place.list().await?;
    let mut documents = Vec::new();
    let mut of_steps = Vec::new();
    for Listed { name, manifest } in &backups {
        let mut described = manifest.as_ref().map_or_else(
            |error| json!({"name": name, "problem": error.to_string()}),
            document,
        );
        if let Ok(
            base @ Manifest {
                followed: Some(_), ..
            },
        ) = manifest
        {
            let steps = place.steps(base).await?;
            let last = steps
                .names
                .last()
                .and_then(|name| minfs_backup::time_of(name))
                .unwrap_or(base.time);
            let files = steps
                .files
                .map(|files| format!(", when the site had {files} files, directories and links"));
            of_steps.push(format!(
                "{name} has {} up to {}{}",
                counted(steps.names.len(), "step", "steps"),
                minfs_daemon::settings::times::in_message(last),
                files.unwrap_or_default()
            ));
            described["steps"] = json!(steps);
        }
        documents.push(described);
    }
    let mut whole = json!({"place": place.to_string(), "backups": documents});
    if !of_steps.is_empty()
        && let Some(status) = place.follower_status().await?
    {
        let seconds = status.lag().map(|lag| lag.as_secs() + 1);
        whole["follower"] = json!({"behind_seconds": seconds, "complete_until": status.complete_until, "problem": status.problem});
        of_steps.extend(seconds.map(|seconds| format!("the copy is {seconds} s behind")));
        let stalled = (seconds > Some(60))
            .then(|| "the follower has stopped, or is slower than the changes: see its log".to_owned());
        of_steps.extend(
            status
                .problem
                .or(stalled)
                .map(|problem| format!("PROBLEM: {problem}")),
        );
    }
    if out.json() {
        out.document(&whole);
    } else {
        print_table(out, backups);
        of_steps.iter().for_each(|line| out.line(printable(line)));
    }
    Ok(())
}

fn print_table(out: &mut Output, backups: Vec<Listed>) {
    let mut lines = vec![["NAME", "FILES", "SIZE", "LOG ENTRY", "CONTENT", "COPIED"].map(str::to_owned)];
    let has_unreadable = backups.iter().any(|backup| backup.manifest.is_err());
    let mut has_metadata_only = false;
    for Listed { name, manifest } in backups {
        let found = match manifest {
            Ok(found) => found,
            Err(error) => {
                out.remark(printable(&error.to_string()));
                continue;
            }
        };
        if let count @ 1.. = found.unreadable_files() {
            out.remark(format!(
                "{name} lacks blocks of {count} files: `minfs backup verify` names them"
            ));
        }
        has_metadata_only |= found.content.is_none();
        let sizes = found
            .content
            .map(|content| [content.bytes, content.copied_bytes].map(human));
        let [content, copied] = sizes.unwrap_or_else(|| ["metadata-only", "-"].map(str::to_owned));
        lines.push([
            name,
            found.files.to_string(),
            human(found.bytes),
            found.log_index.to_string(),
            content,
            copied,
        ]);
    }
    out.table(&lines);
    // Print these notes to stderr, because scripts parse the table on stdout.
    if has_metadata_only {
        out.remark(NO_CONTENT);
    } else if lines.len() == 1 && has_unreadable {
        out.remark("no backup here can be read");
    } else if lines.len() == 1 {
        out.remark("no backup here is complete yet");
    }
}
