//! Moves the values of a cache to their new owners, and copies them to new memcached replicas. See decision 0020.
//!
//! A job acts as one more client of `docs/reference/cache-protocol.md`, and is safe to repeat or to cancel.
//!
//! | Part | Module |
//! |---|---|
//! | Move the values of a previous owner | `moves` |
//! | Copy the values of a memcached primary to its replica | `fill` |
//! | The limits and the topology of a job | `job` |
//! | The commands that both need | `server`, implemented by `memcached` and `redis` |
//! | The keys of a scan, on disk | `key_file` |

mod fill;
mod job;
mod key_file;
mod memcached;
mod moves;
mod redis;
mod server;

pub use self::fill::fill_replica;
pub use self::job::{CacheAccess, Protocol, ValueJob};
pub(crate) use self::memcached::read_run_id;
pub use self::moves::{Remainder, has_restarted, move_values};
pub use self::server::ValueError;
