//! Loopback port allocation that is safe across test processes.
//!
//! A process reserves blocks of ports with file locks and holds them until it exits, so no other test can take the port
//! of a server that is restarting.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

// These ports and their bus ports lie below the ephemeral range. They also avoid the defaults of `dev --with-redis` and
// the addresses in `tests/fixtures`.
const FIRST_PORT: u16 = 12_288;
const BLOCKS: u16 = 144;
const BLOCK_SIZE: u16 = 32;
pub(crate) const BUS_OFFSET: u16 = 10_000;

struct Block {
    unused: Range<u16>,
    _lock: File,
}

/// Reserves a port and its default cluster bus port for the lifetime of this process.
pub fn free_port() -> u16 {
    static RESERVED: Mutex<Vec<Block>> = Mutex::new(Vec::new());
    let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    loop {
        match reserved.last_mut().and_then(|block| block.unused.next()) {
            Some(port) if is_free(port) && is_free(port + BUS_OFFSET) => return port,
            Some(_) => {}
            None => reserved.push(reserve_block()),
        }
    }
}

fn reserve_block() -> Block {
    let dir = std::env::temp_dir().join(format!("slotkeeper-test-ports-{}", rustix::process::geteuid().as_raw()));
    fs::create_dir_all(&dir).unwrap();
    let start = u16::try_from(std::process::id() % u32::from(BLOCKS)).unwrap();
    for index in (start..BLOCKS).chain(0..start) {
        let first = FIRST_PORT + index * BLOCK_SIZE;
        let lock = File::create(dir.join(first.to_string())).unwrap();
        if lock.try_lock().is_ok() {
            return Block { unused: first..first + BLOCK_SIZE, _lock: lock };
        }
    }
    panic!("all port blocks in {} are locked; run fewer tests at once", dir.display());
}
