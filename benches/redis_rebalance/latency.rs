//! Measures client latency during slot migration.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

use slotkeeper_test_support::redis::client::{Client, Outcome};
use slotkeeper_test_support::redis::cluster::Cluster;

/// Sorted latencies in microseconds.
#[derive(Clone)]
pub struct Latencies(Vec<f64>);

impl Latencies {
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the latency at a quantile between 0 and 1.
    pub fn at(&self, quantile: f64) -> f64 {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "rounded index")]
        let index = ((self.0.len() - 1) as f64 * quantile).round() as usize;
        self.0[index]
    }
}

/// A client that sends sequential GET and SET commands. Latencies include redirects.
pub struct LatencyProbe {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Vec<f64>>,
}

impl LatencyProbe {
    pub fn start(cluster: &Cluster, keys: u32, name_of: fn(u32) -> Vec<u8>) -> Self {
        let mut client = Client::new(cluster.addresses(), &cluster.options.access);
        for key in 0..keys.min(20_000) {
            let name = name_of(key);
            // Populate the client's slot cache before measuring.
            client.read(&name, &[b"GET".to_vec(), name.clone()]);
        }
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let (mut latencies, mut random) = (Vec::new(), 1_u64);
            while !stopped.load(Ordering::Relaxed) {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                let name = name_of(u32::try_from((random >> 33) % u64::from(keys)).expect("below keys"));
                let command = if random & 1 << 32 == 0 {
                    vec![b"GET".to_vec(), name.clone()]
                } else {
                    vec![b"SET".to_vec(), name.clone(), vec![b'y'; 64]]
                };
                let started = Instant::now();
                let outcome = client.call(&name, &command);
                assert!(matches!(outcome, Outcome::Done(_)), "command failed");
                latencies.push(started.elapsed().as_secs_f64() * 1e6);
            }
            latencies
        });
        Self { stop, thread }
    }

    pub fn stop(self) -> Latencies {
        self.stop.store(true, Ordering::Relaxed);
        let mut latencies = self.thread.join().expect("client succeeds");
        latencies.sort_by(f64::total_cmp);
        Latencies(latencies)
    }
}
