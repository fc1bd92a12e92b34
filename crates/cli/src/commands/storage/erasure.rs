//! `erasure`: shows and sets the scheme of erasure coding.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use clap::Args;
use minfs_client::view::{Shortage, fault_tolerance};
use minfs_client::{Client, Error};
use minfs_proto::admin::{CodingProgress, GetErasureCodingResponse, Redundancy};
use minfs_proto::data::shards::Scheme;
use serde_json::json;

use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, human, printable};

/// Show or set erasure coding, which stores large files in about half the space
///
/// With the scheme 4+2, each block is stored as 4 data shards and 2 parity shards on 6 DataServers, and survives the
/// loss of any two of them. New files are written as shards, and existing files are converted in the background.
/// Without an argument, the command shows the progress of the conversion, the space saved, and the schemes that this
/// cluster has enough DataServers for.
#[derive(Debug, Args)]
pub(crate) struct Erasure {
    /// The numbers of data and parity shards, such as 4+2. Use off to convert the shards back to replicas
    #[arg(value_name = "SCHEME", value_parser = parse)]
    scheme: Option<SchemeArgument>,
    /// Do not ask for confirmation, even if the scheme tolerates fewer failures than replication, or if there is too
    /// little free space
    #[arg(short, long, requires = "scheme")]
    yes: bool,
}

/// The scheme that the user asked for, or `None` for `off`.
#[derive(Debug, Clone, Copy)]
struct SchemeArgument(Option<Scheme>);

fn parse(text: &str) -> Result<SchemeArgument, String> {
    if text.trim().eq_ignore_ascii_case("off") {
        Ok(SchemeArgument(None))
    } else {
        text.parse().map(|scheme| SchemeArgument(Some(scheme)))
    }
}

impl Erasure {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let Some(SchemeArgument(scheme)) = self.scheme else {
            return show(client, out, &client.erasure_coding().await?).await;
        };
        let name = scheme.map(|scheme| scheme.to_string()).unwrap_or_default();
        let status = client.erasure_coding().await?;
        if !self.yes && name != status.scheme {
            let warnings = [
                survives_less(&status, &name),
                lacks_space(client, &status, scheme).await?,
            ];
            let warnings = Vec::from_iter(warnings.into_iter().flatten());
            if !warnings.is_empty() {
                confirm(warnings.join(". And ")).await?;
            }
        }
        client.set_erasure_coding(scheme).await?;
        let mut lines = vec![match status.schemes.iter().find(|known| known.scheme == name) {
            Some(known) => format!(
                "Erasure coding is {name}. Coded files survive {}.",
                survives(known)
            ),
            None if scheme.is_some() => format!("Erasure coding is {name}."),
            None => "Erasure coding is off.".to_owned(),
        }];
        if status
            .schemes
            .iter()
            .any(|known| known.scheme == name && known.spare_disks == 0)
        {
            lines.push(
                "No DataServer is spare: the shards of a lost one are rebuilt only when it is replaced."
                    .to_owned(),
            );
        }
        lines.extend(of_meta_servers(client).await.filter(|_| scheme.is_some()));
        lines.push(if name == status.scheme {
            "It was so already: nothing was changed.".to_owned()
        } else {
            "Files follow in the background: `minfs erasure` shows how far they are.".to_owned()
        });
        out.result(&json!({"scheme": scheme.map(|_| name)}), lines.join("\n"));
        Ok(Exit::Ok)
    }
}

/// Returns a warning if there is too little space to convert the erasure-coded blocks to `scheme`, or to replicas if
/// `scheme` is `None`.
async fn lacks_space(
    client: &Client,
    status: &GetErasureCodingResponse,
    scheme: Option<Scheme>,
) -> Result<Option<String>, Error> {
    if status.scheme.is_empty() {
        return Ok(None);
    }
    let mut progress = status.progress;
    let begun = Instant::now();
    while progress.is_none() && begun.elapsed() < client.timeout() {
        tokio::time::sleep(Duration::from_millis(200)).await;
        progress = client.erasure_coding().await?.progress;
    }
    let Some(CodingProgress {
        coded_bytes,
        shard_bytes,
        replaced_bytes,
        ..
    }) = progress
    else {
        return Ok(Some(
            "the leader is still checking the blocks, so it is not known whether there is enough space"
                .to_owned(),
        ));
    };
    let mut upkeep = client.upkeep().await?;
    let (next, content) = match scheme {
        Some(scheme) => (
            coded_bytes / scheme.data() as u64 * scheme.width() as u64,
            u64::MAX,
        ),
        None => {
            // Shards are converted back to replicas only while 5 % of a disk is free, so do not count that space.
            for server in &mut upkeep.data_servers {
                server.free_space = server.free_space.saturating_sub(server.total_capacity / 20);
            }
            let servers = upkeep.data_servers.iter().filter(|it| it.alive).count().max(1) as u64;
            (
                replaced_bytes.min(coded_bytes.saturating_mul(servers)),
                coded_bytes.saturating_sub(shard_bytes / servers),
            )
        }
    };
    let shortage = Shortage::of(&upkeep, next.saturating_sub(shard_bytes), content);
    let growth = next.saturating_sub(shard_bytes);
    let costs_history = growth > 0 && status.free_bytes.saturating_sub(growth) < status.reserved_bytes;
    let warnings = [
        shortage.map(|shortage| format!("{shortage}: the disks would be nearly full, and some files keep their shards")),
        costs_history.then(|| format!(
            "the files need {} more, which leaves less than {} free (history.min_free). The history then expires early, and deleted or overwritten files cannot be restored",
            human(growth), human(status.reserved_bytes)
        )),
    ];
    Ok(warnings
        .into_iter()
        .flatten()
        .reduce(|first, second| format!("{first}. And {second}")))
}

/// Returns a warning if the scheme `name` tolerates fewer failed zones, hosts or disks than replication does.
fn survives_less(status: &GetErasureCodingResponse, name: &str) -> Option<String> {
    let replicas = status.replicas.as_ref()?;
    let new = status.schemes.iter().find(|known| known.scheme == name)?;
    let is_less = new.zones < replicas.zones || new.hosts < replicas.hosts || new.disks < replicas.disks;
    is_less.then(|| {
        format!(
            "{name} survives less than the replicas: {}, instead of {}",
            survives(new),
            survives(replicas)
        )
    })
}

async fn confirm(warning: String) -> Result<(), Failure> {
    let refusal = format!("{warning}. Nothing was changed; to accept that, add --yes");
    let ask = move || {
        write!(io::stderr(), "{warning}.\nGo on? Type yes: ").ok()?;
        io::stdin()
            .lines()
            .next()?
            .ok()
            .filter(|answer| answer.trim().eq_ignore_ascii_case("yes"))
    };
    let is_confirmed =
        io::stdin().is_terminal() && matches!(tokio::task::spawn_blocking(ask).await, Ok(Some(_)));
    is_confirmed.ok_or_else(|| Error::FailedPrecondition(refusal).into())
}

fn count(number: u32, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

fn survives(form: &Redundancy) -> String {
    let losses = [(form.zones, "zone"), (form.hosts, "host"), (form.disks, "disk")];
    let losses = losses.into_iter().filter(|(most, _)| *most > 0);
    match Vec::from_iter(losses.map(|(most, what)| count(most, what))).join(" or ") {
        none if none.is_empty() => "no loss".to_owned(),
        losses => format!("the loss of {losses}"),
    }
}

/// Returns a sentence that states how many MetaServers the cluster can lose. Users need that figure too, because shards
/// are useless without the metadata.
async fn of_meta_servers(client: &Client) -> Option<String> {
    let tolerance = fault_tolerance(client).await.ok().filter(|it| it.known)?;
    Some(format!(
        "The names survive the loss of {}.",
        count(tolerance.meta_servers, "MetaServer")
    ))
}

async fn show(client: &Client, out: &mut Output, status: &GetErasureCodingResponse) -> Result<Exit, Failure> {
    if out.json() {
        let mut document = json!(status);
        document["scheme"] = json!(Some(&status.scheme).filter(|scheme| !scheme.is_empty()));
        document["saved_bytes"] = json!(status.progress.as_ref().map(saved));
        out.document(&document);
        return Ok(Exit::Ok);
    }
    let default = status.default_replication;
    let factors = &status.coded_replications;
    out.line(match &*status.scheme {
        "" => "scheme    off".to_owned(),
        scheme if factors.len() > 1 => format!(
            "scheme    {}, for files with {} replicas",
            printable(scheme),
            Vec::from_iter(factors.iter().map(u32::to_string)).join(" or ")
        ),
        scheme => format!(
            "scheme    {}, for files with {}",
            printable(scheme),
            count(default, "replica")
        ),
    });
    if !status.scheme.is_empty() && status.schemes.iter().all(|known| known.scheme != status.scheme) {
        out.line("warning   it does not fit the DataServers that run, so new files keep their replicas: start or add some, or choose another scheme");
    }
    match &status.progress {
        None => out.line("progress  not known yet: the leader is checking the blocks"),
        Some(progress) => print_progress(out, progress),
    }
    out.line("");
    let mut rows = vec![["SCHEME", "SPACE", "SPARE", "SURVIVES"].map(str::to_owned)];
    for form in status.replicas.iter().chain(&status.schemes) {
        let (name, space) = match form.scheme.parse::<Scheme>() {
            Ok(scheme) => (scheme.to_string(), scheme.width() as f64 / scheme.data() as f64),
            Err(_) => ("off".to_owned(), default.into()),
        };
        rows.push([
            name,
            format!("{space:.2}"),
            form.spare_disks.to_string(),
            survives(form),
        ]);
    }
    out.table(&rows);
    if status.schemes.is_empty() {
        out.line("This cluster can carry no scheme now: the smallest needs 3 DataServers, and no host or zone with two of them.");
    }
    of_meta_servers(client)
        .await
        .into_iter()
        .for_each(|line| out.line(line));
    Ok(Exit::Ok)
}

/// Returns how much content is erasure-coded. Returns `None` if there is no such content, or if the request fails, for
/// example for lack of rights.
pub(crate) async fn coded(client: &Client) -> Option<CodingProgress> {
    let progress = client.erasure_coding().await.ok()?.progress;
    progress.filter(|progress| progress.coded_bytes > 0)
}

pub(crate) fn saved(progress: &CodingProgress) -> u64 {
    progress.replaced_bytes.saturating_sub(progress.shard_bytes)
}

fn print_progress(out: &mut Output, progress: &CodingProgress) {
    let coded = human(progress.coded_bytes);
    let stored = human(progress.stored_bytes);
    out.line(format!(
        "coded     {coded} of {stored}, in {} of shards",
        human(progress.shard_bytes)
    ));
    out.line(format!("saved     {}", human(saved(progress))));
    let waiting = human(progress.waiting_bytes);
    out.line(match (progress.waiting_bytes, progress.blocked_bytes, progress.surplus_blocks) {
        (0, _, 0) => "progress  done".to_owned(),
        (0, _, blocks) => format!("progress  {blocks} blocks still have a form to delete"),
        (_, 0, _) => format!("progress  {waiting} to go"),
        (_, blocked, _) => format!(
            "progress  {waiting} to go, of which {} wait for DataServers, space or a repair: see `minfs cluster`",
            human(blocked)
        ),
    });
}
