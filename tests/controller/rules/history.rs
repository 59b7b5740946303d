//! Rule 6: the moves in the audit log lead from an empty table to the present one, and each has a possible cause.

use serde::Deserialize;
use serde_json::Value;
use slotkeeper_core::domain::{SLOT_COUNT, SlotSet};

use super::Breach;
use crate::world::World;

#[derive(Deserialize)]
struct Route {
    from: Option<String>,
    to: Option<String>,
    cause: String,
    ranges: SlotSet,
}

pub async fn judge(world: &World) {
    let mut table: Vec<Option<String>> = vec![None; SLOT_COUNT];
    for record in world.read_audit(0).await {
        let report = |fault| world.report(Breach::HistoryIsWrong, fault, &format!("record {}", record.seq));
        for event in record.events.iter().filter(|event| event["event"] == "slots_moved") {
            for route in Vec::<Route>::deserialize(&event["routes"]).expect("the routes have the documented form") {
                if route.ranges.iter().any(|slot| table[slot.index()] != route.from) {
                    report("source");
                }
                let needs_plan = match route.cause.as_str() {
                    "adoption" => record.action != "cluster.adopt",
                    "failover" | "readdress" => false,
                    _ => true,
                };
                if needs_plan && event["plan"] == Value::Null {
                    report("no-plan");
                }
                route.ranges.iter().for_each(|slot| table[slot.index()].clone_from(&route.to));
            }
        }
    }
    // The controller has gone on while the log was read, unless it is at rest.
    let records = world.records();
    for shard in records.shards.iter().filter(|_| super::healing::is_at_rest(world)) {
        let address = &records.find_node(&shard.primary).address;
        if shard.ranges.iter().any(|slot| table[slot.index()].as_ref() != Some(address)) {
            world.report(Breach::HistoryIsWrong, "owner", address);
        }
    }
}
