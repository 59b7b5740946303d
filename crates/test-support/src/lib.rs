//! Helpers shared by the tests and benchmarks of all crates.

#[cfg(feature = "poll")]
mod clock;
#[cfg(feature = "http")]
mod http;
#[cfg(feature = "poll")]
mod poll;
mod ports;
#[cfg(feature = "redis")]
pub mod redis;
mod scale;

use std::path::PathBuf;

#[cfg(feature = "poll")]
pub use self::clock::use_idle_clock;
#[cfg(feature = "http")]
pub use self::http::http_client;
#[cfg(feature = "poll")]
pub use self::poll::{PollResult, TIMEOUT, eventually, eventually_every, until};
pub use self::ports::free_port;
pub use self::scale::cases;

/// A server implementation to test against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flavor {
    /// The `redis-server` on `PATH`.
    Redis7,
    /// Redis 8.4 or later.
    Redis8,
    /// Valkey 9.
    Valkey,
}

impl Flavor {
    /// Returns the server's executable. Panics if it is not configured.
    #[must_use]
    pub fn binary(self) -> PathBuf {
        let variable = match self {
            Self::Redis7 => return "redis-server".into(),
            Self::Redis8 => "SLOTKEEPER_TEST_REDIS84",
            Self::Valkey => "SLOTKEEPER_TEST_VALKEY",
        };
        let path = std::env::var_os(variable).filter(|path| !path.is_empty());
        path.unwrap_or_else(|| panic!("this test requires {self:?}; set {variable} to the server binary")).into()
    }
}

/// Defines one test per server for an `async fn(Flavor)`.
///
/// `test_on!(example: redis7, valkey)` defines `example::redis7` and `example::valkey`. The `redis8` and `valkey` tests
/// are ignored by default; `scripts/run-tests` runs them if the server is installed.
///
/// List one server for each migration method that the scenario uses, and the others after `matrix:`. With
/// `test_on!(example: redis7, valkey; matrix: redis8)`, only `make test-full` runs `example::matrix::redis8`.
#[macro_export]
macro_rules! test_on {
    ($test:ident: $($server:ident),+) => {
        mod $test {
            $($crate::test_on!(@server $test $server);)+
        }
    };
    ($test:ident: $($server:ident),+; matrix: $($other:ident),+) => {
        mod $test {
            use super::$test;

            $($crate::test_on!(@server $test $server);)+

            mod matrix {
                $($crate::test_on!(@server $test $other);)+
            }
        }
    };
    (@server $test:ident redis7) => {
        $crate::test_on!(@define $test redis7 Redis7);
    };
    (@server $test:ident redis8) => {
        $crate::test_on!(@define $test redis8 Redis8 #[ignore = "requires Redis 8"]);
    };
    (@server $test:ident valkey) => {
        $crate::test_on!(@define $test valkey Valkey #[ignore = "requires Valkey 9"]);
    };
    (@define $test:ident $name:ident $flavor:ident $($attribute:tt)*) => {
        #[tokio::test(flavor = "multi_thread")]
        $($attribute)*
        async fn $name() {
            super::$test($crate::Flavor::$flavor).await;
        }
    };
}
