//! Starts the controller's background tasks. Every member of the Raft group runs them.

use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::redis::leader_transfer;
use super::request::queue;
use super::rollouts::eta;
use super::{Controller, clock, divergence, events, expiry, members, publishing};

impl Controller {
    /// Publishes topologies, follows the group time, expires old records and looks after the group's members, until
    /// `stop` becomes true or its sender is dropped.
    #[must_use = "the handle is awaited at shutdown"]
    pub fn spawn_background(&self, stop: watch::Receiver<bool>) -> JoinHandle<()> {
        let controller = self.clone();
        // This machine's clock may be wrong. Do not trust it until `sync_loop` has learned the group time.
        self.inner.clock.require_confirmation();
        tokio::spawn(async move {
            tokio::select! {
                () = wait_for_stop(stop) => {}
                () = publishing::publish_loop(&controller) => {}
                () = events::leader_drift_loop(controller.group(), &controller.inner.leader_drift) => {}
                () = clock::sync_loop(&controller) => {}
                () = eta::measure_loop(&controller) => {}
                () = expiry::expiry_loop(&controller) => {}
                () = queue::queue_loop(&controller) => {}
                () = leader_transfer::transfer_loop(&controller) => {}
                () = divergence::compare_loop(&controller) => {}
                () = members::finish_member_changes(&controller) => {}
            }
        })
    }
}

async fn wait_for_stop(mut stop: watch::Receiver<bool>) {
    _ = stop.wait_for(|stop| *stop).await;
}
