//! Assembles the parts of the service into a running controller. `main` calls this module for the commands that run
//! one.
//!
//! | Modules | Purpose |
//! |---|---|
//! | `args`, `options`, `config` | Define the options of `serve`, merge in the configuration file, and validate them |
//! | `redis`, `oidc`, `webhook`, `validation` | Validate single sections of the configuration |
//! | `group_options`, `admin_token`, `exposure` | Validate the options that belong together |
//! | `run`, `member` | Start and stop a member of a Raft group, for `serve` and `dev` |
//! | `join`, `bootstrap`, `token_file` | Enter an existing group, or give a new one its first admin token |
//! | `runtimes`, `listeners`, `descriptors`, `telemetry` | Set up its threads, ports, connection limits and log |
//! | `reload` | Applies new Redis passwords and certificates while it runs |
//! | `lockout` | Checks that those would not cut a rollout off from its nodes |
//! | `redis_servers`, `sample`, `dev_welcome` | Provide the Redis servers, the sample cluster and the banner of `dev` |
//! | `local` | Runs a temporary controller inside a command such as `apply --seed` |
//! | `recovery` | Creates a new group from a snapshot, or from the data of a stopped member |

mod admin_token;
mod args;
mod bootstrap;
mod config;
mod descriptors;
mod dev_welcome;
mod exposure;
mod failpoint;
mod group_options;
mod join;
mod listeners;
mod local;
mod lockout;
mod member;
mod oidc;
mod options;
mod recovery;
mod redis_cluster;
mod redis_servers;
mod redis;
mod reload;
mod run;
mod telemetry;
mod token_file;
mod validation;
mod runtimes;
mod sample;
mod webhook;

pub use admin_token::InitialToken;
pub use args::{DevArgs, LogFormat, LogLevel, ServeArgs};
pub use config::Config;
pub use group_options::JoinConfig;
pub use local::HOOKS as LOCAL_HOOKS;
pub use recovery::{ForceNewGroupArgs, RestoreArgs, force_new_group, restore, verify_snapshot};
pub use redis::RedisTable;
pub use run::{dev, serve};
pub use validation::ConfigError;
