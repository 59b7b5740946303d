//! Extractors that parse and validate paths, queries, headers and bodies.

mod json;
pub mod pagination;
pub mod query;
mod scope;
pub mod write;
