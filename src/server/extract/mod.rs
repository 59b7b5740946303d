//! Axum extractors that parse and validate the parts of a request. The handlers in `api` take them as arguments.
//!
//! They replace axum's own extractors, so that every invalid input gets a JSON error that names the field at fault.

pub mod accept;
pub mod body;
pub mod json;
pub mod pagination;
pub mod query;
pub mod scope;
pub mod source;
pub mod write;
