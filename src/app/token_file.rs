//! Writes a generated admin token to a private file. `--admin-token-file` can also name a pipe or a device.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Writes `secret` to `path`. An existing file may hold another group's only admin token, so it is renamed and its new
/// path is returned.
pub(super) fn write_secret(path: &Path, secret: &str) -> std::io::Result<Option<PathBuf>> {
    // A pipe or a device must not be replaced by a rename.
    if is_special(path) {
        return write_to_pipe(path, secret).map(|()| None);
    }
    // Write and rename so that readers never see a partial token.
    let temp_path = path.with_extension("new");
    // Remove any leftover temporary file instead of reusing it, because its mode may not be 0600.
    match std::fs::remove_file(&temp_path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temp_path)?;
    writeln!(file, "{secret}")?;
    file.sync_all()?;
    let backup = if std::fs::metadata(path).is_ok_and(|old| old.len() > 0) { Some(backup_path(path)) } else { None };
    if let Some(backup) = &backup {
        std::fs::rename(path, backup)?;
    }
    std::fs::rename(&temp_path, path)?;
    // This is the only copy, so it must survive any power loss that the token's commit survives.
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    std::fs::File::open(dir)?.sync_all()?;
    Ok(backup)
}

/// Whether `path` is a pipe, device or socket, which must not be replaced by a rename.
pub(super) fn is_special(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
}

/// Writes to a pipe or device, waiting up to five seconds for a reader.
fn write_to_pipe(path: &Path, secret: &str) -> std::io::Result<()> {
    const TRIES: u32 = 25;
    const PAUSE: Duration = Duration::from_millis(200);
    // A blocking open would wait forever on a pipe without a reader.
    let nonblocking = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
    let open = || std::fs::OpenOptions::new().write(true).custom_flags(nonblocking).open(path);
    let mut opened = open();
    for _ in 1..TRIES {
        let no_reader = rustix::io::Errno::NXIO.raw_os_error();
        let lacks_reader = opened.as_ref().is_err_and(|error| error.raw_os_error() == Some(no_reader));
        if !lacks_reader {
            break;
        }
        std::thread::sleep(PAUSE);
        opened = open();
    }
    writeln!(opened?, "{secret}")
}

/// Returns the first unused name among `PATH.1`, `PATH.2`, and so on.
fn backup_path(path: &Path) -> PathBuf {
    let mut numbered = (1..=u32::MAX).map(|number| {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{number}"));
        PathBuf::from(name)
    });
    numbered.find(|name| !name.exists()).expect("some numbered backup file name is unused")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_token_file_is_backed_up() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.token");
        std::fs::write(&path, "").unwrap();
        assert_eq!(write_secret(&path, "one").unwrap(), None, "an empty file needs no backup");
        for (secret, number) in [("two", 1), ("three", 2)] {
            let kept = dir.path().join(format!("admin.token.{number}"));
            assert_eq!(write_secret(&path, secret).unwrap(), Some(kept));
        }
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        assert_eq!([read("admin.token"), read("admin.token.1"), read("admin.token.2")], ["three\n", "one\n", "two\n"]);
    }
}
