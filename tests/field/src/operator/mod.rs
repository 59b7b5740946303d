//! Makes requests as the guides describe them. The operator never retries and never sends a change to a server.

mod apply;
mod rest;

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use self::rest::Group;
use crate::deployment::{Deployment, RESTART_COMMAND};
use crate::draw::Surface;
use crate::network::Host;
use crate::process::{log, quote};
use crate::request::Request;
use crate::security::{CA_FILE, CERT_FILE, KEY_FILE, SLOTKEEPER_USER};

/// A command or a rollout that takes longer than this hangs.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
const BINARY_LINK: &str = "./slotkeeper";

pub struct Operator {
    group: Option<Group>,
    /// The options that lead a command to the cluster.
    connection: Vec<String>,
}

impl Operator {
    /// Prepares the commands. With `has_group`, also starts a controller and adopts the cluster.
    pub fn start(binary: &Path, deployment: &Deployment, has_group: bool) -> Result<Self> {
        symlink(binary, BINARY_LINK)?;
        if has_group {
            return Ok(Self { group: Some(Group::start(deployment)?), connection: rest::list_cli_options() });
        }
        let access = deployment.site.protection.access(SLOTKEEPER_USER);
        let seed = deployment.address(Host::ENTRY);
        let mut options = vec!["--seed", &seed];
        options.extend(access.user.iter().flat_map(|user| ["--user", user]));
        options.extend(access.password.iter().flat_map(|password| ["-a", password]));
        if access.tls {
            options.extend(["--tls", "--cacert", CA_FILE, "--cert", CERT_FILE, "--key", KEY_FILE]);
        }
        Ok(Self { group: None, connection: options.into_iter().map(str::to_owned).collect() })
    }

    /// Makes a request and waits until slotkeeper reports its success.
    pub fn submit(&self, deployment: &Deployment, request: &Request, surface: Surface) -> Result<()> {
        if request.goal.is_restarted {
            return run(&["maintenance", "roll", "--yes", "--exec", RESTART_COMMAND], &self.connection);
        }
        let goal = match surface {
            Surface::Flags => apply::list_flags(deployment, request),
            Surface::File => apply::write_file(deployment, &request.goal)?,
            Surface::Rest => return self.group.as_ref().context("REST needs a group")?.submit(deployment, request),
        };
        let mut arguments = vec!["apply", "--yes"];
        arguments.extend(goal.iter().map(String::as_str));
        arguments.extend(request.acks.iter().flat_map(|ack| ["--ack", ack]));
        run(&arguments, &self.connection)
    }

    /// Fails unless `slotkeeper check` exits with 0.
    pub fn check(&self) -> Result<()> {
        run(&["check"], &self.connection)
    }
}

/// Runs slotkeeper, with its output in the transcript. Fails unless it exits with 0.
fn run(arguments: &[&str], connection: &[String]) -> Result<()> {
    let mut command = Command::new("timeout");
    command.args(["-vk10", &REQUEST_TIMEOUT.as_secs().to_string(), BINARY_LINK]).args(arguments).args(connection);
    command.env("HOME", std::env::current_dir()?);
    log(format_args!("$ {}", quote(&command)));
    let status = command.status()?;
    ensure!(status.success(), "`slotkeeper {}` ended with {status}", arguments[0]);
    Ok(())
}
