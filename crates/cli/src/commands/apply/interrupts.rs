//! Signal handling for `slotkeeper apply`.
//!
//! With `--seed`, this process moves the slots itself, and an immediate exit would leave them half moved. While the
//! command follows a rollout, it therefore holds [`DeferredSignals`]. A signal is then only recorded, so that the
//! command can pause the rollout and finish the moves in flight. At any other time, a signal ends the process at once.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use crate::error::{CliError, Exit};

/// Receives SIGINT, SIGTERM and SIGHUP on a thread of its own, because a prompt blocks the main thread. A signal ends
/// the process at once, unless it is deferred.
pub struct Interrupts {
    /// Whether a `DeferredSignals` exists.
    is_deferred: Arc<AtomicBool>,
    /// Becomes true with the first signal, and stays true.
    is_received: watch::Receiver<bool>,
}

/// Defers signals until it is dropped. A second Ctrl-C still ends the process.
pub struct DeferredSignals<'a>(&'a Interrupts);

impl Interrupts {
    pub fn listen() -> Result<Self, CliError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        // Install the handlers here instead of on the new thread, so that they are in place when this call returns.
        let guard = runtime.enter();
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        // If SIGHUP is already ignored, a handler for it would defeat `nohup`.
        let mut hangup = if is_hangup_ignored() { None } else { Some(signal(SignalKind::hangup())?) };
        drop(guard);
        let (received, is_received) = watch::channel(false);
        let is_deferred = Arc::new(AtomicBool::new(false));
        let is_deferred_in_thread = Arc::clone(&is_deferred);
        let receive = async move {
            loop {
                let is_ctrl_c = tokio::select! {
                    _ = interrupt.recv() => true,
                    _ = terminate.recv() => false,
                    () = wait_for(hangup.as_mut()) => false,
                };
                let is_repeated = received.send_replace(true);
                // Only Ctrl-C overrides a deferral. A further SIGTERM or SIGHUP does not.
                let user_insists = is_repeated && is_ctrl_c;
                if !is_deferred_in_thread.load(Ordering::SeqCst) || user_insists {
                    std::process::exit(Exit::Interrupted as i32);
                }
            }
        };
        std::thread::Builder::new().name("signals".to_owned()).spawn(move || runtime.block_on(receive))?;
        Ok(Self { is_deferred, is_received })
    }

    pub fn defer(&self) -> DeferredSignals<'_> {
        self.is_deferred.store(true, Ordering::SeqCst);
        DeferredSignals(self)
    }

    pub fn is_received(&self) -> bool {
        *self.is_received.borrow()
    }
}

impl DeferredSignals<'_> {
    /// Waits until a signal has arrived.
    pub async fn wait(&self) {
        drop(self.0.is_received.clone().wait_for(|is_received| *is_received).await);
    }
}

impl Drop for DeferredSignals<'_> {
    fn drop(&mut self) {
        self.0.is_deferred.store(false, Ordering::SeqCst);
    }
}

/// Returns whether this process has inherited an ignored SIGHUP. Without `/proc`, assumes so unless stderr is a
/// terminal.
fn is_hangup_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    // `SigIgn` is a bit mask in hex. Bit N - 1 is set if signal N is ignored.
    let mask = status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    let bit = 1 << (SignalKind::hangup().as_raw_value() - 1);
    mask.map_or_else(|| !std::io::stderr().is_terminal(), |mask| mask & bit != 0)
}

/// Waits for `signal`, or forever if there is none.
async fn wait_for(signal: Option<&mut Signal>) {
    match signal {
        Some(signal) => drop(signal.recv().await),
        None => std::future::pending().await,
    }
}
