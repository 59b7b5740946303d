//! Moves the values of a cache to their new owners, and fills new memcached replicas. See decision 0020.
//!
//! A *job* is one such move or fill. It runs on the leader, acts as one more client of
//! `docs/reference/cache-protocol.md`, and is safe to repeat or to cancel. [`ValueMover`] runs the jobs.
//!
//! Clients store each value under a *stored key*, which has an ownership number in front: `user:1` becomes `7:user:1`.
//! memcached allows only 250 bytes per key, so clients replace a longer key with its SHA-256 digest. Such a *hashed*
//! key looks like `7#9f86…`. A move lock is a short-lived key on a value's new owner. Jobs and clients both take it, so
//! that only one of them moves or changes the value at a time.
//!
//! | Part | Module |
//! |---|---|
//! | Move the values of a previous owner | `moves`, `move_batch` |
//! | Copy the values of a memcached primary to its replica | `fill` |
//! | The limits and the topology of a job | `job` |
//! | Tell clients that their topology is outdated | `marker` |
//! | The commands that both need | `server`, implemented by `memcached` and `redis` |
//! | The keys of a scan, on disk | `key_file` |

mod fill;
mod job;
mod key_file;
mod marker;
mod memcached;
mod move_batch;
mod moves;
mod redis;
mod server;

use futures::future::BoxFuture;
use slotkeeper_core::domain::{Address, SlotSet};

pub(crate) use self::job::CacheAccess;
pub use self::job::{Protocol, ValueJob};
pub use self::moves::Remainder;
pub use self::server::ValueError;

/// Runs jobs on the servers of one cache.
pub trait ValueMover: Send + Sync {
    /// Moves the values of `slots` from `source`, their previous owner. Returns the slots that it could not complete.
    fn move_values<'a>(
        &'a self,
        job: &'a ValueJob,
        source: &'a Address,
        slots: &'a SlotSet,
    ) -> BoxFuture<'a, Vec<Remainder>>;

    /// Copies the values that `replica` lacks from `primary`. Returns `None` if nothing was left out, and otherwise the
    /// reason why a few values are missing.
    ///
    /// Fails if a server does not reply or refuses a command, or if the replica has no room for most of the values.
    fn fill_replica<'a>(
        &'a self,
        job: &'a ValueJob,
        primary: &'a Address,
        replica: &'a Address,
    ) -> BoxFuture<'a, Result<Option<String>, ValueError>>;
}

impl ValueMover for CacheAccess {
    fn move_values<'a>(
        &'a self,
        job: &'a ValueJob,
        source: &'a Address,
        slots: &'a SlotSet,
    ) -> BoxFuture<'a, Vec<Remainder>> {
        Box::pin(moves::move_values(job, self, source, slots))
    }

    fn fill_replica<'a>(
        &'a self,
        job: &'a ValueJob,
        primary: &'a Address,
        replica: &'a Address,
    ) -> BoxFuture<'a, Result<Option<String>, ValueError>> {
        Box::pin(fill::fill_replica(job, self, primary, replica))
    }
}
