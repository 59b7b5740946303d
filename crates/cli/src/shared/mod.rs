//! Arguments, prompts and messages used by several commands.

pub mod prompt;
pub mod hints;
pub mod proposal;
pub mod byte_size;
pub mod args;
pub mod csv_table;
pub mod key_list;
pub mod load;
pub mod node_spec;
pub mod windows;
pub mod zones;
pub mod cluster_toml;
pub mod rebalance;
pub mod seed;
pub mod session;
