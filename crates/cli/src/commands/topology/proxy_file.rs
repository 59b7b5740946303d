//! Writes the file of `topology watch --proxy-file`, which `deploy/proxies/routes.lua` reads. A proxy cannot use the
//! topology file, because it lacks JSON, SHA-256 and the system's resolver.
//!
//! The first line has the Adler-32 checksum of the others. A worker's line has its host, its port, its IP address or
//! `-`, and its slots:
//!
//! ```text
//! slotkeeper-routes-1 CHECKSUM
//! cluster f75afe898926636647a124101a3e1f16 1798637741.2
//! hash_tag {}
//! worker one.example 9000 10.0.0.1 0-99 101-8191
//! worker fd00::2 9000 fd00::2 100-100 8192-16383
//! ```

use std::collections::HashMap;
use std::fmt::Write as _;
use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use slotkeeper_client::TopologyCache;
use slotkeeper_core::domain::{Address, Host, ShardId, Topology, Version};

use super::names::{Ips, Names};
use crate::error::CliError;

/// How soon a file that is missing or damaged is written again. A proxy needs it when it restarts.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
const ADLER_MODULUS: u32 = 65521;

/// Keeps the file at `path` current. Returns only if that fails.
pub async fn maintain(path: &Path, cache: &TopologyCache) -> Result<(), CliError> {
    let mut names = Names::new(parse_ips(&read_body(path)));
    let (mut versions, mut addresses) = (cache.watch(), names.watch());
    loop {
        versions.mark_unchanged();
        let routes = cache.routes().ok_or_else(|| CliError::error("the topology cache is empty"))?;
        let topology = routes.topology();
        names.follow(&topology.shards.iter().map(|shard| Address::from(&shard.primary)).collect());
        update(path, topology, &addresses.borrow_and_update())
            .map_err(|error| CliError::error(format!("cannot write {}: {error}", path.display())))?;
        tokio::select! {
            changed = versions.changed() => changed.map_err(|_| CliError::error("the topology cache stopped"))?,
            _ = addresses.changed() => {}
            () = tokio::time::sleep(REPAIR_INTERVAL) => {}
        }
    }
}

fn update(path: &Path, topology: &Topology, ips: &Ips) -> io::Result<()> {
    // Until a name is resolved, the last table serves better than one without any address.
    if ips.is_empty() && !topology.shards.is_empty() {
        return Ok(());
    }
    let (saved, body) = (read_body(path), format_body(topology, ips));
    // After a restart, the topology can come from a lagging member.
    let is_saved_newer = parse_version(&saved, topology).is_some_and(|version| version > topology.version);
    if is_saved_newer || saved == body {
        return Ok(());
    }
    let mut file = tempfile::Builder::new().make_in(path.parent().unwrap_or(path), |name| File::create_new(name))?;
    // The proxy runs as another user, so the umask must not apply. The directory decides who has access.
    file.as_file().set_permissions(Permissions::from_mode(0o644))?;
    write!(file, "{}\n{body}", format_first_line(&body))?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

fn format_body(topology: &Topology, ips: &Ips) -> String {
    let mut slots: HashMap<&ShardId, String> = HashMap::new();
    for (range, owner) in topology.table.runs() {
        if let Some(owner) = owner {
            let _ = write!(slots.entry(owner).or_default(), " {}-{}", range.first(), range.last());
        }
    }
    let hash_tag = if topology.keys.hash_tags { "{}" } else { "-" };
    let mut body = format!("cluster {} {}\nhash_tag {hash_tag}\n", topology.cluster_id, topology.version);
    for shard in &topology.shards {
        let worker = Address::from(&shard.primary);
        let ip = ips.get(&worker).map_or_else(|| "-".to_owned(), ToString::to_string);
        let ranges = slots.get(&shard.id).map_or("", String::as_str);
        let _ = writeln!(body, "worker {} {} {ip}{ranges}", worker.host, worker.port);
    }
    body
}

fn format_first_line(body: &str) -> String {
    let (mut low, mut high) = (1, 0);
    for byte in body.bytes() {
        low = (low + u32::from(byte)) % ADLER_MODULUS;
        high = (high + low) % ADLER_MODULUS;
    }
    format!("slotkeeper-routes-1 {high:04x}{low:04x}")
}

/// Returns the lines after the first, or none if the file is missing or damaged.
fn read_body(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    match text.split_once('\n') {
        Some((first_line, body)) if first_line == format_first_line(body) => body.to_owned(),
        _ => String::new(),
    }
}

/// Returns the version in `body` if that is for the cluster of `topology`.
fn parse_version(body: &str, topology: &Topology) -> Option<Version> {
    body.lines().next()?.strip_prefix(&format!("cluster {} ", topology.cluster_id))?.parse().ok()
}

fn parse_ips(body: &str) -> Ips {
    let parse_worker = |line: &str| {
        let mut words = line.strip_prefix("worker ")?.split(' ');
        let worker = Address { host: Host::new(words.next()?).ok()?, port: words.next()?.parse().ok()? };
        Some((worker, words.next()?.parse().ok()?))
    };
    body.lines().filter_map(parse_worker).collect()
}
