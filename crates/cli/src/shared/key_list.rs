//! Reads the list of keys of `slot of-key -` and `compare --keys`.
//!
//! A list is text with one key per line, in which blank lines do not count. With `--null` it is binary: each key ends
//! with NUL, and every other byte belongs to a key. A key has another slot with a space after it, and nobody can tell
//! whether that space was meant, so only a binary list can have such a key.

use std::io::{self, BufRead, BufReader, Read as _};

use slotkeeper_hashing::KEYS_MAX;

use crate::error::CliError;
use crate::term::input;
use crate::text_file;

const AMBIGUOUS: &str = "has a space at its start or end, or a carriage return; remove that, or if it is part of the \
                         key, pipe the list through tr '\\n' '\\0' and add --null";

/// How much a command reads at most.
#[derive(Clone, Copy)]
pub struct Limits {
    pub key_bytes: usize,
    pub list_bytes: usize,
}

/// Reads a file, or stdin for `-`. Keeps only what `convert` makes of each key, so the file need not fit in memory.
pub fn read<T>(path: &str, is_binary: bool, limits: Limits, convert: impl Fn(&[u8]) -> T) -> Result<Vec<T>, CliError> {
    let keys = input::open(path).and_then(|source| {
        if is_binary {
            split(BufReader::new(source), 0, limits, convert)
        } else {
            split(text_file::stream(source)?, b'\n', limits, convert)
        }
    });
    keys.map_err(|error| CliError::invalid(error.to_string()).context(input::name(path)))
}

fn split<T>(source: impl BufRead, terminator: u8, limits: Limits, convert: impl Fn(&[u8]) -> T) -> io::Result<Vec<T>> {
    let Limits { key_bytes, list_bytes } = limits;
    let is_text = terminator == b'\n';
    // One byte more than the limit shows whether the list exceeds it.
    let mut source = source.take(list_bytes as u64 + 1);
    let mut keys = Vec::new();
    let mut line = Vec::new();
    loop {
        line.clear();
        // Without a limit, an endless line would fill the memory. It leaves room for what is removed below.
        if (&mut source).take(key_bytes as u64 + 8).read_until(terminator, &mut line)? == 0 {
            return Ok(keys);
        }
        if source.limit() == 0 {
            return Err(io::Error::other(format!("longer than {list_bytes} bytes")));
        }
        let mut key = line.strip_suffix(&[terminator]).unwrap_or(&line);
        if is_text {
            // Joined files have a byte order mark each.
            key = key.strip_prefix("\u{feff}".as_bytes()).unwrap_or(key);
            key = key.strip_suffix(b"\r").unwrap_or(key);
            if key.trim_ascii().is_empty() {
                continue;
            }
            if key.trim_ascii().len() < key.len() || key.contains(&b'\r') {
                return Err(io::Error::other(format!("key {} {AMBIGUOUS}", keys.len() + 1)));
            }
        }
        if key.len() > key_bytes {
            return Err(io::Error::other(format!("key {} is longer than {key_bytes} bytes", keys.len() + 1)));
        }
        if keys.len() == KEYS_MAX {
            return Err(io::Error::other(format!("more than {KEYS_MAX} keys")));
        }
        keys.push(convert(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(bytes: &[u8], is_binary: bool) -> Result<Vec<String>, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        let limits = Limits { key_bytes: 8, list_bytes: 40 };
        let keys = read(file.path().to_str().unwrap(), is_binary, limits, |key| key.escape_ascii().to_string());
        keys.map_err(|error| format!("{error:?}"))
    }

    #[test]
    fn marks_line_ends_and_blank_lines_are_no_part_of_a_key() {
        for text in [
            &b"a c\nb"[..],
            b"a c\r\nb\r\n",
            b"\na c\n\r\n \t\nb\n\n",
            b"\xef\xbb\xbfa c\n\xef\xbb\xbfb\n",
            b"\xff\xfea\0 \0c\0\r\0\n\0b\0",
        ] {
            assert_eq!(keys(text, false).unwrap(), ["a c", "b"], "{text:?}");
        }
        for text in [&b"a\nb \n"[..], b"a\n\tb\n", b"a\nb\rc\r"] {
            assert!(keys(text, false).unwrap_err().contains("key 2 has a space at its start or end"), "{text:?}");
        }
        assert!(keys(b"", false).unwrap().is_empty());
        assert!(keys(b"\x1f\x8b\x08\0", false).unwrap_err().contains("gzip"));
    }

    #[test]
    fn keys_are_binary_safe() {
        assert_eq!(keys(b"a\0b\n\xff\n", false).unwrap(), [r"a\x00b", r"\xff"]);
        assert_eq!(keys(b"\xef\xbb\xbfa\r\0a\n\0\0", true).unwrap(), [r"\xef\xbb\xbfa\r", r"a\n", ""]);
        assert_eq!(keys(b"\x1f\x8b\x08\0", true).unwrap(), [r"\x1f\x8b\x08"]);
    }

    #[test]
    fn keys_and_lists_are_limited() {
        assert_eq!(keys(b"12345678\r\n", false).unwrap(), ["12345678"]);
        assert!(keys(b"a\n123456789\n", false).unwrap_err().contains("key 2 is longer than 8 bytes"));
        assert!(keys(&[b'\n'; 40], false).is_ok());
        assert!(keys(&[b'\n'; 41], false).unwrap_err().contains("longer than 40 bytes"));
    }
}
