//! Reads from a backup who has access, and from which earlier states that backup descends.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use minfs_backup::records::Records;
use minfs_backup::{BackupLocation, Error, Manifest};
use minfs_proto::cluster::state_hash::Record;
use minfs_proto::ids::InodeId;
use minfs_proto::limits::is_membership_key;
use minfs_proto::raft::PersonRecord;
use minfs_proto::sign_on::person_of;

use crate::domain::access::indexes::retired_uid;
use crate::domain::access::rights::is_below;
use crate::domain::state::{Index, Right, User};
use crate::encoding::OtherFormat;
use crate::storage::StorageError;
use crate::storage::tables::{stored_directory, stored_entry, stored_person, stored_user};

/// Something that lets a user in, and that an administrator can take away.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Admission {
    /// The user exists. She needs no key if she has a certificate.
    User,
    /// The sign-ins of a person of single sign-on, which work until her number of `revocations` grows.
    SignIns { person: String, revocations: u32 },
    /// `since_ms` tells a key from a later one with the same id and another secret.
    Key { id: String, since_ms: i64 },
    /// A right at a path. A grant also stands for each lower right, so that it can be lowered.
    Right { path: String, right: Right },
    /// The right to follow with a backup.
    Backup,
}

/// A state in the history of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::node) struct Point {
    pub cluster: String,
    pub log_index: u64,
    /// When the newest key in that state was created. The backup with that state may have been pruned since.
    pub newest_key_ms: i64,
}

impl Point {
    /// Returns the point of the backup or step `state`, which has `users`.
    pub fn of<'u>(state: &Manifest, users: impl IntoIterator<Item = &'u User>) -> Point {
        let keys = users.into_iter().flat_map(|user| &user.keys);
        Point {
            cluster: state.cluster.clone(),
            log_index: state.log_index,
            newest_key_ms: keys.map(|key| key.since_ms).max().unwrap_or(0),
        }
    }

    fn parse(text: &str) -> Option<Point> {
        let mut words = text.split(' ');
        Some(Point {
            cluster: words.next()?.to_owned(),
            log_index: words.next()?.parse().ok()?,
            newest_key_ms: words.next()?.parse().ok()?,
        })
    }
}

impl fmt::Display for Point {
    /// Writes the stored form.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.cluster, self.log_index, self.newest_key_ms)
    }
}

/// The records of a backup that decide about access.
#[derive(Default)]
pub(super) struct Admissions {
    users: BTreeMap<String, User>,
    /// The people of single sign-on, by their ids.
    pub people: BTreeMap<String, PersonRecord>,
    followers: BTreeSet<String>,
    /// The stored `s3_actions`, by user.
    pub s3_actions: BTreeMap<String, String>,
    /// The uids of the users and of the deleted users, each with the name of one who has or had it.
    pub uids: BTreeMap<u32, String>,
    /// All directories. Inode numbers never repeat, so they identify a bucket in every backup.
    pub directories: BTreeSet<InodeId>,
    /// The directories that have access settings.
    pub buckets: BTreeMap<InodeId, Bucket>,
    /// The state with which each restored epoch began.
    origins: BTreeMap<String, Point>,
    /// The backup's own state, then the state from which its epoch was restored, and so on.
    ancestry: Vec<Point>,
}

/// A directory with access settings.
pub(super) struct Bucket {
    pub parent: InodeId,
    pub name: String,
    /// The stored settings.
    pub access: Vec<u8>,
}

impl Admissions {
    pub async fn read(place: &BackupLocation, state: &Manifest) -> Result<Admissions, Error> {
        if OtherFormat::check(state.format).is_err() {
            let Manifest { name, version, .. } = state;
            return Err(Error::Usage(format!("{name} needs version {version}")));
        }
        let mut found = Admissions::default();
        let take = |records: Records| {
            let added = records.iter().try_for_each(|record| found.add(record));
            added.map_err(|error| Error::Damaged {
                name: state.name.clone(),
                what: error.to_string(),
            })
        };
        place.read(state, take).await?;
        let own = Point::of(state, found.users.values());
        found.ancestry = std::iter::successors(Some(own), |it| found.origins.remove(&it.cluster)).collect();
        Ok(found)
    }

    fn add(&mut self, record: Record<'_>) -> Result<(), StorageError> {
        if let Some(user) = stored_user(record)? {
            self.uids.insert(user.uid, user.name.clone());
            self.users.insert(user.name.clone(), user);
        } else if let Some((key, name)) = stored_entry(Index::RetiredUid, record) {
            self.uids
                .extend(retired_uid(key).map(|uid| (uid, name.to_owned())));
        } else if let Some((parent, name, entry)) = stored_directory(record)? {
            self.directories.insert(entry.inode);
            if !entry.attributes.access.is_empty() {
                let access = entry.attributes.access;
                self.buckets.insert(entry.inode, Bucket { parent, name, access });
            }
        } else if let Some(person) = stored_person(record)? {
            self.people.insert(person.id.clone(), person);
        } else if let Some((_, user)) = stored_entry(Index::Follower, record) {
            self.followers.insert(user.to_owned());
        } else if let Some((user, limits)) = stored_entry(Index::S3Actions, record) {
            self.s3_actions
                .insert(user.trim_end_matches('/').to_owned(), limits.to_owned());
        } else if let Some((epoch, origin)) = stored_entry(Index::Origin, record) {
            self.origins
                .extend(Point::parse(origin).map(|origin| (epoch.to_owned(), origin)));
        }
        Ok(())
    }

    /// Returns each admission with the name of its user.
    pub fn all(&self) -> Vec<(String, Admission)> {
        let mut all = Vec::from_iter(
            self.followers
                .iter()
                .map(|user| (user.clone(), Admission::Backup)),
        );
        for (id, person) in &self.people {
            let sign_ins = Admission::SignIns {
                person: id.clone(),
                revocations: person.revocations,
            };
            all.push((person.name.clone(), sign_ins));
        }
        for user in self.users.values() {
            // Single sign-on creates and removes the user of a person itself, so its absence is no revocation.
            let mut own = Vec::from_iter(person_of(&user.groups).is_none().then_some(Admission::User));
            // A membership key stores a person's groups, and admits nobody.
            let keys = user.keys.iter().filter(|key| !is_membership_key(&key.id));
            own.extend(keys.map(|key| Admission::Key {
                id: key.id.clone(),
                since_ms: key.since_ms,
            }));
            for (path, granted) in &user.grants {
                let rights = [Right::Read, Right::Write, Right::Administer].into_iter();
                own.extend(
                    rights
                        .filter(|right| right <= granted)
                        .map(|right| Admission::Right {
                            path: path.clone(),
                            right,
                        }),
                );
            }
            all.extend(own.into_iter().map(|it| (user.name.clone(), it)));
        }
        all
    }

    /// Returns whether the user `name` has `admission` in this backup.
    pub fn has(&self, name: &str, admission: &Admission) -> bool {
        let user = self.users.get(name);
        match admission {
            Admission::User => user.is_some(),
            Admission::SignIns { person, revocations } => self
                .people
                .get(person)
                .is_none_or(|own| own.revocations <= *revocations),
            Admission::Key { id, since_ms } => user.is_some_and(|it| {
                it.keys
                    .iter()
                    .any(|key| key.id == *id && key.since_ms == *since_ms)
            }),
            Admission::Right { path, right } => user.is_some_and(|it| {
                it.grants
                    .iter()
                    .any(|(at, own)| own >= right && is_below(path, at))
            }),
            Admission::Backup => self.followers.contains(name),
        }
    }

    /// Returns the stored access settings of a directory. They are empty if it has none.
    pub fn access_of(&self, directory: InodeId) -> &[u8] {
        self.buckets
            .get(&directory)
            .map_or(&[][..], |bucket| bucket.access.as_slice())
    }

    /// Returns the users who administer the root without single sign-on.
    pub fn administrators(&self) -> impl Iterator<Item = &String> {
        let administers = |user: &&User| {
            person_of(&user.groups).is_none() && user.grants.get("/") == Some(&Right::Administer)
        };
        self.users.values().filter(administers).map(|user| &user.name)
    }

    /// Returns the last state that both backups descend from, or `None` if a restore or a recovery between them has not
    /// recorded its origin.
    pub fn fork<'a>(&'a self, other: &'a Admissions) -> Option<&'a Point> {
        self.ancestry.iter().find_map(|own| {
            let theirs = other.ancestry.iter().find(|it| it.cluster == own.cluster)?;
            Some(if own.log_index <= theirs.log_index {
                own
            } else {
                theirs
            })
        })
    }
}
