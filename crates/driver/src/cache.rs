//! The driver for caches. It changes slot ownership in the table and moves no data.

use futures::future::{BoxFuture, ready};
use slotkeeper_core::domain::{DriverKind, Topology};

use super::{Driver, DriverError, Job};

/// The `cache` driver.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cache;

impl Driver for Cache {
    fn kind(&self) -> DriverKind {
        DriverKind::Cache
    }

    fn execute<'a>(&'a self, job: &'a Job) -> BoxFuture<'a, Result<(), DriverError>> {
        let unsupported =
            || DriverError::Pause(format!("the cache driver cannot execute action {}", job.action.id).into());
        Box::pin(ready(if self.supports(&job.action.kind) { Ok(()) } else { Err(unsupported()) }))
    }

    fn verify<'a>(&'a self, _topology: &'a Topology) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(ready(Ok(())))
    }
}
