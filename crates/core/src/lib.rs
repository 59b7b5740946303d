//! The types that all parts of slotkeeper share: values in [`domain`], and the JSON of the HTTP API in [`wire`].
//!
//! The `openapi` feature adds `utoipa` schemas to the types in [`wire`].

pub mod domain;
pub mod wire;
