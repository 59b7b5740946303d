//! Runs a task only while this member is the Raft leader.
//!
//! The executor's background loops and the webhook use this, because only one member may act on the data nodes or send
//! notifications. Each term gets a new task, so nothing in memory carries over from an earlier term.

use crate::controller::Controller;

/// Runs `task` for each term in which this member is the leader, and cancels it when the term ends.
///
/// Calls `on_change` after each leadership change. Returns when the Raft group shuts down.
pub async fn run_while_leader<Task: Future<Output = ()>>(
    controller: &Controller,
    task: impl Fn(u64) -> Task,
    on_change: impl Fn(),
) {
    let mut leading = controller.leading();
    loop {
        let term = *leading.borrow_and_update();
        let changed = match term {
            None => leading.changed().await,
            Some(term) => {
                tokio::select! {
                    // Dropping the future also cancels the tasks that it owns.
                    changed = leading.changed() => changed,
                    () = task(term) => Ok(()),
                }
            }
        };
        on_change();
        if changed.is_err() {
            return;
        }
    }
}
