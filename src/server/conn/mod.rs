//! Connection handling below the HTTP router. Both the API port and the Raft peer port use it.
//!
//! `listener` accepts a connection, `limiter` decides whether there is room for it, and `handshake` performs TLS.
//! `context` has the state that the connection's requests share.

pub mod context;
mod handshake;
mod limiter;
pub mod listener;
