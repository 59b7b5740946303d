//! Ends a worker: it hands the slots over, and then lets its server finish. See "Stop" in
//! `docs/reference/worker-protocol.md`.

use std::error::Error;
use std::io;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _, maybe_done};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::Worker;
use super::hand_over::ReleaseFailures;

/// How long a worker without slots delays its exit to tell the controller, which would otherwise give it some.
const PROBE_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a worker whose time to stop is over still waits for its jobs and releases.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a worker that has stopped still forwards the requests of clients whose topology is a little behind.
const LINGER: Duration = Duration::from_millis(250);
/// How long a server may take to finish its requests. An endless response must not keep the process alive.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// A worker has stopped, and the state of some slots is lost.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the worker has stopped without saving {unsaved} {}: {cause}", if *unsaved == 1 { "slot" } else { "slots" })]
pub struct StopError {
    /// The number of slots whose release has not succeeded.
    pub unsaved: usize,
    /// The last error of a release, or what the worker still waited for.
    pub cause: String,
}

/// Why [`Worker::serve`] has not ended cleanly.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// State is lost. This takes precedence over an error of the server.
    #[error(transparent)]
    Stop(#[from] StopError),
    /// The server has returned an error.
    #[error("the worker's server has failed: {0}")]
    Server(Box<dyn Error + Send + Sync>),
    /// The slots are saved, but the server still had requests.
    #[error("the worker's server has not finished its requests within {SHUTDOWN_TIMEOUT:?}")]
    Unfinished,
    /// The server has not been started.
    #[error("cannot listen for SIGTERM and SIGINT: {0}")]
    Signals(io::Error),
}

impl Worker {
    /// Runs a server until SIGTERM or SIGINT, or until it ends by itself, and then calls [`Self::stop`] with `limit`.
    ///
    /// `start` gets a future that completes 250 ms after the stop. Its server must then shut down gracefully, for which
    /// it has 15 s. Bind the listener first: if the address is in use, a stop would release another process's slots.
    ///
    /// ```ignore
    /// worker.serve(limit, |stopped| axum::serve(listener, router).with_graceful_shutdown(stopped)).await?;
    /// ```
    ///
    /// # Errors
    /// Fails if a slot was not saved, or if the server has failed or has not finished its requests.
    pub async fn serve<S, E>(
        &self,
        limit: Duration,
        start: impl FnOnce(BoxFuture<'static, ()>) -> S,
    ) -> Result<(), ServeError>
    where
        S: IntoFuture<Output = Result<(), E>>,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        let signalled = listen_for_signals().map_err(ServeError::Signals)?;
        let (shut_down, stopped) = oneshot::channel::<()>();
        let mut server = pin!(maybe_done(start(stopped.map(drop).boxed()).into_future()));
        tokio::select! {
            () = signalled => {}
            () = &mut server => {}
        }
        let mut stopping = pin!(self.stop(limit).then(|result| sleep(LINGER).map(|()| result)));
        let saved = tokio::select! {
            saved = &mut stopping => saved,
            () = &mut server => stopping.await,
        };
        drop(shut_down);
        _ = timeout(SHUTDOWN_TIMEOUT, &mut server).await;
        saved?;
        server.take_output().ok_or(ServeError::Unfinished)?.map_err(|error| ServeError::Server(error.into()))
    }

    /// Tells the controller that the worker is stopping, and waits up to `limit` until other workers have its slots.
    /// Keep answering requests and probes meanwhile and for another 250 ms, as [`Self::serve`] does.
    ///
    /// Returns whether they have. If not, as when no other worker can take the slots, it releases them all the same.
    /// That waits for the work in progress, for up to another 15 s.
    ///
    /// # Errors
    /// Fails if a release was given up during the stop, or has not ended. Exit with a status other than 0 then.
    pub async fn stop(&self, limit: Duration) -> Result<bool, StopError> {
        tracing::info!("the worker is stopping, and waits up to {limit:?} for others to take its slots");
        let was_stopping = self.is_stopping.swap(true, Ordering::Relaxed);
        let Some((hand_over, _)) = self.hand_over.get() else {
            // The controller's next probes fail, which makes it move the slots to other workers.
            return Ok(timeout(limit, self.watch().wait_until_empty()).await.is_ok());
        };
        if !was_stopping {
            hand_over.lock().failures = ReleaseFailures::default();
        }
        let address = &self.view.address;
        let handed_over = hand_over
            .wait_for(|state| (state.slots.is_empty() && state.list_awaited(address).is_empty()).then_some(()));
        let asking = timeout(PROBE_REQUEST_TIMEOUT, async {
            // If the request fails, the next regular probe has the same effect.
            _ = self.view.cache.request_probe(address).await;
            // Until then, a plan could give the worker slots that it has not heard of.
            self.view.cache.catch_up().await
        });
        let has_successors = timeout(limit, asking.then(|_| handed_over)).await.is_ok();
        if !has_successors {
            tracing::warn!("the hand-over has not ended within {limit:?}; releasing all slots");
        }
        hand_over.lock().is_leaving = true;
        _ = timeout(LEAVE_TIMEOUT, hand_over.wait_for(|state| state.slots.is_empty().then_some(()))).await;

        let state = hand_over.lock();
        let mut unsaved = state.slots.list_working();
        let unended = (!unsaved.is_empty()).then(|| format!("work or a callback has not ended in {LEAVE_TIMEOUT:?}"));
        unsaved.insert_all(&state.failures.given_up);
        if unsaved.is_empty() {
            return Ok(has_successors);
        }
        let failed = state.failures.last_cause.as_ref().map(|cause| format!("the release has failed: {cause}"));
        let cause = unended.into_iter().chain(failed).collect::<Vec<_>>().join("; ");
        Err(StopError { unsaved: unsaved.len(), cause })
    }
}

#[cfg(unix)]
fn listen_for_signals() -> io::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};

    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

#[cfg(windows)]
fn listen_for_signals() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = tokio::signal::windows::ctrl_c()?;
    Ok(async move { _ = interrupt.recv().await })
}
