//! The driver for clusters whose data is migrated by movers. They begin and finish each action through the API. The
//! executor only completes the rollout.

use futures::future::{BoxFuture, ready};
use slotkeeper_core::domain::{DriverKind, Topology};

use super::{Driver, DriverError, Job};

/// The driver of kind `manual`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Manual;

impl Driver for Manual {
    fn kind(&self) -> DriverKind {
        DriverKind::Manual
    }

    fn is_executor_driven(&self) -> bool {
        false
    }

    fn execute<'a>(&'a self, job: &'a Job) -> BoxFuture<'a, Result<(), DriverError>> {
        let id = job.action.id;
        Box::pin(ready(Err(DriverError::Pause(format!("action {id} must be executed by an external mover").into()))))
    }

    fn verify<'a>(&'a self, _topology: &'a Topology) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(ready(Ok(())))
    }
}
