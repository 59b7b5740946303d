//! End-to-end tests against real Redis and Valkey servers.

mod dev;
mod durability;
mod lifecycle;

use slotkeeper_test_support::free_port;
use slotkeeper_test_support::redis::{client, cluster, counters, resp, restarts, server};
