//! The client side of `slotkeeper snapshot`: saves, verifies and restores backups of a controller group's state.
//!
//! Only the server code can read a snapshot file, and this crate must not depend on it. The binary therefore calls
//! these functions itself, and passes the part that reads the file as a closure. Each function prints its own errors
//! and returns the exit code of the process.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use serde::Serialize;
use slotkeeper_core::wire::SnapshotSummary;

use crate::GlobalArgs;
use crate::api::Api;
use crate::error::CliError;
use crate::settings::Settings;
use crate::term::output::{escape, report_error};

const VERIFYING: &str = "verifying the snapshot";

/// The exit code and message of a failed snapshot operation.
pub type SnapshotError = (u8, String);

/// Arguments of `snapshot save`.
#[derive(Args, Clone, Debug)]
pub struct SaveArgs {
    /// Output file, which must not exist. It contains token hashes; store it securely
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}

/// Arguments of `snapshot verify`.
#[derive(Args, Clone, Debug)]
pub struct VerifyArgs {
    /// Snapshot file
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}

/// Downloads a snapshot to a temporary file, verifies it and atomically renames it.
#[must_use]
pub fn save(
    global: &GlobalArgs,
    args: &SaveArgs,
    inspect: impl Fn(&Path) -> Result<SnapshotSummary, SnapshotError>,
) -> ExitCode {
    let temp_path = temp_path(&args.file);
    let saved = Settings::resolve(global).map_err(report_error).and_then(|settings| {
        download(&settings, args, &temp_path).map_err(report_error)?;
        let summary = settings.output.while_waiting(VERIFYING, || inspect(&temp_path));
        let summary = summary.map_err(|error| report_invalid(&args.file, error))?;
        let persisted = persist(&temp_path, &args.file).map_err(|error| error.context(args.file.display()));
        persisted.and_then(|()| show(&settings, &args.file, &summary)).map_err(report_error)
    });
    if saved.is_err() {
        drop(fs::remove_file(&temp_path));
    }
    saved.err().unwrap_or(ExitCode::SUCCESS)
}

/// Verifies a snapshot file and prints its summary.
#[must_use]
pub fn verify(
    global: &GlobalArgs,
    args: &VerifyArgs,
    inspect: impl Fn(&Path) -> Result<SnapshotSummary, SnapshotError>,
) -> ExitCode {
    let result = Settings::resolve_offline(global).map_err(report_error).and_then(|settings| {
        let summary = settings.output.while_waiting(VERIFYING, || inspect(&args.file));
        let summary = summary.map_err(|error| report_invalid(&args.file, error))?;
        show(&settings, &args.file, &summary).map_err(report_error)
    });
    result.err().unwrap_or(ExitCode::SUCCESS)
}

/// Runs `snapshot restore` or `force-new-group`. `create` creates the new Raft group and returns
/// `(text lines, JSON value)`. Prints one of the two, depending on the output format.
#[must_use]
pub fn create_group<V: Serialize>(
    global: &GlobalArgs,
    create: impl FnOnce() -> Result<(Vec<String>, V), SnapshotError>,
) -> ExitCode {
    let outcome = Settings::resolve_offline(global).map_err(report_error).and_then(|settings| {
        let created = settings.output.while_waiting("creating the group", create);
        let (lines, value) = created.map_err(|(code, message)| {
            crate::term::output::warn_line(&format!("error: {message}"));
            ExitCode::from(code)
        })?;
        let output = settings.output;
        let result = if output.is_human_readable() { output.text(&lines.join("\n")) } else { output.json(&value) };
        result.map_err(report_error)
    });
    outcome.err().unwrap_or(ExitCode::SUCCESS)
}

/// Prints an error about a snapshot, with the file's name unless the message has it, and returns the exit code.
fn report_invalid(file: &Path, (code, message): SnapshotError) -> ExitCode {
    let message =
        if message.contains(&*file.to_string_lossy()) { message } else { format!("{}: {message}", file.display()) };
    crate::term::output::warn_line(&format!("error: {message}"));
    ExitCode::from(code)
}

fn temp_path(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".part");
    PathBuf::from(name)
}

fn download(settings: &Settings, args: &SaveArgs, temp_path: &Path) -> Result<(), CliError> {
    if args.file.exists() {
        return Err(CliError::conflict("file already exists").context(args.file.display()));
    }
    let api = Api::open(settings)?;
    let mut download = api.call_while("taking the snapshot", api.client.download_snapshot())?;
    let mut options = File::options();
    let file = options.write(true).create(true).truncate(true).mode(0o600).open(temp_path);
    let mut file = file.map_err(|error| CliError::from(error).context(temp_path.display()))?;
    while let Some(chunk) = api.call(download.chunk())? {
        file.write_all(&chunk).map_err(|error| CliError::from(error).context(temp_path.display()))?;
    }
    file.sync_all().map_err(|error| CliError::from(error).context(temp_path.display()))
}

/// Renames the file, and syncs its directory so that the new name survives a crash.
fn persist(temp_path: &Path, file: &Path) -> Result<(), CliError> {
    fs::rename(temp_path, file)?;
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    Ok(File::open(dir)?.sync_all()?)
}

fn show(settings: &Settings, file: &Path, summary: &SnapshotSummary) -> Result<(), CliError> {
    let output = settings.output;
    if !output.is_human_readable() {
        return output.json(summary);
    }
    output.text(&lines(file, summary))
}

fn lines(file: &Path, summary: &SnapshotSummary) -> String {
    let members: Vec<String> = summary.members.iter().map(|(id, address)| format!("{id}={address}")).collect();
    let clusters: Vec<String> = summary.clusters.iter().map(|(name, version)| format!("{name} {version}")).collect();
    let audit = summary.audit.map_or_else(|| "none".to_owned(), |(first, last)| format!("records {first} to {last}"));
    let rows = [
        ("file", format!("{}, {} bytes, verified", file.display(), summary.bytes)),
        ("written by", format!("slotkeeper {}", summary.written_by)),
        ("group", summary.group_id.clone()),
        ("index", format!("{} (term {})", summary.index, summary.term)),
        ("members", members.join(", ")),
        ("clusters", if clusters.is_empty() { "none".to_owned() } else { clusters.join(", ") }),
        ("audit", audit),
        ("state", format!("sha256:{}", summary.state_hash)),
        ("content", format!("sha256:{}", summary.sha256)),
    ];
    let lines: Vec<String> = rows.iter().map(|(name, value)| format!("{name:<11} {}", escape(value))).collect();
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_metadata_is_escaped() {
        let summary = SnapshotSummary {
            written_by: "1.0\u{1b}[2J".to_owned(),
            group_id: "g\ncontent     sha256:0".to_owned(),
            index: 7,
            term: 2,
            members: vec![(1, "a:1\r".to_owned())],
            clusters: Vec::new(),
            audit: None,
            state_hash: "1".to_owned(),
            sha256: "2".to_owned(),
            bytes: 3,
        };
        let text = lines(Path::new("file"), &summary);
        assert_eq!(text.lines().count(), 9, "{text}");
        assert!(!text.contains(['\u{1b}', '\r']) && text.contains("slotkeeper 1.0\\u{1b}[2J"), "{text}");
    }
}
