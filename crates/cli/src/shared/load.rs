//! The table columns for the load of a node or a shard, which `node list`, `shard list` and `check` share.
//!
//! `LoadFigures` has what the controller has last read from a server's `INFO`. `LAG` is the part of the replication
//! stream that a replica has not applied yet.

use slotkeeper_core::domain::LoadFigures;
use slotkeeper_render::format::{iec, si, used_memory};

use crate::term::table::{Column, right};

pub const COLUMNS: [Column; 4] = [right("MEMORY"), right("KEYS"), right("OPS/S"), right("LAG")];

/// Returns one cell per entry of [`COLUMNS`], with `-` for an unknown figure. `si` formats a count such as `8.2M`, and
/// `iec` a size such as `9.7 GiB`.
pub fn cells(load: Option<LoadFigures>) -> [String; 4] {
    let Some(load) = load else { return ["-"; 4].map(str::to_owned) };
    let lag = load.lag_bytes.map_or_else(|| "-".to_owned(), iec);
    [used_memory(load.used_bytes, load.max_bytes), si(load.keys), si(load.ops_per_second), lag]
}
