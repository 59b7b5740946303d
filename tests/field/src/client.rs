//! A long-lived client of a real library.
//!
//! The programs in `applications/` only hold the client. They take its options as a JSON argument, read one command per
//! line, and answer with a line of JSON. It has the `reply` or the `error`, and the number of `attempts`: how often the
//! library sent the command without getting a redirect or a refusal. The programs count that on their sockets.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::deployment::Deployment;
use crate::network::Host;
use crate::security::{APPLICATION_USER, CA_FILE, CERT_FILE, KEY_FILE};

/// A client that does not answer for this long hangs. The first command includes the start of its program.
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy)]
pub enum Library {
    RedisPy,
    Ioredis,
    IoredisOnReplicas,
    NodeRedis,
}

pub struct Answer {
    /// The reply, or the error that the library raised.
    pub result: Result<Value, String>,
    pub unanswered_attempts: usize,
}

pub struct Client(BufReader<UnixStream>);

impl Client {
    pub fn start(name: &str, library: Library, deployment: &Deployment, tools: &Path) -> Result<Self> {
        let programs = Path::new(env!("CARGO_MANIFEST_DIR")).join("applications");
        let mut command = Host::APPLICATIONS.enter();
        match library {
            Library::RedisPy => command.arg(tools.join("field/bin/python")).arg(programs.join("client.py")),
            Library::Ioredis => command.arg("node").arg(programs.join("client.js")).arg("ioredis"),
            Library::IoredisOnReplicas => {
                command.arg("node").arg(programs.join("client.js")).arg("ioredis-on-replicas")
            }
            Library::NodeRedis => command.arg("node").arg(programs.join("client.js")).arg("node-redis"),
        };
        let (host, port) = deployment.public_endpoint(Host::ENTRY);
        let access = deployment.site.protection.access(APPLICATION_USER);
        let tls = access.tls.then(|| json!({"ca": CA_FILE, "cert": CERT_FILE, "key": KEY_FILE}));
        let options =
            json!({"host": host, "port": port, "username": access.user, "password": access.password, "tls": tls});
        command.arg(options.to_string()).env("NODE_PATH", tools.join("field/node_modules"));

        // Unlike a pipe, a socket has a read timeout.
        let (socket, program_end) = UnixStream::pair()?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        let program_end = OwnedFd::from(program_end);
        command.stdin(program_end.try_clone()?).stdout(program_end);
        command.stderr(File::create(format!("{name}.log"))?).spawn()?;
        Ok(Self(BufReader::new(socket)))
    }

    /// Sends a command whose words are separated by spaces. Fails if the program hangs or exits.
    pub fn send(&mut self, command: &str) -> Result<Answer> {
        let started = Instant::now();
        self.0.get_mut().write_all(format!("{command}\n").as_bytes()).context("the program has exited")?;
        let mut line = String::new();
        let result = self.0.read_line(&mut line);
        result.with_context(|| format!("{command} had no reply after {:.0?}", started.elapsed()))?;
        ensure!(!line.is_empty(), "the program has exited");
        let mut answer: Value = serde_json::from_str(&line)?;
        let result = match answer["error"].take() {
            Value::String(error) => Err(error),
            _ => Ok(answer.get("reply").with_context(|| format!("{command} returned {line}"))?.clone()),
        };
        let attempts: usize = serde_json::from_value(answer["attempts"].take())?;
        let unanswered = attempts.checked_sub(usize::from(result.is_ok()));
        let unanswered_attempts =
            unanswered.with_context(|| format!("the program did not see {command} on a socket"))?;
        Ok(Answer { result, unanswered_attempts })
    }
}
