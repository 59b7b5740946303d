//! Wiring: configuration, listeners, telemetry, shutdown.

mod args;
mod config;
mod descriptors;
mod dev_welcome;
mod listeners;
mod local;
mod oidc;
mod options;
mod recovery;
mod redis_servers;
mod redis;
mod reload;
mod run;
mod telemetry;
mod validation;
mod runtimes;
mod sample;
mod webhook;

pub use args::{DevArgs, LogFormat, LogLevel, ServeArgs};
pub use config::{Config, InitialToken, JoinConfig};
pub use local::HOOKS as LOCAL_HOOKS;
pub use recovery::{ForceNewGroupArgs, RestoreArgs, force_new_group, inspect, restore};
pub use redis::RedisTable;
pub use run::{dev, serve};
pub use validation::ConfigError;
