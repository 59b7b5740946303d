//! Selects the servers that the tests run against.

use std::path::PathBuf;

use slotkeeper_test_support::Flavor;

use crate::redis::protocol::atomic::Dialect;

/// Returns the default server: `SLOTKEEPER_TEST_SERVER` if set, otherwise `redis-server`.
pub fn default_server() -> PathBuf {
    let path = std::env::var_os("SLOTKEEPER_TEST_SERVER").filter(|path| !path.is_empty());
    path.map_or_else(|| Flavor::Redis7.binary(), PathBuf::from)
}

/// Returns the server's atomic migration protocol.
pub fn dialect_of(flavor: Flavor) -> Dialect {
    match flavor {
        Flavor::Valkey => Dialect::Valkey,
        Flavor::Redis8 => Dialect::Redis,
        Flavor::Redis7 => panic!("Redis 7 does not support atomic migration"),
    }
}
