//! Finds the people of single sign-on whom the deletion of a name means, and revokes them. The deletion of a user covers
//! its owner and her namesakes. The command here follows it, and covers everybody else.
//!
//! Invariant: afterwards, no token that was issued earlier for that name or subject admits anybody.

use minfs_proto::raft::{PersonRecord, RevokePeople};

use super::indexes::users_in;
use super::people::{named, of_index};
use super::sign_ins::{revoke_person, store_person};
use crate::domain::command::{Applied, Outcome};
use crate::domain::state::Index;
use crate::domain::tables::{ReadTables, Tables};

/// The people who are known by one name.
pub struct Called {
    /// The people whom the deletion of the name revokes.
    pub meant: Vec<PersonRecord>,
    /// The people who keep their access, because the name has passed from them to somebody else.
    pub spared: Vec<PersonRecord>,
}

fn may_have_keys(person: &PersonRecord) -> bool {
    !person.recent.is_empty() || person.revocations == 0
}

/// Returns the people who have the name of `command` as their name or their subject, or who had that name.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn called<T: ReadTables>(tables: &T, command: &RevokePeople) -> Result<Called, T::Error> {
    let mut meant = named(tables, &command.name)?;
    let is_taken = !command.is_unknown || meant.iter().any(|person| !person.is_unseen);
    meant.extend(by_subject(tables, command)?);
    let mut spared = of_index(tables, Index::FormerName, &command.name)?;
    if !is_taken {
        meant.append(&mut spared);
    }
    meant.sort_by(|a, b| a.id.cmp(&b.id));
    meant.dedup();
    spared.retain(|person| may_have_keys(person) && !meant.contains(person));
    // A repeated deletion revokes a person again, because she may have got a token since the first one.
    meant.retain(|person| command.is_unknown || may_have_keys(person));
    Ok(Called { meant, spared })
}

fn by_subject<T: ReadTables>(tables: &T, command: &RevokePeople) -> Result<Option<PersonRecord>, T::Error> {
    if command.id.is_empty() {
        return Ok(None);
    }
    if let Some(person) = tables.person(&command.id)? {
        return Ok(Some(person));
    }
    // Releases up to 0.6.0 have stored only her user.
    let user = users_in(tables, Index::UserOfPerson, &format!("{}/", command.id), 1)?.pop();
    Ok(user.map(|user| PersonRecord {
        id: command.id.clone(),
        issuer: command.issuer.clone(),
        name: user.name,
        has_user: true,
        ..PersonRecord::default()
    }))
}

/// Revokes the people whom `command` means. If the cluster has seen none, an *unseen* record takes the revocation. The
/// person finds it by her name or her subject when she shows her first token.
pub(crate) fn revoke<T: Tables>(
    tables: &mut T,
    now_ms: i64,
    command: &RevokePeople,
) -> Result<Applied, T::Error> {
    let mut people = called(tables, command)?.meant;
    if people.is_empty() && command.is_unknown && !command.id.is_empty() {
        people.push(PersonRecord {
            id: command.id.clone(),
            issuer: command.issuer.clone(),
            is_unseen: true,
            ..PersonRecord::default()
        });
    }
    for person in &mut people {
        if person.is_unseen {
            person.name.clone_from(&command.name);
        }
        revoke_person(tables, now_ms, person, "")?;
    }
    Ok(Ok(Outcome::Changed))
}

/// Stores the revocation of a person whom only a later state knows, without her user and her sign-ins.
///
/// # Errors
/// Fails if the tables cannot be read or written.
pub fn remember<T: Tables>(tables: &mut T, person: &PersonRecord) -> Result<(), T::Error> {
    let mut person = person.clone();
    person.has_user = false;
    person.recent.clear();
    store_person(tables, &person)
}
