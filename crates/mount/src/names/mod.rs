//! Operations on directory entries: lookup, create, link, remove and rename.

pub(crate) mod exports;
pub(crate) mod listing;
pub(crate) mod long_names;
pub(crate) mod past;
pub(crate) mod spelling;

use std::sync::Arc;

use fuser::{Errno, FileAttr, FileType, Mode, Owner, RenameFlags};
use minfs_client::proto::path::MAX_PATH_BYTES;
use minfs_client::proto::v1::{
    Create, CreateSpecial, CreateUnnamed, Delete, Expected, Link, Rename, RenameWhiteout, Special, Time,
};
use minfs_client::{AttributeChange, Kind, Node, Operation, Outcome, Replace, Target};
use rustix::fs::OFlags;

use crate::attributes::metadata::Changes;
use crate::attributes::{SETGID, acl, attr_of, now, set_written};
use crate::errno::Result;
use crate::file::{RefreshReason, has};
use crate::fs::{Fs, has_user};
use crate::inodes::{Address, ChildName, InodeKind};
use crate::leases::{Effect, Name};
use crate::names::past::PAST;

const STICKY: u16 = 0o1000;

/// The placeholder name under which an `O_TMPFILE` is checked against the rights and quotas of its directory.
const UNNAMED: &str = "#unnamed";

/// Builds the attributes of a new inode.
pub(crate) fn new_node(kind: FileType, mode: Mode, owner: Owner) -> Node {
    let (kind, special) = match kind {
        FileType::Directory => (Kind::Directory, Special::None),
        FileType::Symlink => (Kind::Symlink, Special::None),
        FileType::NamedPipe => (Kind::File, Special::Fifo),
        FileType::Socket => (Kind::File, Special::Socket),
        FileType::CharDevice => (Kind::File, Special::CharacterDevice),
        FileType::BlockDevice => (Kind::File, Special::BlockDevice),
        FileType::RegularFile => (Kind::File, Special::None),
    };
    Node {
        kind: kind.into(),
        special: special.into(),
        mode: mode.bits().into(),
        uid: owner.uid,
        gid: owner.gid,
        ..Node::default()
    }
}

impl Name {
    fn new(parent: &Address, place: &ChildName, inode: Option<u64>) -> Self {
        Name {
            directory: parent.inode,
            place: place.clone(),
            inode,
        }
    }

    pub(crate) fn target(&self) -> Target {
        Target {
            directory: self.directory,
            path: self.place.name.to_string(),
        }
    }
}

impl Fs {
    pub(crate) async fn lookup(self: &Arc<Self>, place: ChildName) -> Result<FileAttr> {
        let parent = match self.what(place.parent) {
            InodeKind::Real(parent) => parent,
            InodeKind::Past(directory) => return self.lookup_moment(directory, place).await,
            InodeKind::Link(_) => return Err(Errno::ENOTDIR),
        };
        self.examine_ahead(&parent, &place.name);
        let child = self.child(&parent, &place.name).await;
        self.look_ahead(&parent);
        let node = match child {
            // A user who may read only some subdirectories is denied every other name.
            Err(Errno::ENOENT | Errno::EACCES) if &*place.name == PAST && parent.tree.id == 0 => {
                return self.lookup_past(&parent, place).await;
            }
            // The listing leaves such a name out. Samba tries other letter cases only for a name that is missing.
            Err(Errno::EACCES) if self.owners.is_personal() && self.fetch(&parent).await.is_ok() => {
                return Err(Errno::ENOENT);
            }
            node => node?,
        };
        self.found(&parent, place, &node).await
    }

    /// Registers `node` as the result of a lookup, and returns the attributes for the reply.
    pub(crate) async fn found(
        self: &Arc<Self>,
        parent: &Address,
        place: ChildName,
        node: &Node,
    ) -> Result<FileAttr> {
        // Prefer the state of an open file, because `node` may lack buffered or recently committed writes.
        let shown = match self.open_file(parent.tree.number(node.inode)) {
            Some(file) => {
                file.move_to(parent.of_child(&place.name, node));
                Some(file.attr_beside(self, node).await?)
            }
            None => None,
        };
        let attr = self.enter(parent, place, node);
        Ok(shown.unwrap_or(attr))
    }

    /// Adds `node` to the inode table and increments its lookup count. The caller must then send it to the kernel.
    pub(crate) fn enter(&self, parent: &Address, place: ChildName, node: &Node) -> FileAttr {
        let address = parent.of_child(&place.name, node);
        let attr = attr_of(parent.tree.number(node.inode), node);
        self.carry_loss(attr.ino.0, place.parent);
        self.inodes().remember(place, InodeKind::Real(address), attr);
        attr
    }

    /// Returns the attributes with which the new `node` is created. The ids of a personal mount's account mean nothing on
    /// other machines. So they are left out, and the servers use those of the mount's user.
    fn attributes_of(&self, node: &Node, inherits_group: bool) -> AttributeChange {
        let has_local_ids = !(self.owners.is_personal() && has_user(self.transfers.client()));
        AttributeChange {
            mode: Some(node.mode),
            uid: has_local_ids.then_some(node.uid),
            gid: (has_local_ids || inherits_group).then_some(node.gid),
            set_extended: node.extended.clone(),
            ..AttributeChange::default()
        }
    }

    /// Sets the timestamps of a new `node`, and applies its directory's default ACL and setgid bit. Returns the time, and
    /// whether the node has got the directory's group.
    async fn inherit(&self, parent: &Address, node: &mut Node, umask: u32) -> Result<(Time, bool)> {
        let above = self.stat(parent).await?;
        acl::inherit(node, &above, umask);
        let inherits_group = above.mode & SETGID != 0;
        if inherits_group {
            node.gid = above.gid;
            node.mode |= if node.kind() == Kind::Directory { SETGID } else { 0 };
        }
        let time = now();
        set_written(node, time);
        (node.atime, node.created) = (Some(time), Some(time));
        Ok((time, inherits_group))
    }

    /// Creates a file, directory, symbolic link or special file under the name `place`. Returns the attributes for the
    /// kernel, and the completed `node`.
    pub(crate) async fn make(
        &self,
        pid: u32,
        place: ChildName,
        mut node: Node,
        umask: u32,
    ) -> Result<(FileAttr, Node)> {
        let parent = self.present(place.parent)?;
        if node.link_to.len() > MAX_PATH_BYTES {
            return Err(Errno::ENAMETOOLONG);
        }
        let (time, inherits_group) = self.inherit(&parent, &mut node, umask).await?;
        node.extended.extend(place.attribute());
        let target = Some(parent.child(&place.name));
        let attributes = Some(self.attributes_of(&node, inherits_group));
        let operation = match node.special() {
            Special::None => Operation::Create(Create {
                target,
                kind: node.kind,
                link_to: node.link_to.clone(),
                attributes,
            }),
            special => Operation::CreateSpecial(CreateSpecial {
                target,
                special: special.into(),
                device: node.device,
                attributes,
            }),
        };
        node.name = place.name.to_string();
        node.links = (node.kind() == Kind::Directory).then_some(2);
        let effect = Effect::Create(Name::new(&parent, &place, None), node.clone().into());
        node.inode = self
            .change(pid, operation, Expected::default(), time, effect)
            .await?;
        Ok((self.enter(&parent, place, &node), node))
    }

    /// Creates and opens a file without a name. Returns its attributes and its handle.
    pub(crate) async fn create_unnamed(
        &self,
        pid: u32,
        directory: u64,
        mut node: Node,
        umask: u32,
        flags: i32,
    ) -> Result<(FileAttr, u64)> {
        let parent = self.present(directory)?;
        let (time, inherits_group) = self.inherit(&parent, &mut node, umask).await?;
        let create = Operation::CreateUnnamed(CreateUnnamed {
            target: Some(parent.child(UNNAMED)),
            attributes: Some(self.attributes_of(&node, inherits_group)),
        });
        (node.inode, node.links) = match self
            .sessions
            .change(pid, (create, Expected::default()), time)
            .await
        {
            Ok(Outcome::Created(created)) => (created.inode, Some(0)),
            Ok(_) => return Err(Errno::EIO),
            Err(errno) => return Err(errno),
        };
        let attr = attr_of(node.inode, &node);
        let what = InodeKind::Real(parent.of_child(UNNAMED, &node));
        // Register the inode under the name "/", which cannot collide with a real name.
        self.inodes()
            .remember(ChildName::new(directory, "/".as_ref()), what, attr);
        Ok((attr, self.open_created(pid, node.inode, node, flags)?))
    }

    /// Creates and opens a file. Returns its attributes and its handle.
    pub(crate) async fn create(
        self: &Arc<Self>,
        pid: u32,
        place: ChildName,
        node: Node,
        umask: u32,
        flags: i32,
    ) -> Result<(FileAttr, u64)> {
        loop {
            match self.make(pid, place.clone(), node.clone(), umask).await {
                Ok((attr, node)) => return Ok((attr, self.open_created(pid, attr.ino.0, node, flags)?)),
                Err(Errno::EEXIST) if !has(flags, OFlags::EXCL) => (),
                Err(errno) => return Err(errno),
            }
            // Another client has created the file since the kernel looked it up. Open that file instead.
            let attr = match self.lookup(place.clone()).await {
                // A personal mount does not show a name that its user may not read.
                Err(Errno::ENOENT) => match self.child(&self.present(place.parent)?, &place.name).await {
                    Err(Errno::EACCES) => return Err(Errno::EACCES),
                    Ok(_) | Err(_) => continue,
                },
                attr => attr?,
            };
            let is_allowed = node.uid == 0 || node.uid == self.shown(attr).uid && attr.perm & 0o6600 == 0o600;
            // The kernel skips permission checks for a file that it believes to be new, so open the file only if access
            // is certainly allowed. Otherwise `ESTALE` makes the kernel restart the `open`, though only once.
            let opened = if attr.kind == FileType::RegularFile && is_allowed {
                self.open_existing(pid, attr.ino.0, flags).await
            } else {
                Err(Errno::ESTALE)
            };
            return opened.inspect_err(|_| self.inodes().forget(attr.ino.0, 1));
        }
    }

    async fn open_existing(self: &Arc<Self>, pid: u32, number: u64, flags: i32) -> Result<(FileAttr, u64)> {
        if has(flags, OFlags::TRUNC) {
            self.file(number)?.truncate(self, pid, 0).await?;
        }
        Ok((
            self.getattr(number, RefreshReason::Entry).await?,
            self.open(pid, number, flags).await?,
        ))
    }

    pub(crate) async fn link(self: &Arc<Self>, pid: u32, number: u64, place: ChildName) -> Result<FileAttr> {
        let parent = self.present(place.parent)?;
        let mut address = self.present(number).map_err(|_| Errno::EXDEV)?;
        self.hand_over(Some(number)).await;
        self.prepare_for(pid, Some(number), &place).await?;
        let to = parent.child(&place.name);
        let link = Link {
            file: Some(address.handle()),
            to: Some(to.clone()),
        };
        let effect = Effect::Link(Name::new(&parent, &place, None), number);
        self.change(pid, Operation::Link(link), Expected::default(), now(), effect)
            .await?;
        address.target = to;
        self.open_file(number)
            .inspect(|file| file.move_to(address.clone()));
        self.carry_loss(number, place.parent);
        let attr = self.getattr(number, RefreshReason::Entry).await?;
        self.inodes().remember(place, InodeKind::Real(address), attr);
        Ok(attr)
    }

    /// Implements `rmdir` if `is_directory` is set, and `unlink` otherwise.
    pub(crate) async fn remove(
        self: &Arc<Self>,
        pid: u32,
        place: ChildName,
        is_directory: bool,
    ) -> Result<()> {
        let seen = self.inodes().at(&place);
        let is_sticky = self.is_sticky(&place).await?;
        let expected = Expected {
            is_directory: Some(is_directory),
            inode: seen.filter(|_| is_sticky),
            ..Expected::default()
        };
        let name = self.to_change(&place).await?;
        let removed = name.inode;
        let target = Some(name.target());
        self.note_removal(removed).await;
        let delete = Operation::Delete(Delete {
            target,
            recursive: false,
        });
        self.change(pid, delete, expected, now(), Effect::Remove(name))
            .await?;
        self.left_their_leases([removed, None]);
        self.inodes().delete(&place);
        Ok(())
    }

    pub(crate) async fn rename(
        self: &Arc<Self>,
        pid: u32,
        from: ChildName,
        to: ChildName,
        flags: RenameFlags,
        whiteout: Option<Owner>,
    ) -> Result<()> {
        let replace = match flags - RenameFlags::RENAME_WHITEOUT {
            RenameFlags::RENAME_NOREPLACE => Replace::No,
            RenameFlags::RENAME_EXCHANGE => Replace::Exchange,
            flags if flags.is_empty() => Replace::Yes,
            _ => return Err(Errno::EINVAL),
        };
        let expected = self.expected_of_rename(&from, &to, replace).await?;
        let old = self.to_change(&from).await?;
        let new = self.to_change(&to).await?;
        let source = old.target();
        let destination = new.target();
        let moving = old.inode;
        let replaced = new.inode;
        self.note_removal(replaced.filter(|_| replace == Replace::Yes))
            .await;
        self.prepare_for(pid, moving, &to).await?;
        if replace == Replace::Exchange {
            self.prepare_for(pid, replaced, &from).await?;
        }
        let outdated = from.attribute().filter(|_| from.name != to.name);
        let at = Some(source.clone());
        let new_at = Some(destination.clone());
        let (rename, effect) = match whiteout {
            None => (
                Operation::Rename(Rename {
                    from: at,
                    to: new_at,
                    replace: replace.into(),
                }),
                Effect::Rename(old.clone(), new.clone(), replace),
            ),
            Some(owner) => {
                let mut device = new_node(FileType::RegularFile, Mode::empty(), owner);
                device.extended.extend(from.attribute());
                let replaces = replace == Replace::Yes;
                let attributes = Some(self.attributes_of(&device, false));
                (
                    Operation::RenameWhiteout(RenameWhiteout {
                        from: at,
                        to: new_at,
                        replaces,
                        attributes,
                    }),
                    Effect::Whiteout(old.clone(), new.clone()),
                )
            }
        };
        let is_directory = |number| {
            self.inodes()
                .get(number)
                .is_none_or(|it| it.attr.kind == FileType::Directory)
        };
        if moving.into_iter().chain(replaced).any(is_directory) {
            self.leases.before_moving_directory();
        }
        match self.change(pid, rename, expected, now(), effect).await {
            // The kernel has already checked the file types, so another client must have replaced one of the entries.
            // `ESTALE` makes the kernel look both names up again.
            Err(Errno::EISDIR | Errno::ENOTDIR) => return Err(Errno::ESTALE),
            changed => changed?,
        };
        self.leases.moved(&old, &new);
        if replace == Replace::Exchange {
            self.leases.moved(&new, &old);
        }
        self.left_their_leases([moving, replaced]);
        let moved = self.inodes().unlink(&from);
        if replace != Replace::Exchange {
            self.inodes().delete(&to);
        }
        let exchanged = self.inodes().unlink(&to).filter(|_| replace == Replace::Exchange);
        for (number, place, target) in [(moved, to, destination), (exchanged, from, source)] {
            number.inspect(|number| self.carry_loss(*number, place.parent));
            let address = number.and_then(|number| self.inodes().relink(number, place, target));
            if let Some((file, address)) = number.and_then(|number| self.open_file(number)).zip(address) {
                file.move_to(address);
            }
        }
        if let Some((number, (attribute, _))) = moved.zip(outdated) {
            let mut changes = Changes::default();
            changes.attributes.remove_extended.push(attribute);
            // Remove the attribute that stored the old long name, unless another hard link may need it. Ignore errors:
            // the rename has succeeded, and a leftover attribute is harmless.
            if self
                .inodes()
                .get(number)
                .is_some_and(|it| it.attr.nlink == 1 || it.attr.kind == FileType::Directory)
            {
                let _ = self.set_inode(pid, number, changes).await;
            }
        }
        Ok(())
    }

    /// Returns whether the directory of `place` has the sticky bit. In such a directory, the kernel's permission check
    /// depends on who owns the file, so this fails if the kernel may have used a former owner.
    async fn is_sticky(&self, place: &ChildName) -> Result<bool> {
        let directory = place.parent;
        // The stored attributes are fresh, because the kernel has just requested them for its permission check.
        let known = self.inodes().get(directory).map(|inode| inode.attr);
        let attr = match known {
            Some(attr) => attr,
            None => attr_of(directory, &self.stat(&self.present(directory)?).await?),
        };
        let is_sticky = attr.perm & STICKY != 0;
        let file = self.inodes().at(place).filter(|_| is_sticky);
        file.map_or(Ok(()), |file| self.check_owner(file))?;
        Ok(is_sticky)
    }

    /// Returns the preconditions that the servers must verify for the kernel's permission checks of a rename to remain
    /// valid. A moved directory must be the same inode, because moving it needs permission on that directory itself.
    async fn expected_of_rename(
        &self,
        from: &ChildName,
        to: &ChildName,
        replace: Replace,
    ) -> Result<Expected> {
        let sticky = (self.is_sticky(from).await?, self.is_sticky(to).await?);
        let mut inodes = self.inodes();
        let moved = inodes.at(from);
        let replaced = inodes.at(to);
        let is_directory = moved
            .and_then(|it| inodes.get(it))
            .map(|it| it.attr.kind == FileType::Directory);
        Ok(Expected {
            is_directory,
            inode: moved.filter(|_| sticky.0 || is_directory == Some(true)),
            replaced: match replace {
                Replace::Yes => sticky.1.then_some(replaced.unwrap_or(0)),
                Replace::Exchange => replaced,
                Replace::No => None,
            },
            ..Expected::default()
        })
    }

    /// If `place` is a shortened long name, stores the full name in an extended attribute of the inode that is about to
    /// get it.
    async fn prepare_for(self: &Arc<Self>, pid: u32, number: Option<u64>, place: &ChildName) -> Result<()> {
        let Some(attribute) = place.attribute() else {
            return Ok(());
        };
        let mut changes = Changes::default();
        changes.attributes.set_extended.extend([attribute]);
        self.set_inode(pid, number.ok_or(Errno::ESTALE)?, changes).await
    }

    /// Invalidates the kernel's attributes of renamed or deleted inodes. They were cached under the lease of the old
    /// directory, which does not cover them any more.
    fn left_their_leases(&self, numbers: [Option<u64>; 2]) {
        numbers
            .into_iter()
            .flatten()
            .for_each(|number| self.notices.drop_attributes(number));
    }

    /// Prepares to remove or rename the directory entry `place`. First commits or queues the file's buffered writes, to
    /// preserve the order of the program's calls.
    async fn to_change(self: &Arc<Self>, place: &ChildName) -> Result<Name> {
        let parent = self.present(place.parent)?;
        let seen = self.inodes().at(place);
        if let Some(number) = seen {
            self.present(number)?;
        }
        let number = self.leases.inode_at(parent.inode, &place.name).or(seen);
        self.hand_over(number).await;
        Ok(Name::new(&parent, place, number))
    }
}
