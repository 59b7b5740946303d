//! CRC16/XMODEM, 16 bytes at a time.
//!
//! The `crc16` crate takes one byte after the other, so each lookup waits for the one before it. This checksum is
//! linear, so that of a block is also the XOR of what its bytes contribute, and those lookups run in parallel.

use std::array;
use std::sync::LazyLock;

use crc16::{State, XMODEM};

const BLOCK_BYTES: usize = 16;

/// `TABLES[zeros][byte]` is the checksum of `byte`, followed by that many zero bytes.
static TABLES: LazyLock<[[u16; 256]; BLOCK_BYTES]> = LazyLock::new(|| {
    array::from_fn(|zeros| {
        let mut table = [0; 256];
        let mut message = [0; BLOCK_BYTES];
        for (byte, entry) in (0..=u8::MAX).zip(&mut table) {
            message[0] = byte;
            *entry = State::<XMODEM>::calculate(&message[..=zeros]);
        }
        table
    })
});

#[inline]
pub(super) fn compute(bytes: &[u8]) -> u16 {
    let tables = &*TABLES;
    let of_block =
        |block: &[u8]| block.iter().rev().zip(tables).fold(0, |sum, (&byte, table)| sum ^ table[usize::from(byte)]);
    let (head, blocks) = bytes.as_rchunks::<BLOCK_BYTES>();
    blocks.iter().fold(of_block(head), |sum, block| {
        let [high, low] = sum.to_be_bytes();
        of_block(&block[2..])
            ^ tables[BLOCK_BYTES - 1][usize::from(block[0] ^ high)]
            ^ tables[BLOCK_BYTES - 2][usize::from(block[1] ^ low)]
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn checksum_equals_that_of_single_bytes(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            prop_assert_eq!(compute(&bytes), State::<XMODEM>::calculate(&bytes));
        }
    }
}
