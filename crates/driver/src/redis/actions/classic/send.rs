//! Sends `CLUSTER SETSLOT` for the steps of a classic (key-by-key) migration.
//!
//! Each function takes a *probe* of the receiving server: its `CLUSTER NODES` output and its clock, as read shortly
//! before. The commands are sent in two ways:
//!
//! - `SETSLOT <slot> NODE <its own ID>` makes the server the owner, and raises its config epoch. If a stalled server
//!   ran this after its replica had been promoted, it could win the slots back and lose the replica's writes. The probe
//!   must therefore be recent, and the command carries a deadline after which the server rejects it.
//! - All other commands go in ordinary pipelines.
//!
//! A *failpoint* is a named place at which tests can pause the driver.

use std::time::Duration;

use slotkeeper_cluster_nodes::Open;
use slotkeeper_core::domain::Slot;

use super::context::Context;
use super::problems::Rejections;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::setslot::{self, SETSLOT_COST, SetSlot, set_slot};
use crate::redis::throttle::{BatchLimits, pipeline_size};

/// A node may take ownership of slots only if its last probe is at most this old. A failover takes far longer than
/// this, so it cannot have invalidated such a recent probe.
pub(super) const MAX_PROBE_AGE: Duration = Duration::from_secs(1);
/// The estimated time for which a server blocks to write `nodes.conf` after a `SETSLOT` pipeline.
const CONFIG_SAVE_COST: Duration = Duration::from_micros(80);

/// A step that sends `SETSLOT`. It only selects the names of the two failpoints around the command.
#[derive(Clone, Copy)]
pub(super) enum SetSlotStep {
    /// `IMPORTING <source>` on the target, or the `NODE <source>` that first corrects its view of the owner.
    Import,
    /// `MIGRATING <target>` on the source.
    Migrate,
    /// `NODE <target>` on the source, after the target has become the owner.
    Release,
    /// `STABLE` on the source.
    CloseSource,
    /// `STABLE` on the target.
    CloseTarget,
}

impl SetSlotStep {
    /// Returns the names of the failpoints before and after the step.
    const fn failpoints(self) -> (&'static str, &'static str) {
        match self {
            Self::Import => ("before-import", "after-import"),
            Self::Migrate => ("before-migrate", "after-migrate"),
            Self::Release => ("before-release", "after-release"),
            Self::CloseSource => ("before-close-source", "after-close-source"),
            Self::CloseTarget => ("before-close-target", "after-close-target"),
        }
    }
}

/// Fails if `probe` is too old for its node to take ownership of slots.
pub(super) fn require_recent(probe: &NodeProbe) -> Result<(), NodeError> {
    if probe.probed_at.elapsed() > MAX_PROBE_AGE {
        return Err(NodeError::Transient("the node's state was read too long ago to assign slots safely".into()));
    }
    Ok(())
}

/// Sends `SETSLOT` for `slots`, returns those that the server accepted, and records why it rejected the others.
/// `step` selects the failpoints.
pub(super) async fn set_slots(
    context: Context<'_>,
    rejections: &mut Rejections,
    server: &NodeProbe,
    slots: Vec<Slot>,
    state: SetSlot<'_>,
    step: SetSlotStep,
) -> Result<Vec<Slot>, NodeError> {
    if slots.is_empty() {
        return Ok(slots);
    }
    let errors = send_step(context, server, &slots, state, step).await?;
    Ok(rejections.record(&slots, errors))
}

/// Like [`send_setslot`], between the failpoints of `step`.
pub(super) async fn send_step(
    context: Context<'_>,
    server: &NodeProbe,
    slots: &[Slot],
    state: SetSlot<'_>,
    step: SetSlotStep,
) -> Result<Vec<Option<String>>, NodeError> {
    let failpoints = &context.pool.settings().failpoints;
    let (before, after) = step.failpoints();
    failpoints.reach(before).await;
    let errors = send_setslot(context, server, slots, state).await?;
    failpoints.reach(after).await;
    Ok(errors)
}

/// Sends `SETSLOT` for `slots`. Returns one entry per slot, in order: `None` if the server accepted the command, or
/// else the error message.
pub(super) async fn send_setslot(
    context: Context<'_>,
    server: &NodeProbe,
    slots: &[Slot],
    state: SetSlot<'_>,
) -> Result<Vec<Option<String>>, NodeError> {
    let Context { pool, job, .. } = context;
    let conn = pool.shared(&job.cluster, &server.node).await?;
    // This waits until the controller is sure to be the leader. If it is deposed, the future is dropped instead.
    job.lease.held().await;
    let mut replies = Vec::with_capacity(slots.len());
    let max_block_time = BatchLimits::of(pool, job).block_time.saturating_sub(CONFIG_SAVE_COST);
    if let SetSlot::Node(owner) = state
        && *owner == server.id
    {
        require_recent(server)?;
        replies = setslot::claim_slots(&conn, server, slots, max_block_time).await?;
    } else {
        // `SETSLOT NODE` here makes the server give up the slots. Normally, first wait until it has learned the new
        // owner through gossip. Otherwise an older gossip message can arrive after the command, and make some Redis 7
        // versions delete the keys when the slot later moves back (redis#12564).
        //
        // Skip the wait if the server also imports slots for another action. Finishing that import raises its config
        // epoch. If it still listed these slots as its own then, it would win them back from their new owner.
        let is_in_action = |open: &Open| job.action.kind.affects_slot(open.slot);
        let imports_other_slots = server.imports() && !server.open_slots().all(is_in_action);
        if !imports_other_slots && let (SetSlot::Node(owner), Some(last)) = (state, slots.last()) {
            setslot::wait_for_gossip(&conn, &job.lease, *last, owner).await?;
        }
        // These `SETSLOT` commands do not assign a slot to the server itself, so they trigger no cluster bus
        // broadcast. They are cheap enough to send in ordinary pipelines.
        for chunk in slots.chunks(pipeline_size(max_block_time, SETSLOT_COST)) {
            let commands = chunk.iter().map(|slot| set_slot(*slot, state)).collect();
            replies.extend(conn.pipeline(commands, conn.timeout()).await?);
        }
    }
    let mut errors = Vec::with_capacity(slots.len());
    for reply in replies {
        match reply {
            Ok(_) => errors.push(None),
            // A missing permission affects every slot, and no retry helps.
            Err(error_reply) if error_reply.is_denied() => return Err(conn.reply_error(error_reply).into()),
            Err(error_reply) => errors.push(Some(format!("SETSLOT failed on {}: {error_reply}", server.node))),
        }
    }
    Ok(errors)
}
