//! Helpers shared by the integration tests. Helpers that the library tests also use are in `tests/support`.

#[cfg(feature = "server")]
pub mod event_stream;
pub mod harness;
pub mod linearizability;
#[cfg(feature = "server")]
pub mod mock_server;
#[cfg(feature = "server")]
pub mod network;
pub mod nodes_text;
