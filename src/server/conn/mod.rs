//! Connection handling: the accept loop, TLS and per-connection state.

pub mod context;
mod handshake;
mod limiter;
pub mod listener;
mod problem;
