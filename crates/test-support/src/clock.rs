//! A clock for tests that measure timeouts over real sockets.

use std::time::Duration;

const TICK: Duration = Duration::from_millis(1);

/// Makes tokio's clock advance only while every task waits, so that a slow or busy machine causes no timeout.
///
/// Call this once, on a current-thread runtime. Unlike a paused clock, this one never runs ahead of real time, so it
/// does not skip to a timeout while a reply is on its way through a socket.
pub fn use_idle_clock() {
    tokio::time::pause();
    tokio::spawn(async {
        loop {
            let started = tokio::time::Instant::now();
            tokio::time::sleep(TICK).await;
            std::thread::sleep(started.elapsed());
        }
    });
}
