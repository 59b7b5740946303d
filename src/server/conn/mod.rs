//! Connection handling below the HTTP router. Both the API port and the Raft peer port use it.
//!
//! `listener` accepts a connection, `limiter` decides whether there is room for it, and `handshake` performs TLS.
//! `http` serves the requests, with `deferred` and `link` for those that wait. `context` has the state that the
//! connection's requests share.

pub mod context;
pub mod deferred;
mod handshake;
mod http;
mod limiter;
pub mod link;
pub mod listener;
