//! Extractors that parse and validate paths, queries, headers and bodies.

mod json;
pub mod pagination;
pub mod query;
pub mod write;
