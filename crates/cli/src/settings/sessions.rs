//! Stores the secrets of the sessions that `slotkeeper login` creates.
//!
//! Each controller URL has its own file in `~/.config/slotkeeper/sessions`, named by a hash of the URL. A secret is
//! thereby sent only to the URLs at which the user has signed in.

use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::hex;

use crate::error::CliError;

fn path_of(endpoint: &str) -> Option<PathBuf> {
    let name = hex(&Sha256::digest(endpoint.trim_end_matches('/'))[..16]);
    Some(super::config_dir()?.join("sessions").join(name))
}

/// Returns the secret that is stored for all of `endpoints`, if there is one. A command can fail over to any of them,
/// so a secret that only some have must not be used.
pub fn read(endpoints: &[String]) -> Option<String> {
    let mut secrets = endpoints.iter().map(|endpoint| std::fs::read_to_string(path_of(endpoint)?).ok());
    // There is no secret if `endpoints` is empty, or if the first file cannot be read.
    let first = secrets.next()??;
    secrets.all(|other| other.as_ref() == Some(&first)).then_some(first)
}

/// Stores a session for `endpoints`, readable only by the user.
pub fn write(endpoints: &[String], secret: &str) -> Result<(), CliError> {
    for endpoint in endpoints {
        let path = path_of(endpoint).ok_or_else(|| CliError::error("cannot store the session: HOME is not set"))?;
        let dir = path.parent().expect("the path has a directory");
        let write = || -> std::io::Result<()> {
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            // A temporary file has mode 0600, and `persist` renames it, so no reader sees a partial secret.
            let mut file = tempfile::NamedTempFile::new_in(dir)?;
            file.write_all(secret.as_bytes())?;
            file.persist(&path)?;
            Ok(())
        };
        write().map_err(|error| CliError::error(format!("cannot store the session in {}: {error}", dir.display())))?;
    }
    Ok(())
}

/// Deletes the sessions of `endpoints`.
pub fn remove(endpoints: &[String]) -> Result<(), CliError> {
    for path in endpoints.iter().filter_map(|endpoint| path_of(endpoint)).filter(|path| path.exists()) {
        std::fs::remove_file(&path).map_err(|error| CliError::from(error).context(path.display()))?;
    }
    Ok(())
}
