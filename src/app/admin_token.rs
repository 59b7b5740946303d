//! Validates the options for the first admin token of a new group. The operator either supplies that token, or lets the
//! first leader generate it.

use std::path::{Path, PathBuf};

use slotkeeper_cli::text_file;

use super::args::ServeArgs;
use super::group_options::GroupMode;
use super::token_file::is_special;
use super::validation::{ConfigError, inconsistent};
use crate::controller::Bearer;
use crate::raft;

/// The source of a new group's first admin token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitialToken {
    /// The first leader generates the token.
    Generated,
    /// The operator supplied the token.
    Supplied(Bearer),
    /// The file named by `--initial-admin-token-file` does not exist. Startup continues because this member already has
    /// a Raft store, so its group may already have an admin token.
    Missing(PathBuf),
}

/// Decides where the first admin token comes from, and reads it if the operator has supplied one.
pub(super) fn initial_admin_token(args: &ServeArgs, data_dir: &Path) -> Result<InitialToken, ConfigError> {
    let Some(path) = &args.initial_admin_token_file else { return Ok(InitialToken::Generated) };
    if args.admin_token_file.is_some() {
        return Err(inconsistent("--initial-admin-token-file and --admin-token-file are mutually exclusive"));
    }
    // Only a new group needs the token, so the file may be missing once the member has a store.
    let is_missing = matches!(path.try_exists(), Ok(false));
    if is_missing && !is_new_member(data_dir) {
        return Ok(InitialToken::Missing(path.clone()));
    }
    let invalid = |reason: &str| inconsistent(format!("--initial-admin-token-file {}: {reason}", path.display()));
    let text = text_file::read(path).map_err(|error| invalid(&error.to_string()))?;
    let expected = "expected sk_first_ and 32 to 256 letters or digits, such as sk_first_$(openssl rand -hex 32)";
    Bearer::read_initial(text.trim()).map(InitialToken::Supplied).ok_or_else(|| invalid(expected))
}

/// Checks that a generated admin token can be written to `path`.
pub(super) fn check_admin_token_file(path: &Path, data_dir: &Path, mode: GroupMode) -> Result<(), ConfigError> {
    // A bare file name has an empty parent, which stands for the current directory.
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    if let Some(dir) = dir.filter(|dir| !dir.is_dir()) {
        // Fail at startup. Otherwise, the member would run, but could not create its group.
        let reason = format!("--admin-token-file {}: directory {} does not exist", path.display(), dir.display());
        return Err(inconsistent(reason));
    }
    // Only a new group writes an admin token.
    let bootstraps = mode != GroupMode::Joining && is_new_member(data_dir);
    let dir = dir.unwrap_or(Path::new("."));
    if bootstraps && !is_special(path) && rustix::fs::access(dir, rustix::fs::Access::WRITE_OK).is_err() {
        let reason = format!("--admin-token-file {}: directory {} is not writable", path.display(), dir.display());
        return Err(inconsistent(reason));
    }
    Ok(())
}

/// Returns whether `data_dir` is known to hold no member yet. An error is ignored, because opening the store reports
/// it.
fn is_new_member(data_dir: &Path) -> bool {
    matches!(raft::has_member(data_dir), Ok(false))
}
