//! Sets up the log of the local controller.
//!
//! The terminal belongs to the command's own output, so by default only errors go to stderr. If the command keeps a
//! state directory, the details go to two files there, which are rotated at a fixed size.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use tracing::Level;
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt as _};

use crate::app::args::{LogFormat, LogLevel};
use crate::app::telemetry;

/// The events of level `info` and above.
pub const MAIN_FILE: &str = "slotkeeper.log";
/// All events, including the commands sent to Redis. In a single file, those of a large move would soon displace the
/// other events.
const DEBUG_FILE: &str = "debug.log";
const FILE_MAX_BYTES: u64 = 16 << 20;

/// Logs errors, or with `verbose` also state changes, to stderr. If `dir` is given, also logs to the files there.
pub fn start(verbose: bool, dir: Option<&Path>) {
    let Some(dir) = dir else {
        let level = if verbose { LogLevel::Info } else { LogLevel::Error };
        return telemetry::start(LogFormat::Text, telemetry::filter(level));
    };
    let stderr_level = match std::env::var_os(telemetry::FILTER_VARIABLE) {
        // The user has set a filter, so show whatever passes it.
        Some(_) => Level::TRACE,
        None if verbose => Level::INFO,
        None => Level::ERROR,
    };
    let file = |name| Mutex::new(LogFile { path: dir.join(name), max_bytes: FILE_MAX_BYTES, file: None });
    let files = file(MAIN_FILE).with_max_level(Level::INFO).and(file(DEBUG_FILE));
    let writer = BoxMakeWriter::new(io::stderr.with_max_level(stderr_level).and(files));
    let filter = format!("{},slotkeeper_driver::commands=debug", telemetry::filter(LogLevel::Info));
    // `false` turns colors off, because the same text goes to the files.
    telemetry::start_with_writer(LogFormat::Text, &filter, writer, false);
}

/// A log file that is opened on the first write. At `max_bytes`, it is renamed to `NAME.log.1` and a new file is
/// started.
struct LogFile {
    path: PathBuf,
    max_bytes: u64,
    file: Option<File>,
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let open = || File::options().create(true).append(true).open(&self.path);
        let mut file = match self.file.take() {
            Some(file) => file,
            None => open()?,
        };
        if file.metadata()?.len() >= self.max_bytes {
            fs::rename(&self.path, self.path.with_extension("log.1"))?;
            file = open()?;
        }
        self.file.insert(file).write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_keeps_its_newest_lines_across_runs() {
        let dir = tempfile::tempdir().unwrap();
        for run in ["abc", "defg"] {
            let mut log = LogFile { path: dir.path().join("x.log"), max_bytes: 2, file: None };
            run.bytes().for_each(|line| log.write_all(&[line]).unwrap());
        }
        assert_eq!(["x.log.1", "x.log"].map(|name| fs::read_to_string(dir.path().join(name)).unwrap()), ["ef", "g"]);
    }
}
