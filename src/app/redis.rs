//! The table `[redis]` of the configuration: how the controller reaches Redis and Valkey servers.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use tracing::warn;

use super::config::{ConfigError, is_world_readable};
use crate::driver::redis::{Access, Credentials, Failpoints, MethodSetting, Networks, Secret, Settings, Tls};

/// What the table itself is called.
const MAIN: &str = "[redis]";

/// Less is not more than the way there and back; with more, clients wait longer than for a slow command.
const BUSY_US: RangeInclusive<u64> = 50..=100_000;

/// How servers are reached, as it is written in the file. Nothing is read yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RedisTable {
    username: Option<String>,
    password_file: Option<PathBuf>,
    tls: Option<TlsTable>,
    #[serde(default)]
    access: Vec<AccessTable>,
    #[serde(default)]
    allow_networks: Vec<String>,
    big_key_bytes: Option<u64>,
    busy_us: Option<u64>,
    #[serde(default)]
    migration_method: MethodSetting,
    #[serde(default)]
    fence_with_acl: bool,
    observe_interval_ms: Option<u64>,
}

/// How some servers are reached that the rest of the table is not true for.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct AccessTable {
    servers: Vec<String>,
    username: Option<String>,
    password_file: Option<PathBuf>,
    tls: Option<TlsTable>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct TlsTable {
    ca: PathBuf,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    server_name: Option<String>,
}

/// How often the leader looks at the nodes of every cluster, unless told otherwise, and the bounds of that.
const OBSERVE_MS: u64 = 1_000;
const OBSERVE_MS_MIN: u64 = 100;
const OBSERVE_MS_MAX: u64 = 60_000;

impl RedisTable {
    /// How often the leader looks at the nodes of every cluster.
    ///
    /// # Errors
    /// [`ConfigError`] naming the key.
    pub fn observe_every(&self) -> Result<Duration, ConfigError> {
        match self.observe_interval_ms.unwrap_or(OBSERVE_MS) {
            ms @ OBSERVE_MS_MIN..=OBSERVE_MS_MAX => Ok(Duration::from_millis(ms)),
            ms => Err(ConfigError::Inconsistent(format!(
                "[redis] observe_interval_ms {ms} is not in {OBSERVE_MS_MIN}..={OBSERVE_MS_MAX}"
            ))),
        }
    }

    /// Whether whoever may name a node can have the password sent to a server of his own.
    fn trusts_every_address(&self) -> bool {
        self.password_file.is_some() && self.tls.is_none() && self.allow_networks.is_empty()
    }

    /// Reads the files that the table names. `own`: where this controller listens, which is never dialled.
    ///
    /// # Errors
    /// [`ConfigError`] naming the key.
    pub fn load(&self, own: Vec<SocketAddr>) -> Result<Settings, ConfigError> {
        let inconsistent = |why: &str| ConfigError::Inconsistent(format!("[redis] {why}"));
        let tables = self.access.iter().map(|access| (access.named(), &access.username));
        let mut tables = std::iter::once((MAIN.to_owned(), &self.username)).chain(tables);
        if let Some((at, _)) = tables.find(|(_, username)| self.fence_with_acl && username.is_none()) {
            let why = format!("{at} fence_with_acl needs the username of somebody who may change users");
            return Err(ConfigError::Inconsistent(why));
        }
        let mut allowed = Vec::new();
        for network in &self.allow_networks {
            allowed.push(network.parse().map_err(|why: String| inconsistent(&format!("allow_networks: {why}")))?);
        }
        if self.busy_us.is_some_and(|busy| !BUSY_US.contains(&busy)) {
            return Err(inconsistent(&format!("busy_us is not in {} to {}", BUSY_US.start(), BUSY_US.end())));
        }
        if self.trusts_every_address() {
            warn!(
                "[redis] gives its password to whatever server somebody names: set allow_networks to those of your servers"
            );
        }
        let defaults = Settings::default();
        Ok(Settings {
            credentials: credentials(MAIN, self.username.as_deref(), self.password_file.as_deref())?,
            tls: self.tls.as_ref().map(|tls| tls.load(MAIN)).transpose()?,
            elsewhere: self.access.iter().map(AccessTable::load).collect::<Result<_, _>>()?,
            networks: Networks { allowed, own },
            big_key_bytes: self.big_key_bytes.unwrap_or(defaults.big_key_bytes),
            migration_method: self.migration_method,
            busy: self.busy_us.map_or(defaults.busy, Duration::from_micros),
            fence_with_acl: self.fence_with_acl,
            failpoints: failpoints(),
            ..defaults
        })
    }
}

impl AccessTable {
    fn load(&self) -> Result<Access, ConfigError> {
        let inconsistent = |why: String| ConfigError::Inconsistent(format!("[[redis.access]] servers: {why}"));
        if self.servers.is_empty() {
            return Err(inconsistent("there are none".to_owned()));
        }
        let at = self.named();
        Ok(Access {
            servers: self.servers.iter().map(|text| text.parse().map_err(inconsistent)).collect::<Result<_, _>>()?,
            credentials: credentials(&at, self.username.as_deref(), self.password_file.as_deref())?,
            tls: self.tls.as_ref().map(|tls| tls.load(&at)).transpose()?,
        })
    }

    /// How faults in it begin.
    fn named(&self) -> String {
        format!("{}:", Access::table(&self.servers))
    }
}

impl TlsTable {
    fn load(&self, at: &str) -> Result<Tls, ConfigError> {
        let identity = match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => Some((file(at, "tls.cert", cert)?, Secret::new(&secret(at, "tls.key", key)?))),
            (None, None) => None,
            _ => return Err(ConfigError::Inconsistent(format!("{at} tls: cert and key go together"))),
        };
        Ok(Tls { ca: file(at, "tls.ca", &self.ca)?, identity, server_name: self.server_name.clone() })
    }
}

/// `at`: the table that it stands in, as in each of these.
fn credentials(
    at: &str,
    username: Option<&str>,
    password_file: Option<&Path>,
) -> Result<Option<Credentials>, ConfigError> {
    let Some(path) = password_file else {
        return match username {
            Some(name) => Err(ConfigError::Inconsistent(format!("{at} username {name:?} needs password_file"))),
            None => Ok(None),
        };
    };
    let password = Secret::new(secret(at, "password_file", path)?.trim_end_matches(['\r', '\n']));
    Ok(Some(Credentials { username: username.map(str::to_owned), password }))
}

fn file(at: &str, key: &str, path: &Path) -> Result<Vec<u8>, ConfigError> {
    std::fs::read(path).map_err(|error| ConfigError::Inconsistent(format!("{at} {key} {}: {error}", path.display())))
}

fn secret(at: &str, key: &str, path: &Path) -> Result<String, ConfigError> {
    let fault = |why: &str| ConfigError::Inconsistent(format!("{at} {key} {}: {why}", path.display()));
    if is_world_readable(path) {
        return Err(fault("everyone can read the secret in it; chmod 600 it first"));
    }
    String::from_utf8(file(at, key, path)?).map_err(|_| fault("is not text"))
}

/// What the tests of the whole controller do between the steps of a move: `PLACE[:N]:die` ends the process there as if
/// it were killed, the N-th time; `PLACE[:N]:hold=FILE` makes a file and waits until it is gone. Not part of releases.
#[cfg(debug_assertions)]
fn failpoints() -> Failpoints {
    use std::sync::atomic::{AtomicU32, Ordering};

    let Ok(text) = std::env::var("SLOTKEEPER_FAILPOINT") else { return Failpoints::default() };
    let parts: Vec<&str> = text.splitn(3, ':').collect();
    let (place, turn, act) = match parts.as_slice() {
        [place, turn, act] if turn.parse::<u32>().is_ok() => (*place, turn.parse().unwrap_or(1), *act),
        [place, act] => (*place, 1, *act),
        _ => panic!("SLOTKEEPER_FAILPOINT={text:?} is not PLACE[:N]:die or PLACE[:N]:hold=FILE"),
    };
    let (place, act, left) = (place.to_owned(), act.to_owned(), AtomicU32::new(turn));
    Failpoints::new(move |reached| {
        let is_it = reached == place && left.fetch_sub(1, Ordering::Relaxed) == 1;
        let act = act.clone();
        Box::pin(async move {
            if !is_it {
                return;
            }
            match act.strip_prefix("hold=") {
                Some(file) => hold(Path::new(file)).await,
                None => {
                    rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL).ok();
                }
            }
        })
    })
}

#[cfg(debug_assertions)]
async fn hold(file: &Path) {
    std::fs::write(file, "").expect("the test's folder is there");
    while file.exists() {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
}

#[cfg(not(debug_assertions))]
fn failpoints() -> Failpoints {
    Failpoints::default()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::domain::Host;

    fn load(text: &str) -> Result<Settings, String> {
        let table: RedisTable = toml::from_str(text).map_err(|error| error.to_string())?;
        table.load(Vec::new()).map_err(|error| error.to_string())
    }

    #[test]
    fn the_table_is_read_strictly_and_its_files_must_be_there() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("password");
        std::fs::write(&path, "canary\n").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        let file = format!("password_file = {:?}\n", path.display().to_string());
        let settings = load(&format!("username = \"mover\"\nallow_networks = [\"10.0.0.0/8\"]\n{file}")).unwrap();
        assert_eq!(settings.credentials.as_ref().unwrap().password.expose(), "canary");
        assert!(!format!("{settings:?}").contains("canary"));
        assert_eq!(settings.networks.allowed.len(), 1);
        assert_eq!(load("busy_us = 300").unwrap().busy, Duration::from_micros(300));
        let two = format!(
            "{file}[[access]]\nservers = [\"10.2.0.0/16\"]\nusername = \"other\"\n{file}[[access]]\nservers = [\"*.eu\"]\n"
        );
        let two = load(&two).unwrap();
        let name = |host: &str| {
            let (credentials, _) = two.access(&Host::new(host).unwrap(), 6379);
            credentials.map(|credentials| credentials.username.clone())
        };
        assert_eq!((name("10.1.0.1"), name("10.2.0.1")), (Some(None), Some(Some("other".to_owned()))));
        assert_eq!(name("a.eu"), None, "nothing of the first holds there");
        assert!(load("busy_us = 49").unwrap_err().contains("busy_us is not in 50 to 100000"));
        assert_eq!(load("").unwrap().big_key_bytes, 64 << 20);
        let every = |text: &str| toml::from_str::<RedisTable>(text).unwrap().observe_every();
        assert_eq!(every("").unwrap(), Duration::from_secs(1));
        assert_eq!(every("observe_interval_ms = 250").unwrap(), Duration::from_millis(250));
        for bad in [0, 99, 60_001] {
            let told = every(&format!("observe_interval_ms = {bad}")).unwrap_err().to_string();
            assert!(told.contains(&format!("observe_interval_ms {bad} is not in 100..=60000")), "{told}");
        }
        for (text, why) in [
            ("username = \"mover\"\n".to_owned(), "needs password_file"),
            ("password_file = \"/nowhere/secret\"\n".to_owned(), "/nowhere/secret"),
            (format!("fence_with_acl = true\n{file}"), "needs the username"),
            ("allow_networks = [\"everywhere\"]\n".to_owned(), "allow_networks: \"everywhere\""),
            ("[tls]\nca = \"/nowhere/ca\"\n".to_owned(), "tls.ca /nowhere/ca"),
            ("[tls]\nca = \"x\"\ncert = \"y\"\n".to_owned(), "go together"),
            ("pasword_file = \"x\"\n".to_owned(), "pasword_file"),
            ("[[access]]\nusername = \"mover\"\n".to_owned(), "servers"),
            ("[[access]]\nservers = []\n".to_owned(), "[[redis.access]] servers: there are none"),
            ("[[access]]\nservers = [\"a b\"]\n".to_owned(), "\"a b\" names no servers"),
            ("[[access]]\nservers = [\"a\"]\nusername = \"mover\"\n".to_owned(), "\"mover\" needs password_file"),
            (
                format!("fence_with_acl = true\nusername = \"mover\"\n{file}[[access]]\nservers = [\"a\"]\n"),
                "needs the username",
            ),
        ] {
            let told = load(&text).unwrap_err();
            assert!(told.contains(why), "{told}");
        }
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(load(&file).unwrap_err().contains("chmod 600"));
    }

    #[test]
    fn a_password_that_anybody_could_be_given_is_warned_of() {
        for (text, expected) in [
            ("password_file = \"x\"", true),
            ("", false),
            ("password_file = \"x\"\nallow_networks = [\"10.0.4.0/24\"]", false),
            ("password_file = \"x\"\ntls.ca = \"y\"", false),
        ] {
            let table: RedisTable = toml::from_str(text).unwrap();
            assert_eq!(table.trusts_every_address(), expected, "{text}");
        }
    }

    #[test]
    fn a_fault_names_the_table_that_it_is_in() {
        let access = |servers: &str, rest: &str| format!("[[access]]\nservers = [{servers}]\n{rest}");
        let (fine, both) = (access("\"a\"", ""), "\"10.2.0.0/16\", \"b\", \"c\"");
        for (text, why) in [
            ("username = \"mover\"\n".to_owned(), "[redis] username \"mover\" needs"),
            (
                fine.clone() + &access("\"b\"", "username = \"mover\"\n"),
                "[[redis.access]] of b: username \"mover\" needs",
            ),
            (
                access(both, "password_file = \"/nowhere/x\"\n"),
                "[[redis.access]] of 10.2.0.0/16 and 2 more: password_file /nowhere/x",
            ),
            (access("\"b\"", "[access.tls]\nca = \"/nowhere/ca\"\n"), "[[redis.access]] of b: tls.ca /nowhere/ca"),
            (
                format!("fence_with_acl = true\nusername = \"mover\"\n{fine}"),
                "[[redis.access]] of a: fence_with_acl needs",
            ),
            (format!("fence_with_acl = true\n{fine}"), "[redis] fence_with_acl needs"),
        ] {
            let told = load(&text).unwrap_err();
            assert!(told.contains(why), "{told}");
        }
    }
}
