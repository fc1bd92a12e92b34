//! Records the sessions of the console that were signed out before their cookies expire.
//!
//! Each user has one record of bounded size. A session that leaves it raises the record's *floor*, and all sessions of the
//! user that expire up to the floor count as signed out.
//!
//! Invariant: a session that was signed out stays so, whatever number of sign-outs follows.

use std::collections::BTreeSet;

use minfs_proto::admin::ConsoleSession;
use xxhash_rust::xxh3::xxh3_128;

use crate::domain::command::{Applied, Outcome};
use crate::domain::state::Index;
use crate::domain::tables::{ReadTables, Tables};

/// The maximum number of sessions in the record of one user.
const MAX_SESSIONS: usize = 100;

/// No session lasts this long. So a floor that is further ahead comes from a wrong clock, and must lock nobody out.
const DAY_MS: i64 = 24 * 3600 * 1000;

/// The stored text has the floor on its first line, and then a line `EXPIRY ID` for each session.
#[derive(Default)]
struct SignOuts {
    floor_ms: i64,
    sessions: BTreeSet<(i64, String)>,
}

/// The user of a console's own key can have a name of any length.
fn key_of(user: &str) -> String {
    format!("{:032x}", xxh3_128(user.as_bytes()))
}

fn read<T: ReadTables>(tables: &T, user: &str, now_ms: i64) -> Result<SignOuts, T::Error> {
    let Some((_, text)) = tables.indexed(Index::SignOuts, &key_of(user), 1)?.pop() else {
        return Ok(SignOuts::default());
    };
    let mut lines = text.lines();
    let floor_ms = lines.next().and_then(|line| line.parse::<i64>().ok());
    let session = |line: &str| {
        let (until_ms, id) = line.split_once(' ')?;
        Some((until_ms.parse().ok()?, id.to_owned()))
    };
    Ok(SignOuts {
        floor_ms: floor_ms.filter(|floor| *floor <= now_ms + DAY_MS).unwrap_or(0),
        sessions: lines.filter_map(session).collect(),
    })
}

/// Returns whether `session` was signed out.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn has_ended<T: ReadTables>(tables: &T, session: &ConsoleSession, now_ms: i64) -> Result<bool, T::Error> {
    let ended = read(tables, &session.user, now_ms)?;
    Ok(
        session.until_ms <= ended.floor_ms
            || ended.sessions.contains(&(session.until_ms, session.id.clone())),
    )
}

/// Signs `session` out, and drops the expired sessions of its user.
pub(crate) fn add<T: Tables>(
    tables: &mut T,
    now_ms: i64,
    session: &ConsoleSession,
) -> Result<Applied, T::Error> {
    let mut ended = read(tables, &session.user, now_ms)?;
    ended.sessions.insert((session.until_ms, session.id.clone()));
    while let Some(&(until_ms, _)) = ended.sessions.first()
        && (until_ms < now_ms || ended.sessions.len() > MAX_SESSIONS)
    {
        ended.floor_ms = ended.floor_ms.max(until_ms);
        ended.sessions.pop_first();
    }
    let lines = ended
        .sessions
        .iter()
        .map(|(until_ms, id)| format!("{until_ms} {id}\n"));
    let text = format!("{}\n{}", ended.floor_ms, String::from_iter(lines));
    tables.set_indexed(Index::SignOuts, &key_of(&session.user), Some(&text))?;
    Ok(Ok(Outcome::Changed))
}
