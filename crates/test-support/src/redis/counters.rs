//! One writer per shard that increments a counter, and so notices every lost write and every pause.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::client::{Client, Outcome, slot_of};
use super::cluster::Cluster;
use super::resp::Reply;

const WRITE_INTERVAL: Duration = Duration::from_millis(2);

/// Writers that are running.
pub struct Counters {
    is_stopping: Arc<AtomicBool>,
    writers: Vec<JoinHandle<Tally>>,
}

/// What the writers have seen.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// The increments that a server has acknowledged.
    pub acknowledged: i64,
    /// The acknowledged increments that a later reply did not include.
    pub lost: i64,
    /// The longest time between two acknowledgements of one shard.
    pub longest_pause: Duration,
}

impl Counters {
    /// Starts a writer for each primary that owns slots. Its key is `counter:` and a number.
    pub fn start(cluster: &Cluster) -> Self {
        let is_stopping = Arc::new(AtomicBool::new(false));
        let owners = cluster.primaries().into_iter().filter(|(_, line)| !line.slots.is_empty());
        let writers = owners.map(|(_, line)| {
            let mut keys = (0..u32::MAX).map(|number| format!("counter:{number}"));
            let key = keys.find(|key| line.slots.contains(&slot_of(key.as_bytes()))).expect("a key in the shard");
            let client = Client::new(cluster.addresses(), &cluster.options.access);
            let is_stopping = Arc::clone(&is_stopping);
            thread::spawn(move || write(client, &key, &is_stopping))
        });
        Self { writers: writers.collect(), is_stopping }
    }

    /// Stops the writers after one more acknowledged write each, and deletes their keys.
    pub fn stop(mut self) -> Tally {
        self.is_stopping.store(true, Ordering::SeqCst);
        let tallies = self.writers.drain(..).map(|writer| writer.join().unwrap());
        tallies.fold(Tally::default(), |sum, tally| Tally {
            acknowledged: sum.acknowledged + tally.acknowledged,
            lost: sum.lost + tally.lost,
            longest_pause: sum.longest_pause.max(tally.longest_pause),
        })
    }
}

impl Drop for Counters {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::SeqCst);
    }
}

fn write(mut client: Client, key: &str, is_stopping: &AtomicBool) -> Tally {
    let mut tally = Tally::default();
    let mut last_value = 0;
    let mut acknowledged_at = Instant::now();
    loop {
        let is_last = is_stopping.load(Ordering::SeqCst);
        match client.call(key.as_bytes(), &["INCR", key]) {
            Outcome::Done(Reply::Number(value)) => {
                tally.acknowledged += 1;
                tally.lost += (last_value + 1 - value).max(0);
                tally.longest_pause = tally.longest_pause.max(acknowledged_at.elapsed());
                (last_value, acknowledged_at) = (value, Instant::now());
                if is_last {
                    client.read(key.as_bytes(), &["DEL", key]);
                    return tally;
                }
            }
            Outcome::Done(reply) => panic!("INCR {key}: {reply:?}"),
            Outcome::Unknown => {}
        }
        thread::sleep(WRITE_INTERVAL);
    }
}
