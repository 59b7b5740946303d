//! Provides the keys on which `slotkeeper compare` measures the ways to place keys on nodes.
//!
//! They come from the user's file, in which each occurrence of a key counts as one request, or from a seeded generator.
//! Only a key's hashes are kept.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read as _};

use slotkeeper_hashing::{self as hashing, KEYS_MAX, Key, KeySample};

use super::CompareKeyArgs;
use crate::error::CliError;
use crate::term::input;

const DEFAULT_SAMPLE: usize = 100_000;
const KEY_MAX_BYTES: usize = 64 * 1024;
const FILE_MAX_BYTES: u64 = 1 << 30;

pub fn sample(args: &CompareKeyArgs) -> Result<KeySample, CliError> {
    if let Some(path) = &args.keys {
        return sample_file(path, if args.null { 0 } else { b'\n' });
    }
    let count = args.sample.unwrap_or(DEFAULT_SAMPLE);
    if !(1..=KEYS_MAX).contains(&count) {
        return Err(CliError::invalid(format!("--sample {count}: expected a count in 1..={KEYS_MAX}")));
    }
    Ok(KeySample::of_generated(generate(args.seed, count as u64), args.zipf)?)
}

fn sample_file(path: &str, terminator: u8) -> Result<KeySample, CliError> {
    let name = if path == "-" { "stdin" } else { path };
    let keys = if path == "-" {
        read(io::stdin().lock(), terminator)
    } else {
        let file = File::open(path).map_err(|error| CliError::invalid(format!("{name}: {error}")))?;
        read(BufReader::new(file), terminator)
    };
    let keys = keys.map_err(|error| error.context(name))?;
    KeySample::of_trace(&keys).map_err(|error| CliError::from(error).context(name))
}

/// Returns the number of threads to compute with.
pub fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from).min(16)
}

/// Generates `count` keys in parallel. The result does not depend on the number of threads.
fn generate(seed: u64, count: u64) -> Vec<Key> {
    let parts = processors() as u64;
    std::thread::scope(|scope| {
        let part = |n| scope.spawn(move || hashing::generate(seed, n * count / parts..(n + 1) * count / parts));
        let threads: Vec<_> = (0..parts).map(part).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("hashing thread panicked")).collect()
    })
}

/// Hashes keys while reading, so that the file is never held in memory.
fn read(mut source: impl BufRead, terminator: u8) -> Result<Vec<Key>, CliError> {
    // NUL-terminated keys are binary: skip the encoding check and keep any BOM or CR.
    let is_text = terminator == b'\n';
    let prefix = source.fill_buf().map_err(|error| CliError::invalid(error.to_string()))?;
    if is_text {
        input::ensure_plain_text(prefix)?;
    }
    let bom_len = if is_text { prefix.len() - input::without_bom(prefix).len() } else { 0 };
    source.consume(bom_len);
    // One byte more than the limit shows whether the file exceeds it.
    let mut source = source.take(FILE_MAX_BYTES + 1);
    let mut keys = Vec::new();
    let mut line = Vec::new();
    loop {
        line.clear();
        // Leave room for CR and LF. Without a limit, an endless line would fill the memory.
        let limit = KEY_MAX_BYTES as u64 + 2;
        let read = (&mut source).take(limit).read_until(terminator, &mut line);
        read.map_err(|error| CliError::invalid(error.to_string()))?;
        if line.is_empty() {
            break;
        }
        if line.last() == Some(&terminator) {
            line.pop();
            if is_text && line.last() == Some(&b'\r') {
                line.pop();
            }
        }
        let number = keys.len() + 1;
        if line.len() > KEY_MAX_BYTES {
            return Err(CliError::invalid(format!("key {number} is longer than {KEY_MAX_BYTES} bytes")));
        }
        if number > KEYS_MAX {
            return Err(CliError::invalid(format!("more than {KEYS_MAX} keys")));
        }
        keys.push(Key::of(&line));
        if source.limit() == 0 {
            return Err(CliError::invalid(format!("the key file is longer than {FILE_MAX_BYTES} bytes")));
        }
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_binary_safe_and_size_limited() {
        let keys = |bytes: &[u8], terminator| read(bytes, terminator).map_err(|error| format!("{error:?}"));
        assert_eq!(Ok(vec![]), keys(b"", b'\n'));
        let two = vec![Key::of(b"a\0b"), Key::of(b"\xff")];
        assert_eq!(Ok(two.clone()), keys(b"a\0b\n\xff\n", b'\n'));
        assert_eq!(Ok(two), keys(b"a\0b\n\xff", b'\n'), "the final terminator is optional");
        assert_eq!(Ok(vec![Key::of(b"a\n"), Key::of(b"")]), keys(b"a\n\0\0", 0));
        let lines = vec![Key::of(b"a\rb"), Key::of(b"c")];
        assert_eq!(Ok(lines), keys(b"\xef\xbb\xbfa\rb\r\nc\r\n", b'\n'), "BOM and CRLF are stripped");
        assert_eq!(Ok(vec![Key::of(b"\xef\xbb\xbfa\r")]), keys(b"\xef\xbb\xbfa\r\0", 0));
        assert!(keys(b"\x1f\x8b\x08\0", b'\n').unwrap_err().contains("gzip"));
        assert_eq!(Ok(vec![Key::of(b"\x1f\x8b\x08")]), keys(b"\x1f\x8b\x08\0", 0));
        let long = vec![b'x'; KEY_MAX_BYTES + 1];
        assert!(keys(&long, b'\n').unwrap_err().contains("key 1 is longer than 65536 bytes"));
        assert_eq!(Ok(vec![Key::of(&long[1..])]), keys(&[&long[1..], b"\n"].concat(), b'\n'));
        let endless = read(BufReader::new(io::repeat(b'x')), b'\n');
        assert!(endless.is_err(), "an endless line must be rejected");
    }

    #[test]
    fn parallel_generation_matches_sequential() {
        assert_eq!(hashing::generate(3, 0..1001), generate(3, 1001));
    }
}
