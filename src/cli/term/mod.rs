//! Terminal input, output and formatting.

pub mod short_ids;
pub mod format;
pub mod output;
pub mod table;
pub mod input;
