//! Tells the user what a slow command waits for.

use std::io::{self, IsTerminal};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use super::output::{Output, warn_line};

/// How long work may take before it is announced.
const SILENT_PERIOD: Duration = Duration::from_secs(1);
const TICK_INTERVAL: Duration = Duration::from_millis(100);

impl Output {
    /// Runs `work`, which must not use the terminal. After one second, shows `activity` on stderr unless `--quiet` is
    /// set: with a spinner on a terminal, and otherwise as one line. `activity` reads like `checking the nodes`.
    pub fn while_waiting<T>(self, activity: &str, work: impl FnOnce() -> T) -> T {
        if self.quiet {
            return work();
        }
        thread::scope(|scope| {
            // The channel closes when `work` returns or panics.
            let (_running, finished) = mpsc::channel();
            // The work does not depend on the announcement, so it goes ahead if no thread can be started.
            drop(thread::Builder::new().spawn_scoped(scope, move || announce(activity, &finished)));
            work()
        })
    }
}

fn announce(activity: &str, finished: &Receiver<()>) {
    let is_running_after = |time| finished.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
    if !is_running_after(SILENT_PERIOD) {
        return;
    }
    let message = format!("{activity}...");
    if !io::stderr().is_terminal() {
        return warn_line(&message);
    }
    let style = ProgressStyle::with_template("{spinner} {msg} {elapsed}");
    let style = style.unwrap_or_else(|_| ProgressStyle::default_spinner());
    let spinner = ProgressBar::new_spinner().with_style(style).with_elapsed(SILENT_PERIOD).with_message(message);
    while is_running_after(TICK_INTERVAL) {
        spinner.tick();
    }
    spinner.finish_and_clear();
}
