//! Reports server CPU time and command statistics from `INFO`.

use std::fmt::Write as _;

use slotkeeper_test_support::redis::cluster::Cluster;

/// Number of commands reported per server, by descending total time.
const TOP_COMMANDS: usize = 6;

/// CPU seconds that each server had used when the run started.
pub struct Profile {
    before: Vec<f64>,
}

impl Profile {
    /// Resets the command statistics and records the CPU baseline.
    pub fn begin(cluster: &Cluster) -> Self {
        for server in &cluster.servers {
            server.query(&["CONFIG", "RESETSTAT"]);
        }
        Self {
            before: cluster.servers.iter().map(|server| cpu_seconds(&server.query(&["INFO", "cpu"]).text())).collect(),
        }
    }

    /// Formats one line per server: CPU time, then total time and call count per command.
    pub fn report(&self, cluster: &Cluster) -> String {
        let mut text = String::new();
        for (server, before) in cluster.servers.iter().zip(&self.before) {
            let used = cpu_seconds(&server.query(&["INFO", "cpu"]).text()) - before;
            let stats = server.query(&["INFO", "commandstats"]).text();
            let mut commands: Vec<(u64, u64, &str)> = stats.lines().filter_map(parse_command).collect();
            commands.sort_unstable_by(|a, b| b.cmp(a));
            let _ = write!(text, "  {}: {used:.2} s", server.address());
            for (micros, calls, name) in commands.into_iter().take(TOP_COMMANDS) {
                let _ = write!(text, ", {name} {} ms ({calls})", micros / 1000);
            }
            text.push('\n');
        }
        text
    }
}

fn cpu_seconds(info: &str) -> f64 {
    let of =
        |name: &str| info.lines().find_map(|line| line.strip_prefix(name)).and_then(|text| text.trim().parse().ok());
    let (user, system): (Option<f64>, Option<f64>) = (of("used_cpu_user:"), of("used_cpu_sys:"));
    user.expect("INFO cpu field") + system.expect("INFO cpu field")
}

/// Parses `cmdstat_get:calls=1,usec=2,…` into microseconds, calls and name.
fn parse_command(line: &str) -> Option<(u64, u64, &str)> {
    let (name, fields) = line.strip_prefix("cmdstat_")?.split_once(':')?;
    let of = |prefix: &str| fields.split(',').find_map(|field| field.strip_prefix(prefix)?.parse().ok());
    Some((of("usec=")?, of("calls=")?, name))
}
