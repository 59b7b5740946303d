//! The commands `serve` and `dev`, which `main` calls. Each builds a [`Config`], lets `member` run a controller with
//! it, and turns the result into an exit code.
//!
//! `dev` is a single member without authentication, which can also start Redis servers or create a sample cluster.

use std::io::Write;
use std::net::SocketAddr;
use std::process::ExitCode;

use tracing::Level;

use super::args::{DevArgs, LogFormat};
use super::config::Config;
use super::dev_welcome::print_banner;
use super::member::run_controller;
use super::redis_servers::RedisServers;
use super::reload::Source;
use super::runtimes::Runtimes;
use super::{options, telemetry};
use crate::controller::Controller;
use crate::raft::{self, OpenError};

/// Exit code for an invalid configuration or data directory.
const EXIT_CONFIGURATION: u8 = 2;

/// `slotkeeper serve`: runs until SIGTERM or SIGINT, and reloads on SIGHUP. `matches` holds the parsed
/// [`super::ServeArgs`].
#[must_use]
pub fn serve(matches: &clap::ArgMatches) -> ExitCode {
    let (args, explicit) = match options::resolve(matches) {
        Ok(resolved) => resolved,
        Err(error) => return config_failure(options::log_format(matches), &error),
    };
    if args.print_config {
        return write!(std::io::stdout(), "{explicit}").map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    let format = args.log_format;
    match Config::from_serve_args(args) {
        Ok(config) => {
            telemetry::start(config.log_format, telemetry::filter(config.log_level));
            run(config, Some(Source { matches: matches.clone(), options: explicit }), |_, _| {})
        }
        Err(error) => config_failure(format, &error),
    }
}

/// `slotkeeper dev`: one member on loopback, no tokens, runs until SIGTERM or SIGINT.
#[must_use]
pub fn dev(args: DevArgs) -> ExitCode {
    let data_dir = args.data_dir.display().to_string();
    let server_count = args.with_redis;
    let first_port = args.redis_port;
    let mut config = match Config::from_dev_args(args) {
        Ok(config) => config,
        Err(error) => return config_failure(LogFormat::Text, &error),
    };
    telemetry::start(config.log_format, "warn,openraft=error");
    // Refuse a data directory of another format now, because the Redis servers write to it before the store is opened.
    if let Err(error) = raft::check_format(&config.data_dir) {
        return fail(config.log_format, &error.into());
    }
    // The value stops the servers when it is dropped, so `servers` must stay alive until `run` has returned.
    let started = server_count.map(|count| RedisServers::start(&config.data_dir, count, first_port)).transpose();
    match started {
        Ok(servers) => {
            config.seed = servers.as_ref().map(RedisServers::seed);
            let ports: Vec<u16> = servers.iter().flat_map(RedisServers::ports).collect();
            run(config, None, move |address, controller| print_banner(address, &data_dir, &ports, controller))
        }
        Err(error) => fail(config.log_format, &error),
    }
}

/// Starts the async runtimes, and runs the controller on them. `source` has the command line, from which a reload finds
/// the configuration file. `started` is called once the API is ready.
fn run(config: Config, source: Option<Source>, started: impl FnOnce(SocketAddr, &Controller)) -> ExitCode {
    let format = config.log_format;
    // A connection writes only to the start of its buffers. With huge pages, the rest would be resident too.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "failed to disable transparent huge pages");
    }
    let runtimes = match Runtimes::start() {
        Ok(runtimes) => runtimes,
        Err(error) => return fail(format, &anyhow::Error::new(error).context("failed to start the async runtime")),
    };
    match runtimes.serving.block_on(run_controller(config, source, &runtimes, started)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(format, &error),
    }
}

fn config_failure(format: LogFormat, error: &dyn std::fmt::Display) -> ExitCode {
    telemetry::report(format, Level::ERROR, &error.to_string());
    ExitCode::from(EXIT_CONFIGURATION)
}

/// Reports `error`, and returns its exit code. Errors of the configuration or the store have codes of their own.
fn fail(format: LogFormat, error: &anyhow::Error) -> ExitCode {
    telemetry::report(format, Level::ERROR, &format!("{error:#}"));
    error.downcast_ref::<OpenError>().map_or(ExitCode::FAILURE, |error| ExitCode::from(error.exit_code()))
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn full_disk_and_config_error_have_different_exit_codes() {
        for (kind, code) in [(ErrorKind::StorageFull, 10), (ErrorKind::PermissionDenied, 2)] {
            let error = OpenError::Directory { path: "data".into(), cause: kind.into() };
            let exit_code = fail(LogFormat::Text, &anyhow::Error::new(error));
            assert_eq!(format!("{exit_code:?}"), format!("{:?}", ExitCode::from(code)), "{kind}");
        }
    }
}
