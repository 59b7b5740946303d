//! Extractors that parse and validate paths, queries, headers and bodies.

pub mod accept;
mod json;
pub mod pagination;
pub mod query;
pub mod scope;
pub mod source;
pub mod write;
