//! The standard metrics of the process: memory, threads, open files and CPU time.

use std::{fmt, fs};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;

use super::encode::{counter, gauge};

/// Collects process metrics from `/proc` at scrape time. Reports nothing on systems without `/proc`.
#[derive(Debug)]
pub(super) struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        if let Some(status) = fs::read_to_string("/proc/self/status").ok()
            && let Some(kib) = status_field(&status, "VmRSS:")
        {
            gauge(&mut encoder, "process_resident_memory_bytes", "Resident memory", kib * 1024)?;
            let threads = status_field(&status, "Threads:").unwrap_or(0);
            gauge(&mut encoder, "process_threads", "Threads", threads)?;
        }
        if let Ok(entries) = fs::read_dir("/proc/self/fd") {
            gauge(&mut encoder, "process_open_fds", "Open file descriptors", entries.count() as u64)?;
        }
        if let Some(ticks) = fs::read_to_string("/proc/self/stat").ok().as_deref().and_then(cpu_ticks) {
            // `/proc` reports CPU time in ticks of 1/100 s (`USER_HZ`), regardless of the kernel's timer frequency.
            counter(&mut encoder, "process_cpu_seconds", "User and system time", ticks as f64 / 100.0)?;
        }
        Ok(())
    }
}

/// Parses a numeric field of `/proc/self/status`.
fn status_field(status: &str, name: &str) -> Option<u64> {
    status.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// Returns the user plus system CPU ticks (fields 14 and 15) from `/proc/self/stat`. Counts fields from the `)` that
/// ends the process name, because the name may contain spaces.
fn cpu_ticks(stat: &str) -> Option<u64> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_status_and_stat_are_parsed() {
        assert_eq!(Some(5432), status_field("Name:\tx\nVmRSS:\t    5432 kB\n", "VmRSS:"));
        let stat = "17 (a (b) c) S 1 2 3 4 5 6 7 8 9 10 41 1 0 0 20 0 1 0 100";
        assert_eq!(Some(42), cpu_ticks(stat));
    }
}
