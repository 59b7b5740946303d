//! Helpers shared by the integration tests. Helpers that the library tests also use are in `crates/test-support`.

pub mod console;
pub mod event_stream;
pub mod harness;
pub mod linearizability;
pub mod mock_server;
pub mod network;
pub mod nodes_text;
pub mod worker;
