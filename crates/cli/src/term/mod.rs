//! Terminal input, output and formatting.

pub mod output;
pub mod table;
pub mod input;
mod waiting;
