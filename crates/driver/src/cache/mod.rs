//! Moves the values of a cache to their new owners, and copies them to new memcached replicas. See decision 0020.
//!
//! A *job* is one such move or copy. It acts as one more client of `docs/reference/cache-protocol.md`, and is safe to
//! repeat or to cancel. [`move_values`] returns a [`Remainder`] for the slots that it could not finish, with the error.
//!
//! A cache server loses its values when it restarts, and two functions detect that. [`has_restarted`] compares the
//! server's uptime with a given period. `read_run_id` returns the process ID and start time of a memcached server,
//! which change with each restart.
//!
//! | Part | Module |
//! |---|---|
//! | Move the values of a previous owner | `moves`, `move_batch` |
//! | Copy the values of a memcached primary to its replica | `fill` |
//! | The limits and the topology of a job | `job` |
//! | The commands that both need | `server`, implemented by `memcached` and `redis` |
//! | The keys of a scan, on disk | `key_file` |

mod fill;
mod job;
mod key_file;
mod memcached;
mod move_batch;
mod moves;
mod redis;
mod server;

pub use self::fill::fill_replica;
pub use self::job::{CacheAccess, Protocol, ValueJob};
pub(crate) use self::memcached::read_run_id;
pub use self::moves::{Remainder, has_restarted, move_values};
pub use self::server::ValueError;
