//! Connections to Redis and Valkey servers.
//!
//! Actions get their connections from `pool`. A `connection` is opened by `handshake` from `tcp`, `tls` and `stream`,
//! and uses `log`, `reply`, `error` and `diagnosis`. Two modules keep other controllers away from the servers: `fence`
//! closes the connections of this group's former leaders, and `hold` excludes other groups and commands. `outages` and
//! `last_keys` are records about servers that the pool keeps for all actions.

pub(super) mod fence;
pub(crate) mod hold;
pub(super) mod connection;
mod diagnosis;
pub(super) mod error;
mod handshake;
pub(super) mod last_keys;
mod log;
mod outages;
pub(super) mod pool;
pub(crate) mod reply;
mod silence;
mod stream;
pub(crate) mod tcp;
pub(crate) mod tls;
