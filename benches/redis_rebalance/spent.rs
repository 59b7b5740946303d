//! What the time of a run went into, by the servers' own accounts.

use std::fmt::Write as _;

use super::cluster::Cluster;

/// Commands that are told of each server: those that took the most.
const TOLD: usize = 6;

/// What each server had spent before, in seconds of its processor.
pub struct Spent {
    before: Vec<f64>,
}

impl Spent {
    /// Begins to count.
    pub fn begin(cluster: &Cluster) -> Self {
        for server in &cluster.servers {
            server.query(&["CONFIG", "RESETSTAT"]);
        }
        Self {
            before: cluster.servers.iter().map(|server| processor(&server.query(&["INFO", "cpu"]).text())).collect(),
        }
    }

    /// A line for each server: its processor's time, and milliseconds and calls of its commands.
    pub fn tell(&self, cluster: &Cluster) -> String {
        let mut text = String::new();
        for (server, before) in cluster.servers.iter().zip(&self.before) {
            let took = processor(&server.query(&["INFO", "cpu"]).text()) - before;
            let told = server.query(&["INFO", "commandstats"]).text();
            let mut commands: Vec<(u64, u64, &str)> = told.lines().filter_map(command).collect();
            commands.sort_unstable_by(|a, b| b.cmp(a));
            let _ = write!(text, "  {}: {took:.2} s", server.address());
            for (micros, calls, name) in commands.into_iter().take(TOLD) {
                let _ = write!(text, ", {name} {} ms ({calls})", micros / 1000);
            }
            text.push('\n');
        }
        text
    }
}

fn processor(info: &str) -> f64 {
    let of =
        |name: &str| info.lines().find_map(|line| line.strip_prefix(name)).and_then(|text| text.trim().parse().ok());
    let (user, system): (Option<f64>, Option<f64>) = (of("used_cpu_user:"), of("used_cpu_sys:"));
    user.expect("INFO cpu has it") + system.expect("INFO cpu has it")
}

/// `cmdstat_get:calls=1,usec=2,…`: microseconds, calls and name.
fn command(line: &str) -> Option<(u64, u64, &str)> {
    let (name, figures) = line.strip_prefix("cmdstat_")?.split_once(':')?;
    let of = |wanted: &str| figures.split(',').find_map(|figure| figure.strip_prefix(wanted)?.parse().ok());
    Some((of("usec=")?, of("calls=")?, name))
}
