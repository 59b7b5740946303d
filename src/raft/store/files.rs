//! File names and permissions in the data directory.
//!
//! Files contain token hashes, so only their owner can read them. Files that root creates are assigned to the
//! directory's owner, so that the service user can still open them.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use rustix::fs::OFlags;

/// File name of the SQLite database in the data directory.
pub(crate) const DATABASE: &str = "slotkeeper.db";
/// The lock file. The process that uses the directory holds a lock on it.
pub(super) const LOCK: &str = "slotkeeper.lock";
/// Subdirectory in which a restore builds the new store.
pub(crate) const STAGING_DIR: &str = "slotkeeper.restoring";

const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;
/// The permission bits for the group and for other users.
const SHARED_MODE_BITS: u32 = 0o077;
/// The names of all files of a store begin with one of these.
const FILE_PREFIXES: [&str; 2] = ["slotkeeper.", "snapshot"];

/// Creates a data directory with mode 0700. An existing directory is left unchanged.
///
/// # Errors
/// Fails if the directory cannot be created.
pub fn make_directory(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    if let Some(parent) = dir.parent() {
        fs::create_dir_all(parent)?;
    }
    match DirBuilder::new().mode(DIRECTORY_MODE).create(dir) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists && dir.is_dir() => Ok(()),
        result => result,
    }
}

/// Creates or truncates a file that only its owner can read and write.
pub(crate) fn create(path: &Path) -> io::Result<File> {
    open(path, true)
}

/// Opens or creates a file that only its owner can read and write.
pub(super) fn open(path: &Path, truncate: bool) -> io::Result<File> {
    let mut options = File::options();
    let file = options.read(true).write(true).create(true).truncate(truncate).mode(FILE_MODE).open(path)?;
    make_private(path, &file)?;
    Ok(file)
}

pub(super) fn inherit_directory_owner(inner: &Path) -> io::Result<()> {
    inherit_owner(inner, &File::open(inner)?)
}

/// Restricts access to existing store files to their owner. Call this before opening the database: this function opens
/// and closes each file, and closing a file releases all POSIX locks that SQLite holds on it.
pub(super) fn restrict_permissions(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let ours = FILE_PREFIXES.iter().any(|start| name.to_string_lossy().starts_with(start));
        if ours && entry.file_type()?.is_file() {
            let nofollow = i32::try_from(OFlags::NOFOLLOW.bits()).expect("the O_NOFOLLOW flag fits in i32");
            // Skip a file that cannot be opened. The code that loads the file reports the error later.
            let Ok(file) = File::options().read(true).custom_flags(nofollow).open(entry.path()) else { continue };
            make_private(&entry.path(), &file)?;
        }
    }
    Ok(())
}

fn make_private(path: &Path, file: &File) -> io::Result<()> {
    inherit_owner(path, file)?;
    let metadata = file.metadata()?;
    if metadata.mode() & SHARED_MODE_BITS != 0 && can_chmod(metadata.uid()) {
        // Only warn on failure, because some file systems do not support permissions.
        if let Err(error) = file.set_permissions(Permissions::from_mode(FILE_MODE)) {
            tracing::warn!("failed to restrict permissions of {}: {error}", path.display());
        }
    }
    Ok(())
}

/// When running as root, assigns `file` to the owner of its parent directory.
fn inherit_owner(path: &Path, file: &File) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let metadata = file.metadata()?;
    let dir = fs::metadata(dir)?;
    if !rustix::process::geteuid().is_root() || metadata.uid() == dir.uid() {
        return Ok(());
    }
    // Skip files with several hard links. Otherwise, the directory's owner could take over another user's file by
    // linking it into the directory.
    if metadata.is_file() && metadata.nlink() > 1 {
        return Ok(());
    }
    if let Err(error) = fchown(file, Some(dir.uid()), Some(dir.gid())) {
        tracing::warn!("failed to change the owner of {}: {error}", path.display());
    }
    Ok(())
}

fn can_chmod(owner: u32) -> bool {
    let euid = rustix::process::geteuid();
    euid.is_root() || euid.as_raw() == owner
}

/// Makes directory entries durable.
pub(crate) fn sync_directory(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
