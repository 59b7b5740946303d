//! Turns what users save into text. Every file, standard input and request body goes through here.
//!
//! Windows editors put a byte order mark before UTF-8, and PowerShell writes UTF-16. The library decodes by that mark
//! and removes it. Line ends stay as they are, because every parser accepts CRLF.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// The limit on a text that is read whole, as UTF-8.
pub const TEXT_MAX_BYTES: usize = 8 << 20;

/// Reads the file at `path`.
///
/// # Errors
/// Fails if the file cannot be opened, and as [`decode`] does.
pub fn read(path: &Path) -> io::Result<String> {
    decode(File::open(path)?)
}

/// Reads all of `source`.
///
/// # Errors
/// Fails if it is no text, or longer than [`TEXT_MAX_BYTES`]. The error does not quote it, because it may be a secret.
pub fn decode(source: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    // One byte more than the limit shows whether the text exceeds it.
    stream(source)?.take(TEXT_MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > TEXT_MAX_BYTES {
        return Err(invalid(format!("longer than {TEXT_MAX_BYTES} bytes")));
    }
    let text = String::from_utf8(bytes).map_err(|error| {
        let line = find_line(error.as_bytes(), error.utf8_error().valid_up_to());
        invalid(format!("line {line} is not UTF-8; save the text as UTF-8"))
    })?;
    // Joined files, such as a chain of certificates, have a mark each.
    Ok(text.replace("\n\u{feff}", "\n"))
}

/// Decodes `source` while it is read. Bytes that are not UTF-8 pass unchanged, because a key can be binary.
pub(crate) fn stream(source: impl Read) -> io::Result<impl BufRead> {
    let mut decoded = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(source);
    let mut start = Vec::new();
    (&mut decoded).take(6).read_to_end(&mut start)?;
    // A parser would report these as a syntax error, or take them for keys.
    let reason = match start[..] {
        [0x1f, 0x8b, 8, ..] => "compressed with gzip; pipe it through gzip -dc",
        [0x28, 0xb5, 0x2f, 0xfd, ..] => "compressed with zstd; pipe it through zstd -dc",
        [b'P', b'K', 3, 4, ..] => "a ZIP archive or a workbook; unpack it, or save it as CSV",
        [1..=127, 0, 1..=127, 0, 1..=127, 0] | [0, 1..=127, 0, 1..=127, 0, 1..=127] => {
            "UTF-16 without a byte order mark; save it as UTF-8"
        }
        _ => return Ok(BufReader::new(Cursor::new(start).chain(decoded))),
    };
    Err(invalid(format!("the input is {reason}")))
}

/// Returns the number of the line, from 1, that has the byte at `offset`.
pub(crate) fn find_line(text: &[u8], offset: usize) -> usize {
    text[..offset.min(text.len())].split(|byte| *byte == b'\n').count()
}

fn invalid(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes come from `iconv`.
    #[test]
    fn marked_text_is_decoded() {
        for bytes in [
            &b"a\xc3\xa9\nb"[..],
            b"\xef\xbb\xbfa\xc3\xa9\nb",
            b"\xef\xbb\xbfa\xc3\xa9\n\xef\xbb\xbfb",
            b"\xff\xfea\0\xe9\0\n\0b\0",
            b"\xfe\xff\0a\0\xe9\0\n\0b",
        ] {
            assert_eq!(decode(bytes).unwrap(), "aé\nb", "{bytes:?}");
        }
        for empty in [&b""[..], b"\xef\xbb\xbf", b"\xff\xfe"] {
            assert_eq!(decode(empty).unwrap(), "", "{empty:?}");
        }
    }

    #[test]
    fn other_input_is_refused_with_its_cause() {
        for (bytes, expected) in [
            (&b"\x1f\x8b\x08\x00"[..], "gzip -dc"),
            (b"\x28\xb5\x2f\xfd\x04", "zstd -dc"),
            (b"PK\x03\x04\x14\0", "workbook"),
            (b"s\0l\0o\0t\0", "UTF-16 without a byte order mark"),
            (b"\0s\0l\0o\0t", "UTF-16 without a byte order mark"),
            (b"a\n# caf\xe9\n", "line 2 is not UTF-8"),
        ] {
            let message = decode(bytes).unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        }
        assert_eq!(decode(io::repeat(b'x')).unwrap_err().to_string(), "longer than 8388608 bytes");
    }
}
