//! Makes a command of a draft, for the present state of the model.

use std::collections::BTreeSet;
use std::rc::Rc;

use super::*;
use crate::domain::command::{Orphan, Part};
use crate::storage::tests::model::Model;
use crate::storage::tests::model::tree::{Node, Way, get};

impl Pick {
    fn of(&self, fitting: &[u64]) -> u64 {
        match self {
            Pick::Fitting(index) if !fitting.is_empty() => *index.get(fitting),
            Pick::Fitting(_) => 1,
            Pick::Number(number) => u64::from(*number),
        }
    }
}

impl Draft {
    fn needs_the_past(&self) -> bool {
        match self {
            Draft::Restore { .. } => true,
            Draft::Copy { when, .. } | Draft::CreateSnapshot { when, .. } => !matches!(when, When::Present),
            Draft::Compose { parts, .. } => parts.iter().any(|part| !matches!(part.when, When::Present)),
            _ => false,
        }
    }
}

/// The paths that a draft can choose from.
struct Paths<'m> {
    model: &'m Model,
    all: Vec<(Way, Rc<Node>)>,
}

impl Paths<'_> {
    fn way(&self, place: &Place) -> Way {
        match place {
            Place::Existing(index) if !self.all.is_empty() => index.get(&self.all).0.clone(),
            Place::Existing(_) => vec!["a".to_owned()],
            Place::In(index, name) => {
                let directories = self.all.iter().filter(|(_, node)| node.is_directory());
                let directories: Vec<_> = directories.map(|(way, _)| way.clone()).collect();
                // The root counts as two, so that there is something in it.
                let all = [vec![Way::new(); 2], directories].concat();
                [index.get(&all).as_slice(), &[(*name).to_owned()]].concat()
            }
            Place::Lost(index) => {
                let once = self.model.trees.iter().flat_map(|(_, tree)| tree.all());
                let mut lost: BTreeSet<Way> = once.map(|(way, _)| way).collect();
                lost.retain(|way| get(&self.model.present.tree, way).is_none());
                let lost: Vec<_> = lost.into_iter().collect();
                if lost.is_empty() {
                    vec!["a".to_owned()]
                } else {
                    index.get(&lost).clone()
                }
            }
            Place::Path(names) => names.iter().map(|name| (*name).to_owned()).collect(),
        }
    }

    fn target(&self, spot: &Spot) -> Target {
        let way = self.way(&spot.place);
        let text = |names: &[String]| format!("/{}", names.join("/"));
        if let Some(index) = &spot.from_directory {
            let above = self.all.iter();
            let above = above.filter(|(above, node)| node.is_directory() && way.starts_with(above));
            let above: Vec<_> = above.collect();
            if !above.is_empty() {
                let (above, node) = index.get(&above);
                return below(node.inode, &text(&way[above.len()..]));
            }
        }
        target(&text(&way))
    }

    fn moment(&self, when: &When) -> Stamp {
        match when {
            When::Present => Stamp::PRESENT,
            When::Exact(index) => *index.get(&self.model.exact_moments()),
            When::Expired => Stamp(self.model.horizon.0 / 2 + 1), // 0 means the present
        }
    }

    fn file(&self, target: &Target) -> Option<&Node> {
        let way = self.model.way_for_anyone(target, true).ok()?;
        let found = self.all.iter().find(|(known, _)| *known == way);
        found.map(|(_, node)| &**node)
    }

    fn finalize(&self, at: &Spot, staged: Option<&Pick>, size: u64, md5: u8) -> ClientOp {
        let open = self.model.present.writes.iter();
        let open = open.filter(|(_, write)| write.staged.is_some() == staged.is_some());
        let open: Vec<_> = open.map(|(first, write)| (*first, write)).collect();
        let firsts: Vec<_> = open.iter().map(|(first, _)| *first).collect();
        // In the log, 0 means a plain write.
        let first = staged.map(|pick| pick.of(&firsts).max(1));
        let write = open.iter().find(|(known, _)| Some(*known) == first);
        let target = match write.and_then(|(_, write)| write.staged.as_ref()) {
            Some((directory, name)) if !matches!(at.place, Place::Path(_)) => {
                below(*directory, &format!("/{name}"))
            }
            _ => self.target(at),
        };
        let file = self.file(&target);
        ClientOp::Finalize {
            inode: InodeId(match write {
                Some((_, write)) => write.inode,
                None => file.map_or(2, |file| file.inode),
            }),
            target,
            size,
            checksums: Checksums {
                md5: format!("{md5:032x}"),
                crc32c: md5.is_multiple_of(2).then_some(md5 as u32),
            },
            staged: first.map(BlockId),
            attributes: AttributeChange::default(),
            condition: Condition::Any,
            block_checksums: Vec::new(),
        }
    }

    /// One or two operations.
    fn ops(&self, draft: &Draft) -> Vec<ClientOp> {
        let op = match draft.clone() {
            Draft::Create { at, kind, attributes } => ClientOp::Create {
                target: self.target(&at),
                kind,
                attributes,
            },
            Draft::Delete { at, recursive } => ClientOp::Delete {
                target: self.target(&at),
                recursive,
            },
            Draft::Rename { from, to, replace } => ClientOp::Rename {
                from: self.target(&from),
                to: self.target(&to),
                replace,
            },
            Draft::SetAttributes { at, attributes } => ClientOp::SetAttributes {
                target: self.target(&at),
                attributes,
            },
            Draft::SetRules {
                at,
                quota,
                keeps_versions,
            } => {
                let target = self.target(&at);
                let is_root = target == CleanPath::root().into();
                ClientOp::SetRules {
                    target,
                    quota,
                    // A history that keeps every version does so to its end.
                    keeps_versions: keeps_versions.filter(|keeps| *keeps || !is_root),
                }
            }
            Draft::SetReplicas { at, replicas } => ClientOp::SetReplicas {
                target: self.target(&at),
                replicas,
            },
            Draft::Copy {
                from,
                when,
                to,
                replace,
            } => {
                let (from, at) = self.target_at(&from, &when);
                ClientOp::Copy {
                    from,
                    at,
                    to: self.target(&to),
                    replace,
                    purpose: Default::default(),
                }
            }
            Draft::Restore { from, to } => ClientOp::Restore {
                from: self.target(&from),
                to: self.target(&to.unwrap_or(from)),
            },
            Draft::CreateSnapshot { name, when } => ClientOp::CreateSnapshot {
                name: name.to_owned(),
                at: self.moment(&when),
            },
            Draft::DeleteSnapshot { name } => ClientOp::DeleteSnapshot {
                name: name.to_owned(),
            },
            Draft::Allocate {
                at,
                size,
                plan,
                staged,
            } => allocation(self.target(&at), size, plan, staged),
            Draft::Finalize {
                at,
                staged,
                inode,
                size,
                md5,
                condition,
            } => self.finalize_with(self.finalize(&at, staged.as_ref(), size, md5), inode, &condition),
            Draft::Write { at, size } => return self.write(self.target(&at), size),
            Draft::Put {
                at,
                content,
                plan,
                condition,
            } => {
                let target = self.target(&at);
                ClientOp::Put {
                    checksums: Checksums {
                        md5: format!("{content:02x?}"),
                        crc32c: Some(crc32c::crc32c(&content)),
                    },
                    content: content.into(),
                    attributes: AttributeChange::default(),
                    condition: self.condition(&target, &condition),
                    plan,
                    target,
                }
            }
            Draft::Compose { at, parts, condition } => {
                let parts = parts.iter().map(|part| {
                    let (file, at) = self.target_at(&part.file, &part.when);
                    let blocks = part.blocks.clone();
                    Part::File { file, at, blocks }
                });
                let target = self.target(&at);
                let condition = self.condition(&target, &condition);
                compose(target, parts.collect(), condition)
            }
            Draft::Edit { at, size, replaced } => return self.edit(self.target(&at), size, replaced),
            Draft::DeleteForever { at, recursive } => {
                let target = self.target(&at);
                if self.model.is_clear_what_goes_with(&target) {
                    ClientOp::DeleteForever { target, recursive }
                } else {
                    ClientOp::Delete { target, recursive }
                }
            }
            Draft::Require { at, which } => {
                let target = self.target(&at);
                let version = Stamp(which.of(&self.model.changes_of(&target)));
                ClientOp::Require { target, version }
            }
            Draft::ForgetChange { at, which } => {
                let target = self.target(&at);
                let changes = self.model.changes_of(&target);
                let change = Stamp(which.of(&changes).max(1));
                ClientOp::ForgetChange { target, change }
            }
        };
        vec![op]
    }

    /// Something as it was at a moment.
    fn target_at(&self, spot: &Spot, when: &When) -> (Target, Stamp) {
        let at = self.moment(when);
        let then = Paths {
            model: self.model,
            all: self.model.tree_at(at).all(),
        };
        let spot = Spot {
            from_directory: spot.from_directory.filter(|_| at == Stamp::PRESENT),
            ..spot.clone()
        };
        (then.target(&spot), at)
    }

    fn condition(&self, target: &Target, draft: &ConditionDraft) -> Condition {
        let since = self.file(target).map_or(Stamp(7), |file| file.since);
        match draft {
            ConditionDraft::Any => Condition::Any,
            ConditionDraft::Missing => Condition::Missing,
            ConditionDraft::Fitting => Condition::Version(since),
            ConditionDraft::Wrong => Condition::Version(since.before()),
        }
    }

    fn edit(&self, target: Target, size: u64, replaced: Range<u64>) -> Vec<ClientOp> {
        let mut ops = self.write(target.clone(), size);
        let blocks = |blocks| Part::File {
            file: target.clone(),
            at: Stamp::PRESENT,
            blocks,
        };
        let written = Part::Write {
            inode: InodeId(self.model.present.next_inode),
            first: BlockId(self.model.present.next_block),
            size,
        };
        let parts = vec![blocks(0..replaced.start), written, blocks(replaced.end..u64::MAX)];
        ops[1] = compose(target, parts, Condition::Any);
        ops
    }

    /// Gives a FinalizeWrite a condition, and perhaps a wrong inode.
    fn finalize_with(&self, mut op: ClientOp, other: Option<u64>, draft: &ConditionDraft) -> ClientOp {
        if let ClientOp::Finalize {
            target,
            inode,
            condition,
            ..
        } = &mut op
        {
            *inode = other.map_or(*inode, InodeId);
            *condition = self.condition(target, draft);
        }
        op
    }

    fn write(&self, target: Target, size: u64) -> Vec<ClientOp> {
        let plan = plan_of(8, 2, &[1, 2]);
        let inode = self.model.present.next_inode;
        let first = self.model.present.next_block;
        let allocate = allocation(target.clone(), size.max(1), Some(plan), true);
        let finalize = ClientOp::Finalize {
            target,
            inode: InodeId(inode),
            size,
            checksums: md5(&format!("{first:032x}")),
            staged: Some(BlockId(first)),
            attributes: AttributeChange::default(),
            condition: Condition::Any,
            block_checksums: Vec::new(),
        };
        vec![allocate, finalize]
    }
}

fn compose(target: Target, parts: Vec<Part>, condition: Condition) -> ClientOp {
    ClientOp::Compose {
        target,
        parts,
        checksums: Checksums::default(),
        attributes: AttributeChange::default(),
        condition,
        block_checksums: Vec::new(),
    }
}

/// Makes a command of a draft.
pub fn resolve(order: &Order, model: &Model) -> Op {
    let all = model.present.tree.all();
    let paths = Paths { model, all };
    match order {
        Order::Client(draft) => match paths.ops(draft) {
            mut ops if ops.len() == 1 => Op::Client(ops.remove(0)),
            ops => Op::Group(Group { ops, atomic: true }),
        },
        Order::Group { drafts, atomic } => {
            // Otherwise the first changes of the group may decide which versions the others find.
            let drafts = drafts
                .iter()
                .filter(|draft| model.keeps_all() && !atomic || !draft.needs_the_past())
                .filter(|draft| {
                    !matches!(
                        draft,
                        Draft::DeleteForever { .. } | Draft::ForgetChange { .. } | Draft::SetReplicas { .. }
                    )
                });
            Op::Group(Group {
                ops: drafts.flat_map(|draft| paths.ops(draft)).collect(),
                atomic: *atomic,
            })
        }
        Order::Upkeep(draft) => Op::Upkeep(upkeep(draft, model)),
    }
}

fn upkeep(draft: &UpkeepDraft, model: &Model) -> UpkeepOp {
    let used = model.seen.runs.values().map(|used| &used.run);
    let used = used.flat_map(|run| run.first.0..run.first.0 + run.count);
    let used: Vec<u64> = used.collect();
    match draft.clone() {
        UpkeepDraft::AbandonWrites { runs } => {
            let open: Vec<u64> = model.present.writes.keys().copied().collect();
            UpkeepOp::AbandonWrites {
                runs: runs.iter().map(|pick| BlockId(pick.of(&open))).collect(),
            }
        }
        UpkeepDraft::RecordDelivery { delivered, dropped } => {
            let known: Vec<u64> = model.seen.contents.keys().copied().collect();
            let blocks = |picks: &[Pick]| picks.iter().map(|pick| BlockId(pick.of(&known))).collect();
            UpkeepOp::RecordDelivery {
                delivered: blocks(&delivered),
                dropped: blocks(&dropped),
            }
        }
        UpkeepDraft::MoveReplica { block, from, to } => {
            let block = block.of(&used);
            let replicas = model.replicas.get(&block).into_iter().flatten();
            let replicas: Vec<u64> = replicas.copied().map(u64::from).collect();
            UpkeepOp::MoveReplica {
                block: BlockId(block),
                from: ServerId(from.of(&replicas) as u32),
                to: ServerId(to),
            }
        }
        UpkeepDraft::AddReplica { block, to } => UpkeepOp::AddReplica {
            block: BlockId(block.of(&used)),
            to: ServerId(to),
        },
        UpkeepDraft::Admit {
            server,
            own_from,
            skipped,
        } => UpkeepOp::AdmitDataServer {
            server: ServerId(server),
            own_from: BlockId(own_from),
            next_block: BlockId(model.present.next_block + skipped),
        },
        UpkeepDraft::ReleaseGarbage { runs } => {
            let known: Vec<u64> = model.seen.garbage.keys().copied().collect();
            UpkeepOp::ReleaseGarbage {
                runs: runs.iter().map(|pick| BlockId(pick.of(&known))).collect(),
            }
        }
        UpkeepDraft::DiscardOrphans { orphans } => {
            let lost = model.lost_blocks();
            let orphan = |(block, holders): &(Pick, Vec<u32>)| Orphan {
                block: BlockId(block.of(&lost)),
                holders: holders.iter().copied().map(ServerId).collect(),
            };
            UpkeepOp::DiscardOrphans {
                orphans: orphans.iter().map(orphan).collect(),
            }
        }
        UpkeepDraft::Reclaim { limit, horizon } => {
            let moments: Vec<Stamp> = model.trees.iter().map(|(since, _)| *since).collect();
            UpkeepOp::Reclaim {
                limit,
                horizon: horizon.map_or(Stamp(0), |index| *index.get(&moments)),
            }
        }
        UpkeepDraft::Ready(op) => op,
    }
}
