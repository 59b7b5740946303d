//! Connection handling: the accept loop, framing checks and per-connection state.

pub mod context;
mod framing;
pub mod listener;
