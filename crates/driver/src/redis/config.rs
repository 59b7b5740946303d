//! Driver configuration: credentials, TLS, overrides for some servers or clusters, and the address allowlist.
//!
//! The controller builds [`RedisSettings`] from its configuration file or from the flags of a command, and a group
//! narrows them with [`RedisSettings::for_cluster`]. For each connection, [`RedisSettings::access`] selects the
//! credentials and TLS settings, and [`Networks::check`] decides whether the resolved address may be dialed.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use ipnet::IpNet;
use secrecy::{ExposeSecret as _, SecretString};
use slotkeeper_core::domain::{Address, ClusterName, Host};

use super::failpoints::Failpoints;

/// A string that is redacted in debug output and zeroed on drop.
#[derive(Clone, Debug)]
pub struct Secret(SecretString);

impl Secret {
    /// Copies `text` into a secret.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self(text.into())
    }

    /// Returns the plain text.
    #[must_use]
    pub fn expose(&self) -> &str {
        self.0.expose_secret()
    }
}

/// Lets configurations be compared. Do not use it for authentication: the comparison does not run in constant time.
impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.expose() == other.expose()
    }
}

impl Eq for Secret {}

/// The credentials with which the driver authenticates to a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    /// The ACL user, or `None` for servers that use `requirepass`.
    pub username: Option<String>,
    /// The password.
    pub password: Secret,
}

/// The server certificates that the driver accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trust {
    /// Those that one of these PEM certificates has issued for the server's name.
    Ca(Vec<u8>),
    /// Those that one of these PEM certificates has issued for any name, as `redis-cli --cacert` does.
    CaForAnyName(Vec<u8>),
    /// Those that the system's roots have issued for the server's name.
    SystemRoots,
    /// All of them. The connection is encrypted, but the server is not authenticated.
    Any,
}

/// TLS settings. Certificates and keys are PEM-encoded.
#[derive(Clone, PartialEq, Eq)]
pub struct RedisTls {
    /// How to verify the servers.
    pub trust: Trust,
    /// The client certificate and key for mutual TLS.
    pub identity: Option<(Vec<u8>, Secret)>,
    /// The expected name in server certificates. Defaults to the node's host.
    pub server_name: Option<String>,
}

impl fmt::Debug for RedisTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("server_name", &self.server_name).finish_non_exhaustive()
    }
}

/// The migration methods that the driver may use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MethodSetting {
    /// Atomic migration where it is safe and works, otherwise key by key.
    #[default]
    Auto,
    /// Refuse moves for which atomic migration is unsafe or unavailable. Slots that are already `MIGRATING` or
    /// `IMPORTING` are still moved key by key.
    Atomic,
    /// Never start an atomic migration.
    Classic,
}

/// The time limits of plan actions. The configuration file cannot change them.
#[derive(Clone, Copy, Debug)]
pub struct ActionTimeouts {
    /// How long an action may make no progress before the attempt fails, for example because a node is unreachable.
    /// The default lets operators see the failure within 30 s.
    pub stall: Duration,
    /// How long a server's atomic migration task may stay in one state that is normally brief before the attempt
    /// fails. The default exceeds the servers' own `repl-timeout` of one minute.
    pub task_stall: Duration,
    /// An atomic migration on Valkey needs the source to fork for a snapshot, which Valkey 9.1 sometimes never does.
    /// This is how long the driver waits for that fork while no other child process, such as a `BGSAVE`, explains the
    /// delay.
    pub fork: Duration,
    /// How long an atomic migration task may send data or wait for another task. A transfer is sized to take seconds.
    pub transfer: Duration,
    /// How long an atomic migration task may continue after a pause, an abort or a rollback.
    pub cancel_grace: Duration,
    /// The delay before an atomic migration is retried, multiplied by the number of failures.
    pub retry_delay: Duration,
    /// How long the nodes that a plan removes keep answering `MOVED` to the clients that are still connected to them.
    pub redirect: Duration,
}

impl Default for ActionTimeouts {
    fn default() -> Self {
        Self {
            stall: Duration::from_secs(25),
            task_stall: Duration::from_secs(90),
            fork: Duration::from_secs(10),
            transfer: Duration::from_secs(30 * 60),
            cancel_grace: Duration::from_secs(1),
            retry_delay: Duration::from_millis(500),
            redirect: Duration::from_secs(30),
        }
    }
}

/// Where the user sets credentials and TLS. Errors name the setting in that place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The configuration file of a controller.
    File,
    /// The flags of a command that has `--seed`.
    Flags,
}

impl Origin {
    /// Returns the argument that fits this origin, such as the name of a setting or of a flag.
    pub(super) fn select<T>(self, for_file: T, for_flags: T) -> T {
        match self {
            Self::File => for_file,
            Self::Flags => for_flags,
        }
    }
}

/// Settings of the driver.
#[derive(Clone, Debug)]
pub struct RedisSettings {
    /// The credentials, or `None` for the default user without a password.
    pub credentials: Option<Credentials>,
    /// The TLS settings, or `None` for plain TCP.
    pub tls: Option<RedisTls>,
    /// Where `credentials` and `tls` come from.
    pub origin: Origin,
    /// Per-server overrides. The first match replaces both `credentials` and `tls`.
    pub overrides: Vec<ServerAccess>,
    /// The overrides that name clusters. Only [`Self::for_cluster`] puts them to use.
    pub cluster_overrides: Vec<ServerAccess>,
    /// The addresses that the driver may connect to.
    pub networks: Networks,
    /// The permitted migration methods.
    pub migration_method: MethodSetting,
    /// The key size in bytes above which the approver of a plan must accept the warning `big-key`, because moving such
    /// a key blocks both servers.
    pub big_key_bytes: u64,
    /// The driver sizes its batches of commands so that each one blocks a server for about this long at most.
    pub max_block_time: Duration,
    /// Where the keys of an atomic transfer are kept until the target's replicas have them.
    pub copy_directory: PathBuf,
    /// The default size limit of a reply, in bytes.
    pub reply_bytes: u64,
    /// The timeout for connecting and authenticating.
    pub connect_timeout: Duration,
    /// The default timeout for a reply.
    pub call_timeout: Duration,
    /// The time limits of plan actions.
    pub action_timeouts: ActionTimeouts,
    /// Test hooks between migration steps.
    pub failpoints: Failpoints,
}

impl Default for RedisSettings {
    fn default() -> Self {
        Self {
            credentials: None,
            tls: None,
            origin: Origin::File,
            overrides: Vec::new(),
            cluster_overrides: Vec::new(),
            networks: Networks::default(),
            migration_method: MethodSetting::Auto,
            big_key_bytes: 64 << 20,
            max_block_time: Duration::from_millis(2),
            copy_directory: std::env::temp_dir(),
            reply_bytes: 32 << 20,
            connect_timeout: Duration::from_secs(2),
            call_timeout: Duration::from_secs(5),
            action_timeouts: ActionTimeouts::default(),
            failpoints: Failpoints::default(),
        }
    }
}

impl RedisSettings {
    /// Returns the settings for the connections of one cluster. A cluster that an override names gets only the
    /// overrides that name it, so no address can lead it to other credentials.
    #[must_use]
    pub fn for_cluster(&self, cluster: &ClusterName) -> Self {
        let mut settings = Self {
            credentials: self.credentials.clone(),
            tls: self.tls.clone(),
            overrides: self.overrides.clone(),
            cluster_overrides: Vec::new(),
            networks: self.networks.clone(),
            copy_directory: self.copy_directory.clone(),
            failpoints: self.failpoints.clone(),
            ..*self
        };
        let mut own = Vec::new();
        for access in self.cluster_overrides.iter().filter(|access| access.clusters.contains(cluster)) {
            // Errors name the override, and their reader may not know of its other clusters.
            own.push(ServerAccess { clusters: vec![cluster.clone()], ..access.clone() });
        }
        if !own.is_empty() {
            // The last override matches the remaining servers, so that their errors point to the cluster's settings.
            own.push(ServerAccess { clusters: vec![cluster.clone()], ..ServerAccess::default() });
            settings.overrides = own;
            settings.credentials = None;
            settings.tls = None;
        }
        settings
    }

    /// Returns the secrets that a connection to `address` uses.
    #[must_use]
    pub fn secrets(&self, address: &Address) -> Secrets<'_> {
        let (credentials, tls) = self.access(&address.host, address.port);
        Secrets::of(credentials, tls)
    }

    /// Returns the secrets of all connections that these settings can open.
    pub fn list_secrets(&self) -> impl Iterator<Item = Secrets<'_>> {
        let main = Secrets::of(self.credentials.as_ref(), self.tls.as_ref());
        std::iter::once(main).chain(self.overrides.iter().map(ServerAccess::secrets))
    }

    /// Returns whether the controller may connect to an address that a server has `reported`. That address may get
    /// only what the `known` addresses get already. Otherwise a server could collect the password of any network, by
    /// announcing an address in it.
    #[must_use]
    pub fn may_follow(&self, known: impl IntoIterator<Item = impl Into<Address>>, reported: &Address) -> bool {
        let mut missing: Vec<&Secret> = self.secrets(reported).list().collect();
        // A placeholder has never got anything.
        for address in known.into_iter().map(Into::into).filter(|address: &Address| !address.is_placeholder()) {
            if missing.is_empty() {
                break;
            }
            let given = self.secrets(&address);
            missing.retain(|secret| !given.list().any(|other| other == *secret));
        }
        missing.is_empty()
    }

    /// Returns the credentials and TLS settings for a server.
    #[must_use]
    pub fn access(&self, host: &Host, port: u16) -> (Option<&Credentials>, Option<&RedisTls>) {
        match self.find_override(host, port) {
            Some(access) => (access.credentials.as_ref(), access.tls.as_ref()),
            None => (self.credentials.as_ref(), self.tls.as_ref()),
        }
    }

    /// Returns the name of the TOML table that configures access to a server, such as `[redis]`, for use in error
    /// messages.
    #[must_use]
    pub fn table(&self, host: &Host, port: u16) -> String {
        let main = self.origin.select("[redis]", "this command");
        let Some(access) = self.find_override(host, port) else { return main.to_owned() };
        ServerAccess::table(&access.clusters, &access.servers)
    }

    /// Returns the first override that matches a server.
    fn find_override(&self, host: &Host, port: u16) -> Option<&ServerAccess> {
        self.overrides.iter().find(|access| access.matches(host, port))
    }
}

/// What a connection uses to prove that it comes from the controller.
#[derive(Clone, Copy, Debug)]
pub struct Secrets<'a> {
    /// The password, which the server receives.
    pub password: Option<&'a Secret>,
    /// The key of the TLS client certificate. The server does not learn it, but runs the connection's commands with
    /// the controller's rights.
    pub client_key: Option<&'a Secret>,
}

impl<'a> Secrets<'a> {
    fn of(credentials: Option<&'a Credentials>, tls: Option<&'a RedisTls>) -> Self {
        let identity = tls.and_then(|tls| tls.identity.as_ref());
        Self {
            password: credentials.map(|credentials| &credentials.password),
            client_key: identity.map(|(_, key)| key),
        }
    }

    /// Returns the secrets that are set.
    pub fn list(self) -> impl Iterator<Item = &'a Secret> {
        self.password.into_iter().chain(self.client_key)
    }
}

/// A network in CIDR notation, such as `10.0.0.0/8`, or a single address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network(IpNet);

impl Network {
    /// Returns whether the network contains `address`. IPv4-mapped addresses are treated as IPv4.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let network = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        network.map(Self).map_err(|_| format!("{text:?} is not a network such as 10.0.0.0/8 or fd00::/8"))
    }
}

/// Restricts the addresses that the driver connects to. API clients supply node addresses, so unrestricted connections
/// would permit server-side request forgery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks {
    /// The allowed networks. If empty, only the built-in rules of [`Self::check`] apply.
    pub allowed: Vec<Network>,
    /// The controller's own listen addresses.
    pub own: Vec<SocketAddr>,
}

impl Networks {
    /// Checks that the driver may connect to `address`.
    ///
    /// # Errors
    /// Returns a message that names the violated rule.
    pub fn check(&self, address: SocketAddr) -> Result<(), String> {
        let ip = address.ip().to_canonical();
        let reason = match ip {
            _ if ip.is_unspecified() => "is an unspecified address",
            _ if ip.is_multicast() => "is a multicast address",
            IpAddr::V4(ip) if ip.is_link_local() || ip == Ipv4Addr::BROADCAST => "is link-local",
            // Cloud metadata services expose instance credentials.
            IpAddr::V4(ip) if ip == Ipv4Addr::new(100, 100, 100, 200) => "is a metadata service",
            IpAddr::V6(ip) if ip.is_unicast_link_local() => "is link-local",
            IpAddr::V6(ip) if ip == Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254) => "is a metadata service",
            _ if self.is_own(SocketAddr::new(ip, address.port())) => "is the controller itself",
            _ if !self.allowed.is_empty() && !self.allowed.iter().any(|network| network.contains(ip)) => {
                "is outside the allowed networks"
            }
            _ => return Ok(()),
        };
        Err(format!("{address} {reason}"))
    }

    /// Returns whether `address` is one of the controller's own listeners. Any loopback address counts if the
    /// controller listens on that port of a loopback address or of all addresses.
    fn is_own(&self, address: SocketAddr) -> bool {
        self.own.iter().any(|own| {
            let ip = own.ip().to_canonical();
            let listens_on_loopback = ip.is_unspecified() || ip.is_loopback();
            let is_own_ip = ip == address.ip() || (listens_on_loopback && address.ip().is_loopback());
            own.port() == address.port() && is_own_ip
        })
    }
}

/// Credentials and TLS settings for some servers or clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerAccess {
    /// The clusters to which the override applies. If empty, it applies to those that no override names.
    pub clusters: Vec<ClusterName>,
    /// The servers to which the override applies. If empty, it applies to all.
    pub servers: Vec<AddressPattern>,
    /// The credentials, or `None` for the default user without a password.
    pub credentials: Option<Credentials>,
    /// The TLS settings, or `None` for plain TCP.
    pub tls: Option<RedisTls>,
}

impl ServerAccess {
    /// Returns the text by which error messages identify the `[[redis.access]]` TOML table with these lists.
    #[must_use]
    pub fn table(clusters: &[impl fmt::Display], servers: &[impl fmt::Display]) -> String {
        match (abbreviate(clusters), abbreviate(servers)) {
            (None, None) => "[[redis.access]]".to_owned(),
            (None, Some(servers)) => format!("[[redis.access]] of {servers}"),
            (Some(clusters), None) => format!("[[redis.access]] of cluster {clusters}"),
            (Some(clusters), Some(servers)) => format!("[[redis.access]] of {servers} in cluster {clusters}"),
        }
    }

    /// Returns the secrets that the connections of this override use.
    #[must_use]
    pub fn secrets(&self) -> Secrets<'_> {
        Secrets::of(self.credentials.as_ref(), self.tls.as_ref())
    }

    fn matches(&self, host: &Host, port: u16) -> bool {
        self.servers.is_empty() || self.servers.iter().any(|servers| servers.contains(host, port))
    }
}

/// Returns the first item and the number of the others, or `None` if there is no item.
fn abbreviate(items: &[impl fmt::Display]) -> Option<String> {
    match items {
        [] => None,
        [one] => Some(one.to_string()),
        [first, rest @ ..] => Some(format!("{first} and {} more", rest.len())),
    }
}

/// A pattern for registered node addresses: `10.2.0.0/16`, `10.2.0.7`, `cache-1.example.com` or `*.example.com`. A port
/// is optional, as in `10.2.0.7:6380` or `[fd00::7]:6380`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressPattern {
    /// The pattern as configured.
    text: String,
    hosts: Hosts,
    port: Option<u16>,
}

/// The host part of a pattern. A network matches only IP addresses, and the other two only names.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Hosts {
    Network(Network),
    Exact(String),
    /// A domain suffix, including the leading dot.
    Suffix(String),
}

impl AddressPattern {
    /// Returns whether the pattern matches a server. Host names are not resolved.
    #[must_use]
    pub fn contains(&self, host: &Host, port: u16) -> bool {
        let name = normalize_host(host.as_str());
        let is_host = match (&self.hosts, name.parse::<IpAddr>()) {
            (Hosts::Network(network), Ok(address)) => network.contains(address),
            (Hosts::Exact(expected), Err(_)) => *expected == name,
            (Hosts::Suffix(suffix), Err(_)) => name.ends_with(suffix),
            _ => false,
        };
        is_host && self.port.is_none_or(|expected| expected == port)
    }
}

impl fmt::Display for AddressPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Lowercases a host name and removes a trailing dot.
fn normalize_host(name: &str) -> String {
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

impl FromStr for AddressPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "invalid server pattern {text:?}: expected a form such as 10.2.0.0/16, 10.2.0.7:6380, \
             cache-1.example.com or *.example.com"
            )
        };
        let (hosts, port) = split_port(text).ok_or_else(invalid)?;
        let port = port.map(|port| port.parse().map_err(|_| invalid())).transpose()?;
        // Malformed addresses such as `10.2.0.300` and `10.2.0` must not pass as host names.
        let is_number =
            |name: &str| name.rsplit('.').next().is_some_and(|suffix| suffix.bytes().all(|b| b.is_ascii_digit()));
        let parse_host = |name: &str| {
            let host = Host::new(name).ok().filter(|host| !is_number(host.as_str()));
            host.map(|host| normalize_host(host.as_str())).ok_or_else(invalid)
        };
        let hosts = match (hosts.parse(), hosts.strip_prefix("*.")) {
            (Ok(network), _) => Hosts::Network(network),
            (_, Some(suffix)) => Hosts::Suffix(format!(".{}", parse_host(suffix)?)),
            _ => Hosts::Exact(parse_host(hosts)?),
        };
        Ok(Self { text: text.to_owned(), hosts, port })
    }
}

/// Splits `10.2.0.7:6380` or `[fd00::7]:6380` into the hosts and the optional port. Returns `None` if the brackets are
/// malformed.
fn split_port(text: &str) -> Option<(&str, Option<&str>)> {
    if let Some(bracketed) = text.strip_prefix('[') {
        let (hosts, rest) = bracketed.split_once(']')?;
        let port = if rest.is_empty() { None } else { Some(rest.strip_prefix(':')?) };
        return Some((hosts, port));
    }
    match text.split_once(':') {
        Some((hosts, port)) if !port.contains(':') => Some((hosts, Some(port))),
        // Several colons indicate an IPv6 address without a port.
        _ => Some((text, None)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_addresses_are_always_rejected() {
        let networks = Networks { allowed: Vec::new(), own: vec!["127.0.0.1:7373".parse().unwrap()] };
        let refused = [
            ("169.254.169.254:80", "link-local"),
            ("[fe80::1]:6379", "link-local"),
            ("[::ffff:169.254.169.254]:80", "link-local"),
            ("0.0.0.0:6379", "unspecified"),
            ("[::]:6379", "unspecified"),
            ("224.0.0.1:6379", "multicast"),
            ("[ff02::1]:6379", "multicast"),
            ("[fd00:ec2::254]:80", "metadata"),
            ("100.100.100.200:80", "metadata"),
            ("127.0.0.1:7373", "itself"),
            ("[::ffff:127.0.0.1]:7373", "itself"),
            ("127.0.0.2:7373", "itself"),
        ];
        for (address, reason) in refused {
            let message = networks.check(address.parse().unwrap()).unwrap_err();
            assert!(message.contains(reason), "{address}: {message}");
        }
        for address in ["127.0.0.1:6379", "10.1.2.3:7373", "[fd00::1]:6379"] {
            assert_eq!(networks.check(address.parse().unwrap()), Ok(()));
        }
    }

    #[test]
    fn only_allowed_networks_are_accepted() {
        let networks =
            Networks { allowed: vec!["10.0.0.0/8".parse().unwrap(), "fd00::/16".parse().unwrap()], own: vec![] };
        for (address, allowed) in [
            ("10.255.0.1:1", true),
            ("11.0.0.1:1", false),
            ("[::ffff:10.0.0.1]:1", true),
            ("[fd00::9]:1", true),
            ("[fd01::9]:1", false),
            ("127.0.0.1:1", false),
        ] {
            assert_eq!(networks.check(address.parse().unwrap()).is_ok(), allowed, "{address}");
        }
        assert!("0.0.0.0/0".parse::<Network>().unwrap().contains("1.2.3.4".parse().unwrap()));
        for bad in ["10.0.0.0/33", "10.0.0/8", "", "::/129", "10.0.0.0/-1"] {
            assert!(bad.parse::<Network>().unwrap_err().contains("network"), "{bad}");
        }
    }

    #[test]
    fn secrets_are_not_printed() {
        let credentials = Credentials { username: Some("mover".into()), password: Secret::new("canary") };
        let tls = RedisTls {
            trust: Trust::Ca(b"canary".to_vec()),
            identity: Some((vec![], Secret::new("canary"))),
            server_name: None,
        };
        let settings = RedisSettings { credentials: Some(credentials), tls: Some(tls), ..RedisSettings::default() };
        let debug = format!("{settings:?}");
        assert!(!debug.contains("canary") && debug.contains("mover"), "{debug}");
    }

    #[test]
    fn patterns_match_by_network_name_and_port() {
        for (servers, host, port, expected) in [
            ("10.2.0.0/16", "10.2.9.1", 6379, true),
            ("10.2.0.0/16", "10.3.0.1", 6379, false),
            ("10.2.0.0/16", "cache-1", 6379, false),
            ("10.2.0.7", "10.2.0.7", 1, true),
            ("10.2.0.7:6380", "10.2.0.7", 6380, true),
            ("10.2.0.7:6380", "10.2.0.7", 6379, false),
            ("10.2.0.0/16:6380", "10.2.0.7", 6380, true),
            ("fd00::/8", "fd00::7", 6379, true),
            ("[fd00::7]:6380", "fd00::7", 6380, true),
            ("[fd00::7]:6380", "fd00::7", 6379, false),
            ("[fd00::7]", "fd00::8", 6379, false),
            ("Cache-1.example.com", "cache-1.Example.com.", 6379, true),
            ("cache-1.example.com:1", "cache-1.example.com", 2, false),
            ("*.example.com", "a.b.example.com", 6379, true),
            ("*.example.com", "example.com", 6379, false),
            ("*.example.com", "badexample.com", 6379, false),
        ] {
            let found = servers.parse::<AddressPattern>().unwrap().contains(&Host::new(host).unwrap(), port);
            assert_eq!(found, expected, "{servers} {host}:{port}");
        }
        for bad in [
            "10.2.0.300",
            "10.2.0",
            "",
            "*",
            "10.2.0.0/33",
            "a b",
            "host:port",
            "host:70000",
            "[::1",
            "[::1]6379",
            "*.",
            "a:1:2",
            ":6379",
        ] {
            assert!(bad.parse::<AddressPattern>().unwrap_err().contains("invalid server pattern"), "{bad}");
        }
    }
}
