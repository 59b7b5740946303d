//! Server tests that use real sockets and an in-memory substitute for the Raft group.

mod access;
mod bad_inputs;
mod deferred;
mod fan_out;
mod openapi;
mod fixture;
mod flow;
mod node_queries;
mod panics;
mod requests;
mod shutdown;
mod topology;
