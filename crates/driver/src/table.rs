//! The drivers `cache` and `none`. The state machine changes the slot table, so an action needs no command. The
//! [`cache`](crate::cache) module moves the values of many actions at once.

use futures::future::{BoxFuture, ready};
use slotkeeper_core::domain::{DriverKind, Topology};

use super::{Driver, DriverError, Job};

/// A driver of the given kind that moves no data.
#[derive(Clone, Copy, Debug)]
pub struct TableOnly(pub DriverKind);

impl Driver for TableOnly {
    fn kind(&self) -> DriverKind {
        self.0
    }

    fn execute<'a>(&'a self, job: &'a Job) -> BoxFuture<'a, Result<(), DriverError>> {
        if self.supports(&job.action.kind) {
            return Box::pin(ready(Ok(())));
        }
        let reason = format!("the driver {} cannot execute action {}", self.0.as_str(), job.action.id);
        Box::pin(ready(Err(DriverError::Pause(reason.into()))))
    }

    fn verify<'a>(&'a self, _topology: &'a Topology) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(ready(Ok(())))
    }
}
