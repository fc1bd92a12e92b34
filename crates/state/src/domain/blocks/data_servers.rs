//! Applies the commands that change the record of a DataServer, such as registration, health and admission. `apply`
//! calls these functions.

use minfs_proto::admin::Encryption;
use minfs_proto::ids::{BlockId, ID_LIMIT, ServerId};

use crate::domain::command::{Applied, Outcome, Refusal};
use crate::domain::state::{DataServer, ServerMode, ServerStatus};
use crate::domain::tables::Tables;

/// The highest value to which the admission of a DataServer with another cluster's blocks may advance the next free
/// block number. It is half of all block numbers. An admission that would skip further is refused.
const ADMISSION_LIMIT: u64 = ID_LIMIT / 2;

/// Registers a DataServer, or its new address, and records it as healthy. `own_from` applies only to a new DataServer.
pub(crate) fn register<T: Tables>(
    tables: &mut T,
    id: &str,
    addr: &str,
    own_from: Option<BlockId>,
) -> Result<Applied, T::Error> {
    if id.is_empty() || addr.is_empty() {
        return Ok(Err(Refusal::invalid_argument(
            "a DataServer needs an id and an address",
        )));
    }
    let mut known = None;
    for mut other in tables.servers()? {
        if other.id == id {
            known = Some(other);
        } else if other.addr == addr && other.status != ServerStatus::Down {
            // Two servers cannot listen on one address, so the other DataServer must have stopped.
            other.status = ServerStatus::Down;
            tables.put_server(&other)?;
        }
    }
    let record = match known {
        Some(known) => DataServer {
            addr: addr.to_owned(),
            status: ServerStatus::Healthy,
            // A DataServer that an operator had forgotten has returned with its blocks, so it is used normally again.
            mode: match known.mode {
                ServerMode::Forgotten => ServerMode::Normal,
                mode => mode,
            },
            ..known
        },
        None => {
            let mut counters = tables.counters()?;
            let server = ServerId(counters.next_server);
            counters.next_server += 1;
            tables.put_counters(counters)?;
            DataServer {
                server,
                id: id.to_owned(),
                addr: addr.to_owned(),
                status: ServerStatus::Healthy,
                own_from,
                zone: String::new(),
                mode: ServerMode::Normal,
                assembles: false,
                assembles_wide: false,
                encryption: None,
            }
        }
    };
    tables.put_server(&record)?;
    Ok(Ok(Outcome::DataServerRegistered {
        server: record.server,
    }))
}

/// Records the health of a DataServer.
pub(crate) fn set_status<T: Tables>(
    tables: &mut T,
    server: ServerId,
    status: ServerStatus,
) -> Result<Applied, T::Error> {
    change(tables, server, |record| {
        record.status = status;
        Ok(())
    })
}

/// Records the zone of a DataServer.
pub(crate) fn set_zone<T: Tables>(tables: &mut T, server: ServerId, zone: &str) -> Result<Applied, T::Error> {
    change(tables, server, |record| {
        zone.clone_into(&mut record.zone);
        Ok(())
    })
}

/// Records whether a DataServer can assemble patched blocks (blocks that consist of byte ranges of other blocks) for
/// old clients.
pub(crate) fn set_assembles<T: Tables>(
    tables: &mut T,
    server: ServerId,
    assembles: bool,
    wide: bool,
) -> Result<Applied, T::Error> {
    change(tables, server, |record| {
        (record.assembles, record.assembles_wide) = (assembles, wide);
        Ok(())
    })
}

/// Records the encryption status that a DataServer has reported.
pub(crate) fn set_encryption<T: Tables>(
    tables: &mut T,
    server: ServerId,
    encryption: &Option<Encryption>,
) -> Result<Applied, T::Error> {
    change(tables, server, |record| {
        record.encryption.clone_from(encryption);
        Ok(())
    })
}

/// Turns on or off the requirement that all servers encrypt their data.
pub(crate) fn require_encryption<T: Tables>(tables: &mut T, is_required: bool) -> Result<Applied, T::Error> {
    let mut counters = tables.counters()?;
    counters.encryption_required = is_required;
    tables.put_counters(counters)?;
    Ok(Ok(Outcome::Changed))
}

/// Records the mode that an operator has chosen for a DataServer. The mode `Forgotten` is refused unless the DataServer
/// is down.
pub(crate) fn set_mode<T: Tables>(
    tables: &mut T,
    server: ServerId,
    mode: ServerMode,
) -> Result<Applied, T::Error> {
    change(tables, server, |record| {
        if mode == ServerMode::Forgotten && record.status != ServerStatus::Down {
            return Err(Refusal::about_servers(format!(
                "DataServer {} is not down",
                record.id
            )));
        }
        record.mode = mode;
        Ok(())
    })
}

/// Changes the record of a DataServer, unless `edit` refuses.
fn change<T: Tables>(
    tables: &mut T,
    server: ServerId,
    edit: impl FnOnce(&mut DataServer) -> Result<(), Refusal>,
) -> Result<Applied, T::Error> {
    let Some(mut record) = tables.server(server)? else {
        return Ok(Err(Refusal::not_found(format!(
            "no DataServer has number {server}"
        ))));
    };
    if let Err(refusal) = edit(&mut record) {
        return Ok(Err(refusal));
    }
    tables.put_server(&record)?;
    Ok(Ok(Outcome::StatusSet))
}

/// Lets a DataServer take blocks although it holds blocks of another cluster. The numbers of those blocks are skipped:
/// this cluster never allocates them.
pub(crate) fn admit<T: Tables>(
    tables: &mut T,
    server: ServerId,
    own_from: BlockId,
    next_block: BlockId,
) -> Result<Applied, T::Error> {
    let Some(mut record) = tables.server(server)? else {
        return Ok(Err(Refusal::not_found(format!(
            "no DataServer has number {server}"
        ))));
    };
    if record.own_from.is_some() {
        return Ok(Err(Refusal::about_servers(format!(
            "DataServer {} takes blocks already",
            record.id
        ))));
    }
    if own_from > next_block || next_block.0 > ADMISSION_LIMIT {
        return Ok(Err(Refusal::invalid_argument(format!(
            "block numbers cannot go on at {next_block}"
        ))));
    }
    let mut counters = tables.counters()?;
    counters.next_block = counters.next_block.max(next_block.0);
    tables.put_counters(counters)?;
    record.own_from = Some(own_from);
    tables.put_server(&record)?;
    Ok(Ok(Outcome::StatusSet))
}
