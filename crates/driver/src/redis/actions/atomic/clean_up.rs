//! Cancels the leftover *tasks*, the servers' own transfer jobs, when a move ends without all its slots. A Redis target
//! would otherwise retry indefinitely and could move the slots much later.

use std::sync::Arc;

use slotkeeper_core::domain::{Slot, TopologyShard};

use super::cancel::{cancel_export, cancel_failed_exports, cancel_import, unknown_status};
use super::capability::DialectCache;
use crate::Job;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::probe::probe_primary;
use crate::redis::protocol::atomic::Dialect;

impl DialectCache {
    /// Cancels all tasks for `slots`.
    ///
    /// # Errors
    /// Returns the reason why the slots may still move.
    pub(crate) async fn cancel_tasks(
        &self,
        pool: &Arc<ConnectionPool>,
        job: &Job,
        (from, to): (&TopologyShard, &TopologyShard),
        slots: &[Slot],
    ) -> Result<(), String> {
        let (source, target) = futures::join!(
            probe_primary(pool, job.into(), from, &from.primary.id, &[]),
            probe_primary(pool, job.into(), to, &to.primary.id, &[])
        );
        if let Ok(source) = &source
            && !source.knows_shard(to)
        {
            // A target that was removed from the cluster cannot receive slots.
            return Ok(());
        }
        let node = target.as_ref().map_or(&to.primary, |probe| &probe.node).clone();
        let dialect = match self.query_or_cached(pool, job, to, target).await {
            Ok(dialect) => dialect,
            // The target's protocol is unknown, but an earlier leader may have started a task there. Assume that the
            // target uses the same protocol as the source.
            Err(_) => self
                .query_or_cached(pool, job, from, source.clone())
                .await
                .map_err(|error| unknown_status(&node, &error.reason().message))?,
        };
        // A server without atomic migration has no tasks.
        let Some(dialect) = dialect else { return Ok(()) };
        match (dialect, source) {
            (Dialect::Valkey, Ok(source)) => cancel_export(pool, job, &source, slots).await,
            (Dialect::Redis, Ok(source)) => {
                cancel_import(pool, job, dialect, &node, slots).await?;
                let result = cancel_failed_exports(pool, job, &source.node, slots).await;
                result.map_err(|error| unknown_status(&source.node, &error.reason().message))
            }
            // Only the source can cancel a Valkey task, so there this merely checks that the target has none.
            (_, Err(_)) => cancel_import(pool, job, dialect, &node, slots).await,
        }
    }
}
