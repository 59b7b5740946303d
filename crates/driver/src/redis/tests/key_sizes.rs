//! Collections whose first elements say nothing about their size.

use std::sync::Arc;

use redis::{cmd, pipe};
use slotkeeper_core::domain::{Address, Slot, SlotSet};
use slotkeeper_test_support::{Flavor, test_on};

use super::fixture::{Cluster, Server, driver, key_in};
use crate::memory::Effort;
use crate::redis::{MethodSetting, Redis, RedisSettings};
use crate::{Driver as _, DriverError};

const LIMIT_BYTES: u64 = 4 << 20;
const LARGE_ELEMENT_BYTES: usize = 6 << 20;
/// The commands that add an element to each type of collection.
const WRITES: [&str; 5] = ["RPUSH", "SADD", "ZADD", "HSET", "XADD"];

/// Writes 15,000 elements, which take less than the limit. With `is_uneven`, one near the end is larger than the limit.
fn write_collection(server: &Server, write: &str, key: &[u8], is_uneven: bool) {
    let mut pipeline = pipe();
    for number in 0..15_000 {
        let padding = if is_uneven && number == 14_500 { LARGE_ELEMENT_BYTES } else { 100 };
        let element = format!("{number}{}", "x".repeat(padding));
        let command = pipeline.cmd(write).arg(key);
        match write {
            "ZADD" | "HSET" => command.arg(number),
            "XADD" => command.arg("*").arg("field"),
            _ => command,
        }
        .arg(element);
    }
    pipeline.exec(&mut server.connect().unwrap()).unwrap();
}

fn classic_driver() -> Redis {
    let migration_method = MethodSetting::Classic;
    driver(RedisSettings { big_key_bytes: LIMIT_BYTES, migration_method, ..RedisSettings::default() })
}

test_on!(uneven_collection_needs_the_acknowledgement: redis7; matrix: redis8, valkey);
async fn uneven_collection_needs_the_acknowledgement(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    let source = &cluster.servers[0];
    for (write, uneven_slot) in WRITES.into_iter().zip([10, 20, 30, 40, 50]) {
        let even_slot = uneven_slot + 1;
        write_collection(source, write, &key_in(uneven_slot, 0), true);
        write_collection(source, write, &key_in(even_slot, 0), false);
        let job = |slot| cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(slot, slot)]);

        let result = classic_driver().execute(&job(uneven_slot)).await;
        let is_refused = matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("big-key"));
        assert!(is_refused, "{write}: {result:?}");
        assert_eq!(source.keys_in(uneven_slot), 1, "{write}");
        classic_driver().execute(&job(even_slot)).await.unwrap();
        assert_eq!(cluster.servers[1].keys_in(even_slot), 1, "{write}");
    }
}

test_on!(sample_finds_each_uneven_collection_once: redis7; matrix: redis8, valkey);
async fn sample_finds_each_uneven_collection_once(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    let server = &cluster.servers[0];
    let address = format!("127.0.0.1:{}", server.port).parse::<Address>().unwrap();
    let key = key_in(10, 0);
    let slots: SlotSet = [Slot::at(10)].into_iter().collect();
    for write in WRITES {
        write_collection(server, write, &key, true);
        let sample = classic_driver().measure_slots(&address, &slots, Effort::Estimate).await.unwrap();
        let [largest] = sample.largest.as_slice() else { panic!("{write}: {sample:?}") };
        assert!(largest.bytes > LARGE_ELEMENT_BYTES as u64, "{write}: {largest:?}");
        cmd("DEL").arg(&key).exec(&mut server.connect().unwrap()).unwrap();
    }
}
