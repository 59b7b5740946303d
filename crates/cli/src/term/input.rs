//! Reads the files that the user names in flags, where `-` means stdin. The size is limited, and errors name the file.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::error::CliError;
use crate::text_file;

/// Reads a file, or stdin for `-`.
pub fn read(path: &str) -> Result<String, CliError> {
    open(path).and_then(text_file::decode).map_err(|error| CliError::invalid(error.to_string()).context(name(path)))
}

/// Opens a file, or stdin for `-`.
pub fn open(path: &str) -> io::Result<Box<dyn Read>> {
    Ok(if path == "-" { Box::new(io::stdin().lock()) } else { Box::new(File::open(path)?) })
}

/// Returns what messages call the input.
pub fn name(path: &str) -> &str {
    if path == "-" { "stdin" } else { path }
}

/// Fails if more than one of `files` is `-`. `flags` names the arguments for the error message.
pub fn ensure_single_stdin<'a>(
    flags: &str,
    files: impl IntoIterator<Item = Option<&'a String>>,
) -> Result<(), CliError> {
    let stdin = files.into_iter().flatten().filter(|file| *file == "-").count();
    if stdin > 1 { Err(CliError::invalid(format!("only one of {flags} can be stdin"))) } else { Ok(()) }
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
