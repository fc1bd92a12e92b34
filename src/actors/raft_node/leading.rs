//! The Raft node as leader: writes the waiting proposals into the log, and confirms reads.
//!
//! A few log entries are written at a time, while the next batch fills. An allocation gets its placement before it
//! enters the log.

use actix::prelude::*;
use minfs_proto::errors::refusals;
use minfs_proto::v1::Wishes;
use minfs_raft::types::{Batch, BatchOutcome};
use minfs_state::domain::blocks::placement::MIN_CODED_BYTES;
use minfs_state::domain::command::{AllocationPlan, ClientOp, LeaseOp, MountOp, Op, Outcome, Refusal};
use minfs_state::domain::state::Tenure;
use minfs_state::encoding::{encode_batch, fit_subject_to_format, fit_to_format, format_of};

use super::consensus::{ReadIndexError, WriteError};
use super::messages::ProposeError;
use super::proposals::Proposal;
use super::{READ_ROUND_TIMEOUT, RaftNodeActor};
use crate::raft_node::settings::ReadMode;

/// How many log entries are written at a time. The next batch fills meanwhile.
const ENTRIES_IN_FLIGHT: usize = 4;

/// Files of up to this many bytes in one request are placed on the same DataServers, so that the client can send their
/// blocks in one call.
const SMALL_FILE: u64 = 256 << 10;
/// The maximum number of small files that share one placement.
const FILES_TOGETHER: usize = 32;

/// The placement of the previous small file in a command, and the number of files that share it so far.
#[derive(Default)]
struct SharedPlan(Option<(AllocationPlan, usize)>);

impl SharedPlan {
    /// Returns a placement for `size` bytes. A small file reuses the placement of the previous small file. Otherwise
    /// this calls `new`.
    fn plan(
        &mut self,
        size: u64,
        new: impl FnOnce() -> Result<AllocationPlan, Refusal>,
    ) -> Result<AllocationPlan, Refusal> {
        let is_small = |plan: &AllocationPlan| size <= SMALL_FILE.min(plan.block_size);
        match &mut self.0 {
            Some((plan, files)) if is_small(plan) && *files < FILES_TOGETHER => {
                *files += 1;
                Ok(plan.clone())
            }
            _ => {
                let plan = new()?;
                if is_small(&plan) {
                    self.0 = Some((plan.clone(), 1));
                }
                Ok(plan)
            }
        }
    }
}

impl RaftNodeActor {
    /// Writes the waiting proposals into the log.
    pub(super) fn write(&mut self, ctx: &mut Context<Self>) {
        while self.in_flight < ENTRIES_IN_FLIGHT {
            let now = crate::now();
            let planner = &mut self.planner;
            let term = self.leadership.borrow().term;
            let format = *self.format.borrow();
            let max_file_size = self.settings.max_file_size;
            let ms = now.saturating_duration_since(self.in_role_since).as_millis() as u64;
            let mut batch = self.queue.next_batch(now, |command| {
                fit_to_format(&mut command.op, format);
                fit_subject_to_format(&mut command.caller.subject, format);
                // A member of the previous release would stop at a command that is newer than the state's format.
                if format_of(command) > format {
                    return Err(ProposeError::Refused(refusals::format_not_raised().into()));
                }
                command.tenure = Some(Tenure { term, ms });
                command.max_file_size = command.op.decides_size().then_some(max_file_size);
                let mut shared = SharedPlan::default();
                let returned = match &command.op {
                    Op::Session(group) => group.returned.clone(),
                    Op::Client(_) | Op::Group(_) | Op::Upkeep(_) | Op::User(_) => Default::default(),
                };
                for (n, op) in command.op.client_ops_mut().iter_mut().enumerate() {
                    let is_staged = matches!(
                        op,
                        ClientOp::Stage { .. } | ClientOp::Allocate { staged: true, .. }
                    );
                    match op {
                        ClientOp::Allocate {
                            size, plan, wishes, ..
                        }
                        | ClientOp::Stage {
                            size, plan, wishes, ..
                        } => {
                            let logged = Wishes {
                                is_reserved: wishes.is_reserved,
                                edits: wishes.edits,
                                ..Wishes::default()
                            };
                            let mut wishes = std::mem::replace(wishes, logged);
                            // `edits` does not affect the placement, because the file's replication factor is looked up
                            // when the command is applied.
                            wishes.edits = false;
                            wishes.takes_shards &= is_staged && *size >= MIN_CODED_BYTES;
                            let mut new = || planner.plan_as(is_staged, &wishes, *size, term, now);
                            *plan = Some(match plan.take() {
                                Some(plan) => plan,
                                None if wishes == Wishes::default() => shared.plan(*size, new)?,
                                None => new()?,
                            });
                        }
                        ClientOp::Put { content, plan, .. } if plan.is_none() && !content.is_empty() => {
                            let size = content.len() as u64;
                            let new = shared.plan(size, || planner.plan(size, term, now))?;
                            planner.check_inline(&new)?;
                            *plan = Some(new);
                        }
                        ClientOp::Write(write) => {
                            let inline = write.inline_bytes() as u64;
                            write.plan = Some(planner.plan_write(inline, returned.contains(&n), term, now));
                        }
                        ClientOp::Mount(MountOp::Lease(LeaseOp::Reserve { lacks_space })) => {
                            *lacks_space = !planner.has_ample_space();
                        }
                        _ => {}
                    }
                }
                Ok(())
            });
            if batch.is_empty() {
                break;
            }
            let time_ms = self.clock.unix_ms();
            for proposal in &mut batch {
                proposal.set_time(time_ms);
                proposal.mark_sent();
            }
            let entry = Batch(encode_batch(batch.iter().map(|proposal| &proposal.command)));
            let written = self.consensus.write(entry);
            self.in_flight += 1;
            ctx.spawn(written.into_actor(self).map(move |result, actor, ctx| {
                actor.in_flight -= 1;
                actor.written(batch, result, ctx);
                actor.schedule_send(ctx);
            }));
        }
    }

    fn written(
        &mut self,
        mut batch: Vec<Proposal>,
        result: Result<BatchOutcome, WriteError>,
        ctx: &mut Context<Self>,
    ) {
        match result {
            Ok(outcomes) => {
                debug_assert_eq!(outcomes.0.len(), batch.len());
                let mut postponed = Vec::new();
                for (proposal, applied) in batch.into_iter().zip(outcomes.0) {
                    match applied {
                        Ok(Outcome::Postponed) => postponed.push(proposal),
                        applied => proposal.answer(Ok(applied)),
                    }
                }
                postponed.iter().for_each(Proposal::mark_without_effect);
                self.queue.put_back(postponed, "leadership was lost");
            }
            Err(WriteError::NotLeader) => {
                batch.iter().for_each(Proposal::mark_without_effect);
                self.queue.put_back(batch, "leadership was lost");
                self.delay_retry(ctx);
            }
            Err(WriteError::Unknown(why)) => {
                batch.iter_mut().for_each(Proposal::mark_effect_unknown);
                self.queue.put_back(batch, &why);
                self.delay_retry(ctx);
            }
        }
    }

    /// Confirms with a majority that this node leads, for the waiting reads.
    pub(super) fn confirm_reads(&mut self, ctx: &mut Context<Self>) {
        if let Some(round) = self.reads.begin_round(crate::now()) {
            let lease = self.settings.reads == ReadMode::Lease;
            let confirmed = self.consensus.read_index(lease, READ_ROUND_TIMEOUT);
            ctx.spawn(confirmed.into_actor(self).map(move |confirmed, actor, ctx| {
                let confirmed = confirmed.map_err(|error| match error {
                    ReadIndexError::NotLeader => "leadership was lost".to_owned(),
                    ReadIndexError::NoQuorum(why) => why,
                });
                actor.finish_read_round(round, confirmed, ctx);
            }));
        }
    }
}
