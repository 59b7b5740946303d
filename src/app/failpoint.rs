//! Reads the failpoint at which a crash test stops the process. Only a build with the feature `test-util` has one.

use slotkeeper_driver::redis::Failpoints;

/// Reads the failpoint for crash tests from `SLOTKEEPER_FAILPOINT`. The value is `PLACE[:N]:die` or
/// `PLACE[:N]:hold=FILE`, and takes effect the N-th time that the driver reaches the failpoint named `PLACE`. `die`
/// kills the process. `hold` creates `FILE` and waits until the test removes it.
#[cfg(feature = "test-util")]
pub(super) fn failpoints() -> Failpoints {
    use std::sync::atomic::{AtomicU32, Ordering};

    let Ok(text) = std::env::var("SLOTKEEPER_FAILPOINT") else { return Failpoints::default() };
    let parts: Vec<&str> = text.splitn(3, ':').collect();
    let (place, count, action) = match parts.as_slice() {
        [place, count, action] if count.parse::<u32>().is_ok() => (*place, count.parse().unwrap_or(1), *action),
        [place, action] => (*place, 1, *action),
        _ => panic!("SLOTKEEPER_FAILPOINT={text:?} is not PLACE[:N]:die or PLACE[:N]:hold=FILE"),
    };
    let place = place.to_owned();
    let action = action.to_owned();
    let remaining = AtomicU32::new(count);
    Failpoints::new(move |reached| {
        let triggered = reached == place && remaining.fetch_sub(1, Ordering::Relaxed) == 1;
        let action = action.clone();
        Box::pin(async move {
            if !triggered {
                return;
            }
            match action.strip_prefix("hold=") {
                Some(file) => hold(std::path::Path::new(file)).await,
                None => {
                    rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL).ok();
                }
            }
        })
    })
}

#[cfg(feature = "test-util")]
async fn hold(file: &std::path::Path) {
    std::fs::write(file, "").expect("failed to create the failpoint file");
    while file.exists() {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
}

#[cfg(not(feature = "test-util"))]
pub(super) fn failpoints() -> Failpoints {
    Failpoints::default()
}
