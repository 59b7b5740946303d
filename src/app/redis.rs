//! The `[redis]` section of the configuration file: how the controller connects to Redis and Valkey servers.
//!
//! [`RedisTable`] is the section as written, with paths in place of secrets. [`RedisTable::load`] validates it, reads
//! those files and returns the [`RedisSettings`] of the Redis driver. That happens at the start and on every reload.
//! Each `[[redis.access]]` entry gives some servers or clusters other credentials and TLS settings.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use slotkeeper_cli::{paths, text_file};
use slotkeeper_core::domain::ClusterName;
use slotkeeper_driver::redis::{
    Credentials, MethodSetting, Networks, Origin, RedisSettings, RedisTls, Secret, ServerAccess, Trust,
};

use super::failpoint::failpoints;
use super::validation::{ConfigError, is_world_readable};

/// The prefix for errors in the section itself, as opposed to one of its `access` entries.
const MAIN_SECTION: &str = "[redis]";

/// The `[redis]` section as parsed. [`Self::load`] reads the files it refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RedisTable {
    username: Option<String>,
    password_file: Option<PathBuf>,
    tls: Option<TlsTable>,
    #[serde(default)]
    access: Vec<AccessTable>,
    /// The networks that the controller may connect to. If empty, only the built-in rules of the driver apply.
    #[serde(default)]
    allow_networks: Vec<String>,
    /// The key size above which a plan warns, because moving such a key blocks both servers.
    big_key_bytes: Option<u64>,
    /// About how long one batch of commands may block a Redis server at most.
    max_block_time: Option<String>,
    #[serde(default)]
    migration_method: MethodSetting,
    observe_interval: Option<String>,
}

/// Credentials and TLS settings that replace the defaults for matching clusters and servers.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct AccessTable {
    clusters: Option<Vec<String>>,
    servers: Option<Vec<String>>,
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

impl RedisTable {
    /// Makes the paths absolute. `file` is the configuration file.
    pub(super) fn resolve_paths(&mut self, file: &Path) -> Result<(), String> {
        let entries = self.access.iter_mut().map(|entry| (&mut entry.password_file, &mut entry.tls));
        for (password_file, tls) in entries.chain([(&mut self.password_file, &mut self.tls)]) {
            paths::resolve_all(password_file, file)?;
            if let Some(TlsTable { ca, cert, key, .. }) = tls {
                paths::resolve_all([ca].into_iter().chain(cert).chain(key), file)?;
            }
        }
        Ok(())
    }

    /// Interval at which the leader polls the nodes of each cluster.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if a setting is invalid. The message names the setting.
    pub fn observe_every(&self) -> Result<Duration, ConfigError> {
        parse_duration_between("observe_interval", self.observe_interval.as_deref().unwrap_or("1s"), "100ms", "1m")
    }

    /// Returns a section whose password the controller would send to every node address, with no TLS or list of
    /// networks to restrict it. A user could then steal the password by adding their own server as a node.
    fn find_unrestricted_password(&self) -> Option<String> {
        if !self.allow_networks.is_empty() {
            return None;
        }
        if self.password_file.is_some() && self.tls.is_none() {
            return Some(MAIN_SECTION.to_owned());
        }
        let is_unrestricted =
            |entry: &&AccessTable| entry.password_file.is_some() && entry.tls.is_none() && entry.servers.is_none();
        self.access.iter().find(is_unrestricted).map(AccessTable::section_name)
    }

    /// Rejects a password that could go anywhere. With `insecure_dev` there is only one user, who can also read the
    /// password file.
    pub(super) fn check_exposure(&self, insecure_dev: bool) -> Result<(), ConfigError> {
        match self.find_unrestricted_password() {
            Some(section) if !insecure_dev => Err(ConfigError::Inconsistent(format!(
                "{section} password_file is set without allow_networks or tls, so any operator could make the \
                 controller send the password to their own server: set allow_networks in [redis] to the networks of \
                 your Redis servers"
            ))),
            _ => Ok(()),
        }
    }

    /// Builds the driver settings and reads the referenced files. `own` lists the controller's listen addresses, which
    /// the driver must never connect to.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if a setting is invalid. The message names the setting.
    pub fn load(&self, own: Vec<SocketAddr>) -> Result<RedisSettings, ConfigError> {
        let inconsistent = |reason: &str| ConfigError::Inconsistent(format!("[redis] {reason}"));
        let mut allowed = Vec::new();
        for network in &self.allow_networks {
            allowed.push(network.parse().map_err(|reason: String| inconsistent(&format!("allow_networks: {reason}")))?);
        }
        let entries: Vec<ServerAccess> = self.access.iter().map(AccessTable::load).collect::<Result<_, _>>()?;
        let (overrides, cluster_overrides) = entries.into_iter().partition(|entry| entry.clusters.is_empty());
        let defaults = RedisSettings::default();
        Ok(RedisSettings {
            credentials: load_credentials(MAIN_SECTION, self.username.as_deref(), self.password_file.as_deref())?,
            tls: self.tls.as_ref().map(|tls| tls.load(MAIN_SECTION)).transpose()?,
            overrides,
            cluster_overrides,
            networks: Networks { allowed, own },
            big_key_bytes: self.big_key_bytes.unwrap_or(defaults.big_key_bytes),
            migration_method: self.migration_method,
            max_block_time: self.max_block_time.as_deref().map_or(Ok(defaults.max_block_time), parse_block_time)?,
            failpoints: failpoints(),
            ..defaults
        })
    }

    /// Takes the credentials, TLS settings and allowed networks of `new`, and keeps the other settings, which only a
    /// restart changes. Returns the keys of those that differ in `new`.
    pub(super) fn replace_access(&mut self, new: Self) -> Vec<&'static str> {
        let Self { big_key_bytes, max_block_time, migration_method, observe_interval, .. } = self.clone();
        let differences = [
            ("redis.big_key_bytes", big_key_bytes != new.big_key_bytes),
            ("redis.max_block_time", max_block_time != new.max_block_time),
            ("redis.migration_method", migration_method != new.migration_method),
            ("redis.observe_interval", observe_interval != new.observe_interval),
        ];
        *self = Self { big_key_bytes, max_block_time, migration_method, observe_interval, ..new };
        differences.into_iter().filter_map(|(key, differs)| differs.then_some(key)).collect()
    }
}

fn parse_block_time(text: &str) -> Result<Duration, ConfigError> {
    // With a limit under 50 us, a batch of keys would spend most of its time on the network round trip. With a limit
    // over 100 ms, a batch would block Redis clients for too long.
    parse_duration_between("max_block_time", text, "50us", "100ms")
}

fn parse_duration_between(key: &str, text: &str, min: &str, max: &str) -> Result<Duration, ConfigError> {
    match [text, min, max].map(slotkeeper_core::domain::parse_duration) {
        [Ok(value), Ok(min), Ok(max)] if (min..=max).contains(&value) => Ok(value),
        _ => Err(ConfigError::Inconsistent(format!("[redis] invalid {key} {text:?}: expected {min:?} to {max:?}"))),
    }
}

impl AccessTable {
    fn load(&self) -> Result<ServerAccess, ConfigError> {
        if self.clusters.is_none() && self.servers.is_none() {
            return Err(ConfigError::Inconsistent("[[redis.access]] needs clusters or servers".to_owned()));
        }
        let section = self.section_name();
        Ok(ServerAccess {
            clusters: parse_list("clusters", self.clusters.as_deref(), |name| {
                ClusterName::new(name).map_err(|error| error.to_string())
            })?,
            servers: parse_list("servers", self.servers.as_deref(), str::parse)?,
            credentials: load_credentials(&section, self.username.as_deref(), self.password_file.as_deref())?,
            tls: self.tls.as_ref().map(|tls| tls.load(&section)).transpose()?,
        })
    }

    /// Prefix for errors in this section.
    fn section_name(&self) -> String {
        let clusters = self.clusters.as_deref().unwrap_or_default();
        format!("{}:", ServerAccess::table(clusters, self.servers.as_deref().unwrap_or_default()))
    }
}

/// Parses a list of an `access` entry. An omitted list does not limit the entry, so an empty one would be ambiguous.
fn parse_list<T>(
    key: &str,
    list: Option<&[String]>,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Vec<T>, ConfigError> {
    let inconsistent = |reason: String| ConfigError::Inconsistent(format!("[[redis.access]] {key}: {reason}"));
    match list {
        None => Ok(Vec::new()),
        Some([]) => Err(inconsistent("must not be empty".to_owned())),
        Some(items) => items.iter().map(|item| parse(item).map_err(inconsistent)).collect(),
    }
}

impl TlsTable {
    fn load(&self, section: &str) -> Result<RedisTls, ConfigError> {
        let identity = match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => {
                let cert = read_file(section, "tls.cert", cert)?.into_bytes();
                Some((cert, Secret::new(&read_secret(section, "tls.key", key)?)))
            }
            (None, None) => None,
            _ => return Err(ConfigError::Inconsistent(format!("{section} tls: cert and key must be set together"))),
        };
        let trust = Trust::Ca(read_file(section, "tls.ca", &self.ca)?.into_bytes());
        let tls = RedisTls { trust, identity, server_name: self.server_name.clone() };
        tls.validate(Origin::File).map_err(|reason| ConfigError::Inconsistent(format!("{section} {reason}")))?;
        Ok(tls)
    }
}

fn load_credentials(
    section: &str,
    username: Option<&str>,
    password_file: Option<&Path>,
) -> Result<Option<Credentials>, ConfigError> {
    let Some(path) = password_file else {
        return match username {
            Some(name) => Err(ConfigError::Inconsistent(format!("{section} username {name:?} needs password_file"))),
            None => Ok(None),
        };
    };
    let password = Secret::new(read_secret(section, "password_file", path)?.trim_end_matches(['\r', '\n']));
    // A file that is being rewritten is empty for a moment. A reload must not take that for the new password.
    if password.expose().is_empty() {
        return Err(ConfigError::Inconsistent(format!("{section} password_file {}: is empty", path.display())));
    }
    Ok(Some(Credentials { username: username.map(str::to_owned), password }))
}

fn read_file(section: &str, key: &str, path: &Path) -> Result<String, ConfigError> {
    text_file::read(path)
        .map_err(|error| ConfigError::Inconsistent(format!("{section} {key} {}: {error}", path.display())))
}

fn read_secret(section: &str, key: &str, path: &Path) -> Result<String, ConfigError> {
    let invalid = |reason: &str| ConfigError::Inconsistent(format!("{section} {key} {}: {reason}", path.display()));
    if is_world_readable(path) {
        return Err(invalid("file is world-readable; run chmod 600 on it"));
    }
    read_file(section, key, path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use slotkeeper_core::domain::Host;

    use super::*;

    fn load(text: &str) -> Result<RedisSettings, String> {
        let table: RedisTable = toml::from_str(text).map_err(|error| error.to_string())?;
        table.load(Vec::new()).map_err(|error| error.to_string())
    }

    #[test]
    fn invalid_settings_and_missing_files_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("password");
        std::fs::write(&path, "canary\n").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        let file = format!("password_file = {:?}\n", path.display().to_string());
        let settings = load(&format!("username = \"mover\"\nallow_networks = [\"10.0.0.0/8\"]\n{file}")).unwrap();
        assert_eq!(settings.credentials.as_ref().unwrap().password.expose(), "canary");
        assert!(!format!("{settings:?}").contains("canary"));
        assert_eq!(settings.networks.allowed.len(), 1);
        assert_eq!(load("max_block_time = '300us'").unwrap().max_block_time, Duration::from_micros(300));
        assert_eq!(load("max_block_time = '2ms'").unwrap().max_block_time, Duration::from_millis(2));
        let two = format!(
            "{file}[[access]]\nservers = [\"10.2.0.0/16\"]\nusername = \"other\"\n{file}[[access]]\nservers = [\"*.eu\"]\n"
        );
        let two = load(&two).unwrap();
        let name = |host: &str| {
            let (credentials, _) = two.access(&Host::new(host).unwrap(), 6379);
            credentials.map(|credentials| credentials.username.clone())
        };
        assert_eq!((name("10.1.0.1"), name("10.2.0.1")), (Some(None), Some(Some("other".to_owned()))));
        assert_eq!(name("a.eu"), None, "an access section does not inherit credentials");
        for bad in ["49us", "101ms", "500", "us", "18446744073709551615ms"] {
            assert!(load(&format!("max_block_time = '{bad}'")).unwrap_err().contains("\"50us\" to \"100ms\""));
        }
        assert_eq!(load("").unwrap().big_key_bytes, 64 << 20);
        let every = |text: &str| toml::from_str::<RedisTable>(text).unwrap().observe_every();
        assert_eq!(every("").unwrap(), Duration::from_secs(1));
        assert_eq!(every("observe_interval = '250ms'").unwrap(), Duration::from_millis(250));
        for bad in [0, 99, 60_001] {
            let message = every(&format!("observe_interval = '{bad}ms'")).unwrap_err().to_string();
            assert!(message.contains(&format!(r#"observe_interval "{bad}ms": expected "100ms" to "1m""#)), "{message}");
        }
        for (text, reason) in [
            ("username = \"mover\"\n".to_owned(), "needs password_file"),
            ("password_file = \"/nowhere/secret\"\n".to_owned(), "/nowhere/secret"),
            ("allow_networks = [\"everywhere\"]\n".to_owned(), "allow_networks: \"everywhere\""),
            ("[tls]\nca = \"/nowhere/ca\"\n".to_owned(), "tls.ca /nowhere/ca"),
            ("[tls]\nca = \"x\"\ncert = \"y\"\n".to_owned(), "set together"),
            ("pasword_file = \"x\"\n".to_owned(), "pasword_file"),
            ("[[access]]\nusername = \"mover\"\n".to_owned(), "needs clusters or servers"),
            ("[[access]]\nclusters = []\nservers = [\"a\"]\n".to_owned(), "clusters: must not be empty"),
            ("[[access]]\nclusters = [\"a b\"]\n".to_owned(), "[[redis.access]] clusters: "),
            ("[[access]]\nservers = []\n".to_owned(), "[[redis.access]] servers: must not be empty"),
            ("[[access]]\nservers = [\"a b\"]\n".to_owned(), "invalid server pattern \"a b\""),
            ("[[access]]\nservers = [\"a\"]\nusername = \"mover\"\n".to_owned(), "\"mover\" needs password_file"),
        ] {
            let message = load(&text).unwrap_err();
            assert!(message.contains(reason), "{message}");
        }
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(load(&file).unwrap_err().contains("chmod 600"));
    }

    #[test]
    fn password_without_tls_or_allow_list_is_flagged() {
        for (text, expected) in [
            ("password_file = \"x\"", true),
            ("", false),
            ("password_file = \"x\"\nallow_networks = [\"10.0.4.0/24\"]", false),
            ("password_file = \"x\"\ntls.ca = \"y\"", false),
            ("[[access]]\nclusters = ['a']\npassword_file = 'x'", true),
            ("[[access]]\nclusters = ['a']\nservers = ['10.0.4.0/24']\npassword_file = 'x'", false),
            ("allow_networks = ['10.0.4.0/24']\n[[access]]\nclusters = ['a']\npassword_file = 'x'", false),
        ] {
            let table: RedisTable = toml::from_str(text).unwrap();
            assert_eq!(table.find_unrestricted_password().is_some(), expected, "{text}");
        }
    }

    #[test]
    fn errors_name_their_section() {
        let access = |servers: &str, rest: &str| format!("[[access]]\nservers = [{servers}]\n{rest}");
        let (valid, both) = (access("\"a\"", ""), "\"10.2.0.0/16\", \"b\", \"c\"");
        for (text, reason) in [
            ("username = \"mover\"\n".to_owned(), "[redis] username \"mover\" needs"),
            (
                valid.clone() + &access("\"b\"", "username = \"mover\"\n"),
                "[[redis.access]] of b: username \"mover\" needs",
            ),
            (
                access(both, "password_file = \"/nowhere/x\"\n"),
                "[[redis.access]] of 10.2.0.0/16 and 2 more: password_file /nowhere/x",
            ),
            ("[[access]]\nclusters = ['eu']\nusername = 'x'".to_owned(), "[[redis.access]] of cluster eu: username"),
            (access("\"b\"", "[access.tls]\nca = \"/nowhere/ca\"\n"), "[[redis.access]] of b: tls.ca /nowhere/ca"),
        ] {
            let message = load(&text).unwrap_err();
            assert!(message.contains(reason), "{message}");
        }
    }
}
