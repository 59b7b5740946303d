//! Middleware that runs for every request. The `service` module combines it into one tower layer.

pub mod auth;
pub mod refusals;
pub mod telemetry;
pub mod validate;
