//! Creates the sample of `slotkeeper dev --sample`: a fictitious cache fleet with a plan that awaits its review.
//!
//! The sample lets a new user look at the web console and the CLI without running any servers. `dev` creates it through
//! its own HTTP API, as a user would. It turns the health probes off first, so the made-up addresses are never
//! contacted.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::SystemTime;

use serde_json::{from_value, json};
use slotkeeper_client::Client;
use slotkeeper_core::domain::{ClusterName, SLOT_COUNT};

const SHARDS: usize = 4;

/// Creates the sample in the `default` cluster through the API at `address`, unless the cluster already has nodes.
pub async fn create(address: SocketAddr) -> anyhow::Result<()> {
    let cluster = Client::builder(vec![format!("http://{address}")]).build()?.cluster(&ClusterName::new("default")?);
    let view = cluster.show().await?;
    if view.nodes > 0 {
        return Ok(());
    }
    cluster.configure(view.revision, &from_value(json!({"policy": {"health": {"probe": "off"}}}))?).await?;

    // Import the shards from a made-up reply of `CLUSTER NODES`, in which a node ID has 40 digits.
    let mut nodes = String::new();
    let mut zones = json!({});
    for n in 1..=SHARDS {
        let primary = format!("a{n}").repeat(20);
        let replica = format!("b{n}").repeat(20);
        let first = SLOT_COUNT * (n - 1) / SHARDS;
        let last = SLOT_COUNT * n / SHARDS - 1;
        let flags = if n == 1 { "myself,master" } else { "master" };
        writeln!(nodes, "{primary} 10.0.1.{n}:6379@16379 {flags} - 0 0 {n} connected {first}-{last}")?;
        writeln!(nodes, "{replica} 10.0.2.{n}:6379@16379 slave {primary} 0 0 {n} connected")?;
        zones[primary] = "zone-a".into();
        zones[replica] = "zone-b".into();
    }
    cluster.adopt(&from_value(json!({"nodes_text": nodes, "zones": zones}))?).await?;

    // Propose a fifth shard. The statistics give the plan its estimates of keys and bytes.
    let slots: Vec<_> = (0..SLOT_COUNT).map(|slot| json!({"slot": slot, "keys": 750, "bytes": 900_000})).collect();
    let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let plan = json!({
        "add": [{"name": "cache-5", "host": "10.0.1.5", "port": 6379, "zone": "zone-a"}],
        "statistics": {"taken_at": now, "slots": slots},
        "limits": {"slots_per_second": 64, "overlap": "5s"},
        "reason": "Memory use is at 80%. Add a fifth shard before the spring sale.",
    });
    cluster.propose(&from_value(plan)?, false).await?;
    Ok(())
}
