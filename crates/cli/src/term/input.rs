//! Reads the files that the user names in flags, where `-` means stdin. The size is limited, and errors name the file.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::error::CliError;

pub const INPUT_MAX_BYTES: usize = 8 << 20;

/// Reads a file, or stdin for `-`. Fails if the input exceeds [`INPUT_MAX_BYTES`].
pub fn read(path: &str) -> Result<Vec<u8>, CliError> {
    let name = if path == "-" { "stdin" } else { path };
    let unreadable = |error: io::Error| CliError::invalid(format!("{name}: {error}"));
    let bytes = if path == "-" { read_bounded(io::stdin().lock()) } else { File::open(path).and_then(read_bounded) };
    let bytes = bytes.map_err(unreadable)?;
    if bytes.len() > INPUT_MAX_BYTES {
        return Err(CliError::invalid(format!("{name}: longer than {INPUT_MAX_BYTES} bytes")));
    }
    Ok(bytes)
}

/// Like [`read`], but rejects compressed and UTF-16 input.
pub fn read_text(path: &str) -> Result<Vec<u8>, CliError> {
    let bytes = read(path)?;
    ensure_plain_text(&bytes).map_err(|error| error.context(if path == "-" { "stdin" } else { path }))?;
    Ok(bytes)
}

/// Like [`read_text`], but also requires valid UTF-8.
pub fn read_utf8(path: &str) -> Result<String, CliError> {
    String::from_utf8(read_text(path)?).map_err(|error| CliError::invalid(format!("{path}: not UTF-8: {error}")))
}

/// Fails if more than one of `files` is `-`. `flags` names the arguments for the error message.
pub fn ensure_single_stdin<'a>(
    flags: &str,
    files: impl IntoIterator<Item = Option<&'a String>>,
) -> Result<(), CliError> {
    let stdin = files.into_iter().flatten().filter(|file| *file == "-").count();
    if stdin > 1 { Err(CliError::invalid(format!("only one of {flags} can be stdin"))) } else { Ok(()) }
}

/// Detects gzip, zstd and UTF-16 by their magic bytes, to give a clearer error than the parser would.
pub fn ensure_plain_text(prefix: &[u8]) -> Result<(), CliError> {
    let is = |magic: &[u8]| prefix.starts_with(magic);
    let (encoding, hint) = if is(b"\x1f\x8b\x08") {
        ("compressed with gzip", "pipe it through gzip -dc and pass - to read stdin")
    } else if is(b"\x28\xb5\x2f\xfd") {
        ("compressed with zstd", "pipe it through zstd -dc and pass - to read stdin")
    } else if is(b"\xff\xfe") || is(b"\xfe\xff") {
        ("UTF-16", "pipe it through iconv -f UTF-16 -t UTF-8 and pass - to read stdin")
    } else {
        return Ok(());
    };
    Err(CliError::invalid(format!("input is {encoding}; {hint}")))
}

/// Returns whether every user can read the file. Returns `false` for a pipe, a device or a missing file.
pub fn is_world_readable(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o004 != 0)
}

/// Rejects a world-readable secret file.
pub fn ensure_private(path: &Path) -> Result<(), CliError> {
    if is_world_readable(path) {
        let name = path.display();
        return Err(CliError::invalid(format!("{name}: secret file is world-readable; run chmod 600 on it")));
    }
    Ok(())
}

/// Reads at most one byte more than the limit, so that the caller can tell that the input is too long.
fn read_bounded(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(INPUT_MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Removes a leading UTF-8 byte order mark.
#[must_use]
pub fn without_bom(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressed_and_utf16_input_is_detected() {
        for (prefix, expected) in [
            (&b"\x1f\x8b\x08\x00"[..], "gzip"),
            (b"\x28\xb5\x2f\xfd\x04", "zstd"),
            (b"\xff\xfes\0", "UTF-16"),
            (b"\xfe\xff\0s", "UTF-16"),
        ] {
            let message = format!("{:?}", ensure_plain_text(prefix).unwrap_err());
            assert!(message.contains(expected) && message.contains("stdin"), "{message}");
        }
        for plain in [&b""[..], b"slot,keys", b"\xef\xbb\xbfslot", b"\x1f", b"{"] {
            assert!(ensure_plain_text(plain).is_ok());
        }
    }
}
