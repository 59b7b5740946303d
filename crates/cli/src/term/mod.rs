//! Terminal input, output and formatting.

pub mod prefix;
pub mod output;
pub mod table;
pub mod input;
mod waiting;
