//! CRC16/XMODEM, the checksum that Redis Cluster hashes keys with, by the "slicing-by-N" method of Kounavis and Berry
//! (2005).
//!
//! In the usual method, each byte's table lookup must wait for the previous one. But a CRC is linear, so the checksum
//! of a block is the XOR of independent lookups, one for each byte:
//!
//! ```text
//! crc([a, b, c, d]) = crc([a, 0, 0, 0]) ^ crc([b, 0, 0]) ^ crc([c, 0]) ^ crc([d])
//! ```

/// Only the lookup tables of the `crc` crate are used. Table `k` has the checksum of each byte followed by `k` zeros.
static TABLES: crc::Crc<u16, crc::Table<16>> = crc::Crc::<u16, crc::Table<16>>::new(&crc::CRC_16_XMODEM);

/// Consumes `bytes` in the largest blocks that fit. For example, 31 bytes are split into 16, 8, 4, 1, 1 and 1.
#[inline]
pub(crate) fn crc16(bytes: &[u8]) -> u16 {
    let (blocks, rest) = bytes.as_chunks::<16>();
    let crc = blocks.iter().fold(0, add_block);
    let (blocks, rest) = rest.as_chunks::<8>();
    let crc = blocks.iter().fold(crc, add_block);
    let (blocks, rest) = rest.as_chunks::<4>();
    let crc = blocks.iter().fold(crc, add_block);
    rest.iter().copied().fold(crc, add_byte)
}

/// Continues the checksum `crc` with `block`, which has at least two bytes.
#[inline]
fn add_block<const N: usize>(crc: u16, block: &[u8; N]) -> u16 {
    // Continuing from `crc` is the same as starting from zero with `crc` added by XOR to the first two bytes.
    let [high, low] = crc.to_be_bytes();
    let mut next = crc_with_zeros(block[0] ^ high, N - 1) ^ crc_with_zeros(block[1] ^ low, N - 2);
    for (position, &byte) in block.iter().enumerate().skip(2) {
        let bytes_after = N - 1 - position;
        next ^= crc_with_zeros(byte, bytes_after);
    }
    next
}

/// Continues the checksum `crc` with one byte, by the usual method.
#[inline]
fn add_byte(crc: u16, byte: u8) -> u16 {
    let [high, _] = crc.to_be_bytes();
    crc_with_zeros(high ^ byte, 0) ^ (crc << 8)
}

/// Returns the checksum of `byte` followed by `zeros` zero bytes.
#[inline]
fn crc_with_zeros(byte: u8, zeros: usize) -> u16 {
    TABLES.table()[zeros][usize::from(byte)]
}
