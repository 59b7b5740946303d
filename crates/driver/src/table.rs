//! The driver `cache`. The state machine changes the slot table, so an action needs no command. The
//! [`cache`](crate::cache) module moves the values of many actions at once.

use futures::future::{BoxFuture, ready};
use slotkeeper_core::domain::{DriverKind, Topology};

use super::{Driver, DriverError, Job};

/// The driver of a cache, whose actions only change the slot table.
#[derive(Clone, Copy, Debug)]
pub struct TableOnly;

impl Driver for TableOnly {
    fn kind(&self) -> DriverKind {
        DriverKind::Cache
    }

    fn execute<'a>(&'a self, job: &'a Job) -> BoxFuture<'a, Result<(), DriverError>> {
        if self.supports(&job.action.kind) {
            return Box::pin(ready(Ok(())));
        }
        let reason = format!("the driver cache cannot execute action {}", job.action.id);
        Box::pin(ready(Err(DriverError::Pause(reason.into()))))
    }

    fn verify<'a>(&'a self, _topology: &'a Topology) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(ready(Ok(())))
    }
}
