//! The table columns for the load of a node or a shard.

use slotkeeper_core::domain::LoadFigures;
use slotkeeper_render::format::{iec, si, used_memory};

use crate::term::table::{Column, right};

pub const COLUMNS: [Column; 4] = [right("MEMORY"), right("KEYS"), right("OPS/S"), right("LAG")];

/// Returns one cell per entry of [`COLUMNS`].
pub fn cells(load: Option<LoadFigures>) -> [String; 4] {
    let cells = load.map(|load| {
        let memory = used_memory(load.used_bytes, load.max_bytes);
        [Some(memory), Some(si(load.keys)), Some(si(load.ops_per_second)), load.lag_bytes.map(iec)]
    });
    cells.unwrap_or_default().map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}
