//! POSIX ACLs, in the format in which Linux stores them in extended attributes (see acl(5)). The kernel enforces ACLs.
//! The mount applies a directory's default ACL to new files.
//!
//! Invariant: the ACL entries for the owner, the mask and "other" are always derived from the file's mode, regardless
//! of the stored values. So changing the mode through any interface also changes the ACL.

pub(crate) use minfs_client::proto::modes::ACCESS_ACL as ACCESS;
use minfs_client::{Kind, Node};

pub(crate) const DEFAULT: &str = "system.posix_acl_default";

const VERSION: [u8; 4] = 2_u32.to_le_bytes();

const OWNER: u8 = 0x01;
const USER: u8 = 0x02;
const OWNING_GROUP: u8 = 0x04;
const GROUP: u8 = 0x08;
const MASK: u8 = 0x10;
const OTHERS: u8 = 0x20;

/// A parsed ACL. Each entry is eight little-endian bytes: two for the tag, two for the permissions, and four for the
/// user or group id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Acl {
    entries: Vec<[u8; 8]>,
    /// The indices of the three entries that correspond to the mode bits: owner, group class and other.
    classes: [usize; 3],
}

impl Acl {
    /// Returns `None` if `bytes` is not a valid ACL. That can happen because clients other than mounts can store
    /// arbitrary bytes in the ACL attributes.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Acl> {
        let (entries, rest) = bytes.strip_prefix(&VERSION)?.as_chunks::<8>();
        let is_known = |entry: &[u8; 8]| {
            matches!(
                entry,
                [
                    OWNER | USER | OWNING_GROUP | GROUP | MASK | OTHERS,
                    0,
                    0..8,
                    0,
                    ..
                ]
            )
        };
        let find = |tag| entries.iter().position(|entry| entry[0] == tag);
        let group = if entries.len() == 3 {
            find(OWNING_GROUP)
        } else {
            find(OWNING_GROUP).and(find(MASK))
        };
        let classes = [find(OWNER)?, group?, find(OTHERS)?];
        let is_valid =
            rest.is_empty() && entries.iter().all(is_known) && entries.is_sorted_by_key(|entry| entry[0]);
        is_valid.then(|| Acl {
            entries: entries.to_vec(),
            classes,
        })
    }

    /// Returns the ACL in the extended attribute `name` of `node`. An access ACL is adjusted to match the node's mode.
    pub(crate) fn of(node: &Node, name: &str) -> Option<Acl> {
        let acl = Acl::parse(node.extended.get(name)?)?;
        Some(if name == ACCESS {
            acl.with_mode(node.mode)
        } else {
            acl
        })
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        [&VERSION, self.entries.as_flattened()].concat()
    }

    /// Returns the nine permission bits that correspond to this ACL.
    pub(crate) fn mode(&self) -> u32 {
        self.classes
            .iter()
            .fold(0, |mode, n| mode << 3 | u32::from(self.entries[*n][2]))
    }

    /// Returns whether the ACL contains entries that the mode bits cannot express.
    pub(crate) fn is_extended(&self) -> bool {
        self.entries.len() > 3
    }

    /// Returns whether the ACL grants the permissions `wanted` to the account `uid`, which is not the owner. `is_in` says
    /// whether the account is in a group, where `None` is the file's group. See "Access check algorithm" in acl(5).
    pub(crate) fn permits(&self, uid: u32, is_in: impl Fn(Option<u32>) -> bool, wanted: u8) -> bool {
        let id = |entry: &[u8; 8]| u32::from_le_bytes([entry[4], entry[5], entry[6], entry[7]]);
        let [_, mask, others] = self.classes.map(|n| self.entries[n][2]);
        let grants = |entry: &[u8; 8]| entry[2] & mask & wanted == wanted;
        if let Some(own) = self
            .entries
            .iter()
            .find(|entry| entry[0] == USER && id(entry) == uid)
        {
            return grants(own);
        }
        let groups = Vec::from_iter(self.entries.iter().filter(|entry| match entry[0] {
            OWNING_GROUP => is_in(None),
            GROUP => is_in(Some(id(entry))),
            _ => false,
        }));
        if groups.is_empty() {
            return others & wanted == wanted;
        }
        groups.into_iter().any(grants)
    }

    fn with_mode(mut self, mode: u32) -> Acl {
        for (n, shift) in self.classes.into_iter().zip([6, 3, 0]) {
            self.entries[n][2] = (mode >> shift & 7) as u8;
        }
        self
    }
}

/// Applies the default ACL of `directory` to the new `node`. If the directory has no default ACL, applies `umask`
/// instead.
pub(crate) fn inherit(node: &mut Node, directory: &Node, umask: u32) {
    match Acl::of(directory, DEFAULT) {
        _ if node.kind() == Kind::Symlink => (),
        None => node.mode &= !(umask & 0o777),
        Some(default) => {
            node.mode &= !0o777 | default.mode();
            if node.kind() == Kind::Directory {
                node.extended.insert(DEFAULT.to_owned(), default.to_bytes());
            }
            if default.is_extended() {
                node.extended
                    .insert(ACCESS.to_owned(), default.with_mode(node.mode).to_bytes());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(entries: &[(u8, u8)]) -> Vec<u8> {
        let entries = entries
            .iter()
            .flat_map(|&(tag, rights)| [tag, 0, rights, 0, 9, 0, 0, 0]);
        VERSION.into_iter().chain(entries).collect()
    }

    fn shared([owner, mask, others]: [u8; 3]) -> Vec<u8> {
        bytes(&[
            (OWNER, owner),
            (USER, 7),
            (OWNING_GROUP, 5),
            (MASK, mask),
            (OTHERS, others),
        ])
    }

    #[test]
    fn a_default_acl_takes_the_place_of_the_umask() {
        let new = |directory: &Node, kind: Kind, mode| {
            let mut node = Node {
                kind: kind.into(),
                mode,
                ..Node::default()
            };
            inherit(&mut node, directory, 0o077);
            (
                node.mode,
                [ACCESS, DEFAULT].map(|name| node.extended.get(name).cloned()),
            )
        };
        let mut directory = Node::default();
        assert_eq!(new(&directory, Kind::File, 0o4666), (0o4600, [None, None]));
        directory.extended.insert(DEFAULT.to_owned(), shared([7, 7, 1]));
        assert_eq!(
            new(&directory, Kind::File, 0o666),
            (0o660, [Some(shared([6, 6, 0])), None])
        );
        assert_eq!(
            new(&directory, Kind::Directory, 0o2755),
            (0o2751, [Some(shared([7, 5, 1])), Some(shared([7, 7, 1]))])
        );
        assert_eq!(new(&directory, Kind::Symlink, 0o777), (0o777, [None, None]));
    }

    #[test]
    fn the_mode_decides_the_mask() {
        let extended = [(ACCESS.to_owned(), shared([7, 7, 7]))].into();
        let node = Node {
            mode: 0o600,
            extended,
            ..Node::default()
        };
        assert_eq!(
            Acl::of(&node, ACCESS).map(|acl| acl.to_bytes()),
            Some(shared([6, 0, 0]))
        );
    }

    #[test]
    fn the_first_class_that_matches_decides() {
        let acl = Acl::parse(&shared([7, 6, 1])).unwrap();
        let granted = |uid, is_member| [4, 2, 1].map(|wanted| acl.permits(uid, |_| is_member, wanted));
        assert_eq!(granted(9, true), [true, true, false]);
        assert_eq!(granted(8, true), [true, false, false]);
        assert_eq!(granted(8, false), [false, false, true]);
    }

    #[test]
    fn other_bytes_are_no_acl() {
        let plain = [(OWNER, 6), (OWNING_GROUP, 4), (OTHERS, 0)];
        assert_eq!(
            Acl::parse(&bytes(&plain)).map(|acl| (acl.mode(), acl.is_extended())),
            Some((0o640, false))
        );
        for wrong in [
            b"text".to_vec(),
            bytes(&plain[..2]),
            [bytes(&plain), vec![0]].concat(),
            bytes(&[(OWNER, 8), plain[1], plain[2]]),
            bytes(&[plain[2], plain[1], plain[0]]),
            bytes(&[plain[0], (USER, 7), plain[1], plain[2]]),
        ] {
            assert_eq!(Acl::parse(&wrong), None, "{wrong:?}");
        }
    }
}
