//! Maps each operation of a command to the function that implements it. Those functions are in the other modules of
//! `domain`.

use minfs_leases::table::By;

use super::lease_guard::among_mounts_of_people;
use super::{format, replaces_parts};
use crate::domain::access::{revocation, sign_ins, sign_outs, users};
use crate::domain::blocks::{checksums, coding, data_servers, epoch, replicas, replication};
use crate::domain::command::{Applied, ClientOp, Command, MountOp, Outcome, UpkeepOp};
use crate::domain::content::{align, allocations, compose, finalize, inline, write_at};
use crate::domain::history::past::ChangeContext;
use crate::domain::history::{erasure, expiry, forget, retention, shedding, thinning};
use crate::domain::mounts::{leases, locks, sessions};
use crate::domain::names::{links, namespace, rename, restore};
use crate::domain::objects::{bucket_commands, keys};
use crate::domain::tables::Tables;
use crate::domain::tree::walk::allowed;

pub(super) fn perform_client_op<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    op: &ClientOp,
    command: &Command,
) -> Result<Applied, T::Error> {
    match op {
        ClientOp::Create {
            target,
            kind,
            attributes,
        } => namespace::create(tables, context, target, kind, attributes),
        ClientOp::Delete { target, recursive } => namespace::delete(tables, context, target, *recursive),
        ClientOp::Rename { from, to, replace } => rename::rename(tables, context, from, to, *replace),
        ClientOp::SetAttributes { target, attributes } => {
            namespace::set_attributes(tables, context, target, attributes)
        }
        ClientOp::SetRules {
            target,
            quota,
            keeps_versions,
        } => namespace::set_rules(tables, context, target, *quota, *keeps_versions),
        ClientOp::SetReplicas { target, replicas } => {
            finalize::set_replicas(tables, context, target, *replicas)
        }
        ClientOp::Copy {
            from,
            at,
            to,
            replace,
            purpose,
        } => restore::copy(tables, context, from, *at, to, *replace, *purpose),
        ClientOp::Restore { from, to } => restore::restore(tables, context, from, to),
        ClientOp::CreateSnapshot { name, at } => expiry::create_snapshot(tables, context, name, *at),
        ClientOp::DeleteSnapshot { name } => expiry::delete_snapshot(tables, context, name),
        ClientOp::Allocate {
            target,
            size,
            before,
            plan,
            staged,
            wishes,
            block_checksums,
        } => {
            let request = allocations::Request {
                block_checksums,
                size: *size,
                before: *before,
                plan: plan.as_ref(),
                staged: *staged,
                is_reserved: wishes.is_reserved,
                edits: wishes.edits,
            };
            allocations::allocate(tables, context, target, request)
        }
        ClientOp::Abandon { inode, first } => allocations::give_up(tables, context, *inode, *first),
        ClientOp::Finalize {
            target,
            inode,
            size,
            checksums,
            staged,
            attributes,
            condition,
            block_checksums,
        } => {
            let content = finalize::WrittenContent {
                block_checksums,
                inode: *inode,
                size: *size,
                checksums,
                staged: *staged,
                attributes,
                condition: *condition,
            };
            finalize::finalize(tables, context, target, content)
        }
        ClientOp::Put {
            target,
            content,
            checksums,
            attributes,
            condition,
            plan,
        } => {
            let new = inline::NewContent {
                content,
                checksums,
                attributes,
                condition: *condition,
                plan: plan.as_ref(),
            };
            inline::put(tables, context, target, new)
        }
        ClientOp::Compose {
            target,
            parts,
            checksums,
            attributes,
            condition,
            block_checksums,
        } => {
            let composition = compose::Composition {
                block_checksums,
                parts,
                checksums,
                attributes,
                condition: *condition,
                max_size: command.max_file_size,
                is_judged_later: replaces_parts(command),
            };
            compose::compose(tables, context, target, composition)
        }
        ClientOp::DeleteForever { target, recursive } => {
            namespace::delete_forever(tables, context, target, *recursive)
        }
        ClientOp::ErasePast { target, until } => erasure::erase_past(tables, context, target, *until),
        ClientOp::SetRetention { target, keep_ms } => retention::set(tables, context, target, *keep_ms),
        ClientOp::Align { target } => align::align(tables, context, target),
        ClientOp::Require { target, version } => namespace::require(tables, context, target, *version),
        ClientOp::ForgetChange { target, change } => forget::forget_change(tables, context, target, *change),
        ClientOp::MoveInside { target } => keys::move_inside(tables, context, target),
        ClientOp::DeleteObject {
            bucket,
            key,
            condition,
            imported,
        } => keys::delete_object(tables, context, bucket, key, *condition, imported),
        ClientOp::DeleteVersion {
            bucket,
            key,
            id,
            expired,
            bypass_governance,
        } => keys::delete_version(tables, context, bucket, key, id, *expired, *bypass_governance),
        ClientOp::ConfigureBucket {
            bucket,
            access,
            object_lock,
        } => bucket_commands::configure(
            tables,
            context,
            command.tenure,
            bucket,
            access.as_deref(),
            *object_lock,
        ),
        ClientOp::ChangeVersion(change) => bucket_commands::change_version(tables, context, change),
        ClientOp::Stage {
            file,
            ahead,
            size,
            plan,
            wishes: _,
        } => write_at::stage(tables, context, file, *ahead, *size, plan.as_ref()),
        ClientOp::Write(write) => {
            allowed!(locks::check_not_revoked(tables, context, &write.file)?);
            write_at::write(tables, context, write, command.max_file_size)
        }
        ClientOp::Mount(op) => perform_mount_op(tables, context, op, command),
    }
}

fn perform_mount_op<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    op: &MountOp,
    command: &Command,
) -> Result<Applied, T::Error> {
    match op {
        MountOp::OpenSession => sessions::open(tables, &command.caller.subject),
        MountOp::CloseSession => {
            let session = allowed!(locks::session_of(tables, context)?);
            sessions::end(tables, session.id).map(|()| Ok(Outcome::Changed))
        }
        MountOp::CreateUnnamed { target, attributes } => {
            allowed!(locks::session_of(tables, context)?);
            links::create_unnamed(tables, context, target, attributes)
        }
        MountOp::RenameWhiteout {
            from,
            to,
            replaces,
            attributes,
        } => links::rename_whiteout(tables, context, from, to, *replaces, attributes),
        MountOp::Link { file, to } => links::link(tables, context, file, to),
        MountOp::SetInode {
            file,
            attributes,
            mtime,
            atime,
        } => links::set_inode(tables, context, file, attributes, *mtime, *atime),
        MountOp::Lease(op) => leases::change(tables, context, op),
        MountOp::Pin(file) => locks::pin(tables, context, file),
        MountOp::Unpin(inode) => {
            let session = allowed!(locks::session_of(tables, context)?);
            locks::release_hold(tables, session.id, *inode).map(|()| Ok(Outcome::Changed))
        }
        MountOp::Lock { file, lock, action } => locks::lock(tables, context, file, *lock, *action),
    }
}

pub(super) fn perform_upkeep_op<T: Tables>(
    tables: &mut T,
    now: i64,
    op: &UpkeepOp,
) -> Result<Applied, T::Error> {
    match op {
        UpkeepOp::AbandonWrites { runs } => allocations::abandon(tables, now, runs),
        UpkeepOp::ReviewWrites { runs } => allocations::review(tables, now, runs),
        UpkeepOp::ExpireEarly { entries } => expiry::expire_early(tables, now, entries),
        UpkeepOp::Thin { entries } => thinning::thin(tables, now, entries),
        UpkeepOp::ShedContent { entries } => shedding::shed(tables, now, entries),
        UpkeepOp::RecordDelivery { delivered, dropped } => {
            inline::record_delivery(tables, now, delivered, dropped)
        }
        UpkeepOp::MoveReplica { block, from, to } => match block.shard() {
            Some(shard) => coding::move_shard(tables, shard, *from, *to),
            None => replicas::move_replica(tables, *block, *from, *to),
        },
        UpkeepOp::DisputeBlocks { blocks } => checksums::dispute(tables, blocks),
        UpkeepOp::SealBlocks { checksums: lists } => checksums::seal_written(tables, lists),
        UpkeepOp::SetErasure(erasure) => coding::set_erasure(tables, *erasure),
        UpkeepOp::SetStorage { runs } => coding::set_storage(tables, runs),
        UpkeepOp::AddReplica { block, to } => replicas::add_replica(tables, *block, *to),
        UpkeepOp::SetReplication { runs, replicas } => replication::set_of_pieces(tables, runs, *replicas),
        UpkeepOp::PlaceBlocks { runs } => replicas::place_blocks(tables, runs),
        UpkeepOp::RegisterDataServer { id, addr, own_from } => {
            data_servers::register(tables, id, addr, *own_from)
        }
        UpkeepOp::AdmitDataServer {
            server,
            own_from,
            next_block,
        } => data_servers::admit(tables, *server, *own_from, *next_block),
        UpkeepOp::SetDataServerStatus { server, status } => {
            data_servers::set_status(tables, *server, *status)
        }
        UpkeepOp::SetDataServerZone { server, zone } => data_servers::set_zone(tables, *server, zone),
        UpkeepOp::SetDataServerAssembles {
            server,
            assembles,
            wide,
        } => data_servers::set_assembles(tables, *server, *assembles, *wide),
        UpkeepOp::SetDataServerEncryption { server, encryption } => {
            data_servers::set_encryption(tables, *server, encryption)
        }
        UpkeepOp::RequireEncryption(is_required) => data_servers::require_encryption(tables, *is_required),
        UpkeepOp::SetDataServerMode { server, mode } => data_servers::set_mode(tables, *server, *mode),
        UpkeepOp::ReleaseGarbage { runs } => replicas::release_garbage(tables, runs),
        UpkeepOp::DiscardOrphans { orphans } => replicas::discard_orphans(tables, now, orphans),
        UpkeepOp::Reclaim { limit, horizon } => expiry::reclaim(tables, now, *limit, *horizon),
        UpkeepOp::SetSignOnRules(rules) => {
            among_mounts_of_people(tables, now, None, |tables| sign_ins::set_rules(tables, rules))
        }
        UpkeepOp::RecordToken(token) => among_mounts_of_people(tables, now, token.token.as_ref(), |tables| {
            sign_ins::record(tables, now, token)
        }),
        UpkeepOp::RevokePeople(people) => among_mounts_of_people(tables, now, None, |tables| {
            revocation::revoke(tables, now, people)
        }),
        UpkeepOp::SignOut(session) => sign_outs::add(tables, now, session),
        UpkeepOp::AskMountsToFlush => leases::ask_to_flush(tables, now),
        UpkeepOp::NoteKeyUses { keys } => users::note_uses(tables, now, keys),
        UpkeepOp::ResealKey { user, id, sealed } => users::reseal(tables, user, id, sealed),
        UpkeepOp::TidySessions { ended, through } => sessions::tidy(tables, now, ended, *through),
        UpkeepOp::RecallLeases {
            directories,
            need,
            is_soft: true,
        } => leases::ask_for(tables, now, directories, *need),
        UpkeepOp::RecallLeases {
            directories,
            need,
            is_soft: false,
        } => {
            let needs = directories.iter().map(|directory| (directory.0, *need));
            leases::recall(
                tables,
                By {
                    session: 0,
                    now_ms: now,
                },
                needs,
            )
            .map(|()| Ok(Outcome::Changed))
        }
        UpkeepOp::RevokeLeases(revocation) => leases::revoke(tables, now, *revocation),
        UpkeepOp::AddServedTime { ms } => expiry::add_served_time(tables, *ms),
        UpkeepOp::BeginEpoch { skip } => {
            allowed!(epoch::begin(tables, *skip)?);
            sessions::end_all(tables)?;
            Ok(Ok(Outcome::Changed))
        }
        UpkeepOp::SkipBlocks { skip } => epoch::skip_blocks(tables, *skip),
        UpkeepOp::RaiseFormat { format } => format::raise(tables, *format),
    }
}
