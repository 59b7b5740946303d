//! Connection handling: the accept loop, TLS, framing checks and per-connection state.

pub mod context;
mod framing;
mod handshake;
mod limiter;
pub mod listener;
