//! Tests of the replicated state machine.

mod limits;
mod ownership;
mod properties;
pub mod script_parser;
pub mod scripts;
