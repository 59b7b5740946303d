//! End-to-end tests against real Redis and Valkey servers, and their fixtures.

mod client;
mod cluster;
mod dev;
mod durability;
mod lifecycle;
mod resp;
mod server;

use slotkeeper_test_support::free_port;
