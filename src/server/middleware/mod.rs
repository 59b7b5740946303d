//! Steps that run for every request. `service` combines them into one layer.

pub mod auth;
pub mod telemetry;
pub mod validate;
