//! Sets up the log of a controller, as text or JSON, with the `tracing` crate.
//!
//! Each command that runs a controller calls [`start`] or [`start_with_writer`] once. The log is kept readable by
//! giving libraries a less verbose level, and by limiting warnings that repeat. [`report`] bypasses all filters, for
//! messages that the operator must see, and also works before the log is set up.

use std::collections::HashMap;
use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

use super::args::{LogFormat, LogLevel};
use crate::raft::REPEATING_TARGETS;

pub const FILTER_VARIABLE: &str = "SLOTKEEPER_LOG";
/// Minimum interval between repeated warnings from the same call site.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the `tracing` filter for `level`. Libraries get a less verbose level, so that their messages do not bury
/// those of the controller.
pub const fn filter(level: LogLevel) -> &'static str {
    match level {
        LogLevel::Error => "error",
        LogLevel::Warn => "warn",
        LogLevel::Info => "info,openraft=warn",
        LogLevel::Debug => "info,openraft=warn,slotkeeper=debug",
        LogLevel::Trace => "info,openraft=debug,slotkeeper=trace",
    }
}

/// Initializes logging. `SLOTKEEPER_LOG` (for example `info,slotkeeper=debug`) replaces the default filter and disables
/// the suppression of repeated openraft warnings.
pub fn start(format: LogFormat, default_filter: &str) {
    start_with_writer(format, default_filter, BoxMakeWriter::new(std::io::stderr), std::io::stderr().is_terminal());
}

/// Like [`start`], with another destination than stderr.
pub fn start_with_writer(format: LogFormat, default_filter: &str, writer: BoxMakeWriter, has_colors: bool) {
    let env_filter = EnvFilter::try_from_env(FILTER_VARIABLE).ok();
    let repeats = RepeatFilter { verbose_raft: env_filter.is_some(), last_logged: Mutex::default() };
    let filter = env_filter.unwrap_or_else(|| {
        let mut directives = vec![default_filter.to_owned()];
        // openraft warns about every failed request to a peer. The `raft` module already logs each outage once.
        directives.extend(REPEATING_TARGETS.iter().map(|target| format!("{target}=error")));
        EnvFilter::new(directives.join(","))
    });
    // Ignore failed log writes, for example on a full disk. By default, `tracing` reports them with `eprintln!`, which
    // would also fail and then panic.
    let log = tracing_subscriber::fmt().log_internal_errors(false);
    let log = log.with_env_filter(filter).with_writer(writer);
    let started = match format {
        LogFormat::Text => log.with_ansi(has_colors).finish().with(repeats).try_init(),
        LogFormat::Json => log.json().finish().with(repeats).try_init(),
    };
    // Ignore the error that logging is already initialized, which occurs when tests call this function repeatedly.
    drop(started);
}

/// Writes a message that no log filter may hide, such as the reason for an exit. `level` is `ERROR` or `WARN`.
pub fn report(format: LogFormat, level: Level, message: &str) {
    if format == LogFormat::Text {
        // `eprintln!` panics if stderr is on a full disk, which would change the exit code.
        return drop(writeln!(std::io::stderr(), "slotkeeper: {message}"));
    }
    let log = tracing_subscriber::fmt().log_internal_errors(false).with_writer(std::io::stderr);
    let _guard = log.json().finish().set_default();
    if level == Level::ERROR {
        tracing::error!(target: "slotkeeper", "{message}");
    } else {
        tracing::warn!(target: "slotkeeper", "{message}");
    }
}

/// Rate-limits two kinds of warnings: authentication failures, which any client can cause, and openraft warnings, which
/// repeat, for example at every election while there is no quorum.
struct RepeatFilter {
    /// Whether the user has set a filter, and therefore gets every openraft warning.
    verbose_raft: bool,
    /// When each call site last logged a warning.
    last_logged: Mutex<HashMap<Identifier, Instant>>,
}

impl<S: Subscriber> Layer<S> for RepeatFilter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        let target = metadata.target();
        let is_limited = target == "slotkeeper::auth" || (!self.verbose_raft && target.starts_with("openraft"));
        if *metadata.level() != Level::WARN || !is_limited {
            return true;
        }
        let now = Instant::now();
        let mut last_logged = self.last_logged.lock();
        let last = last_logged.get(&metadata.callsite());
        let is_due = last.is_none_or(|last| now.duration_since(*last) >= REPEAT_INTERVAL);
        if is_due {
            last_logged.insert(metadata.callsite(), now);
        }
        is_due
    }
}
