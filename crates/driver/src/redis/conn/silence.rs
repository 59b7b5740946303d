//! Remembers the addresses that have just ignored a connection request, as that of a deleted pod does.
//!
//! Planning and running a repair dials a dead node about a dozen times, one after another, while clients wait. Only the
//! first attempt therefore gets the caller's whole time limit.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

/// An attempt that is given up after this long has met silence. Linux has repeated its request by then.
const SILENCE_MIN: Duration = Duration::from_millis(1_100);
/// The time limit for a silent address, which exceeds the round trip between continents.
const SHORT_TIMEOUT: Duration = Duration::from_millis(400);
/// After this time, an address gets a whole attempt again.
const MEMORY: Duration = Duration::from_secs(20);

/// When each address was found to be silent.
static SILENT: Mutex<BTreeMap<SocketAddr, Instant>> = Mutex::new(BTreeMap::new());

/// Connects to `address`. The caller sets the time limit, but an address that has just been silent gets a shorter one.
pub(super) async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let was_silent = SILENT.lock().get(&address).is_some_and(|since| since.elapsed() < MEMORY);
    if was_silent {
        let Ok(result) = timeout(SHORT_TIMEOUT, TcpStream::connect(address)).await else {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "connection attempts time out"));
        };
        SILENT.lock().remove(&address);
        return result;
    }
    let mut attempt = Attempt { address, started: Instant::now(), has_ended: false };
    let result = TcpStream::connect(address).await;
    attempt.end();
    result
}

/// Notices that the caller has given up, which it does by dropping the future.
struct Attempt {
    address: SocketAddr,
    started: Instant,
    has_ended: bool,
}

impl Attempt {
    const fn end(&mut self) {
        self.has_ended = true;
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if !self.has_ended && self.started.elapsed() >= SILENCE_MIN {
            let mut silent = SILENT.lock();
            silent.retain(|_, since| since.elapsed() < MEMORY);
            silent.insert(self.address, Instant::now());
        }
    }
}
