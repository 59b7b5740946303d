//! Validates the options of `serve` and `dev`, and builds the [`Config`] from which `run` starts a controller.
//!
//! clap has already checked each option alone, and `options` has merged the configuration file into them. This module
//! checks how the options fit together, and reads the secrets that they name. It also refuses settings that would
//! expose the controller by accident, such as a public port without TLS.
//!
//! A controller is a *member* of a Raft group, and its *peers* are the other members. It gets its group in one of three
//! ways: it is standalone, it founds a group with `--initial-members`, or it enters an existing one with `--join`.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use slotkeeper_cli::DriverArg;
use slotkeeper_core::domain::{Address, DriverKind, MemberId, is_peer_address, is_plain_number};
use slotkeeper_driver::redis::Secret;

use super::args::{DevArgs, LogFormat, LogLevel, ServeArgs};
use super::oidc::OidcTable;
use super::redis::RedisTable;
use super::validation::{ConfigError, is_world_readable};
use crate::controller::Bearer;
use crate::monitor::WebhookConfig;
use crate::raft;
use crate::server::DEFAULT_SESSION_LIFETIME;
use crate::tls::TlsConfig;

const DEFAULT_LISTEN: &str = "127.0.0.1:7373";

/// Validated controller configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The member's data directory.
    pub data_dir: PathBuf,
    /// Address of the HTTP interface.
    pub listen: SocketAddr,
    /// The URL of the web console, in the form that browsers send in the `Origin` header.
    pub public_url: Option<String>,
    /// The identity provider.
    pub oidc: Option<OidcTable>,
    /// How long a session lasts.
    pub session_lifetime: Duration,
    /// The limit on long polls and event streams for topologies. `None` derives it from the open file limit.
    pub max_clients: Option<u32>,
    /// TLS on the API port.
    pub tls: Option<TlsConfig>,
    /// Mutual TLS between members.
    pub peer_tls: Option<TlsConfig>,
    /// Listen address for peer traffic. `None` opens no peer port.
    pub peer_listen: Option<SocketAddr>,
    /// This member's ID, if configured.
    pub member_id: Option<MemberId>,
    /// Peer addresses of the initial members. Empty for a standalone or joining member.
    pub initial_members: BTreeMap<MemberId, String>,
    /// Advertised peer address. `None` without a peer listener.
    pub peer_address: Option<String>,
    /// Shared secret that authenticates peers.
    pub peer_secret: Option<Secret>,
    /// How to join a group.
    pub join: Option<JoinConfig>,
    /// Treat requests without a token as admin.
    pub insecure_dev: bool,
    /// The source of the first admin token.
    pub initial_admin_token: InitialToken,
    /// File for a generated first admin token. `None` prints it to stderr.
    pub admin_token_file: Option<PathBuf>,
    /// The lowest severity that is logged.
    pub log_level: LogLevel,
    /// Format of the log.
    pub log_format: LogFormat,
    /// Whether a new group starts with the cluster `default`. Only `dev` sets this field and the next three.
    pub has_default_cluster: bool,
    /// Driver that `dev` selects for the `default` cluster.
    pub driver: Option<DriverKind>,
    /// Redis node whose cluster `dev` imports as `default`.
    pub seed: Option<Address>,
    /// Create the sample cluster of `dev`.
    pub sample: bool,
    /// Connection settings for Redis and Valkey.
    pub redis: RedisTable,
    /// Where to send notifications.
    pub webhook: Option<WebhookConfig>,
}

/// The source of a new group's first admin token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitialToken {
    /// The first leader generates the token.
    Generated,
    /// The operator supplied the token.
    Supplied(Bearer),
    /// The file named by `--initial-admin-token-file` does not exist. Startup continues because this member already has
    /// a Raft store, so its group may already have an admin token.
    Missing(PathBuf),
}

/// How to join a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinConfig {
    /// API endpoints of existing members.
    pub endpoints: Vec<String>,
    /// File with the join token created by `member add`.
    pub token_file: PathBuf,
    /// CA certificates for the endpoints. `None` uses the system roots.
    pub ca_file: Option<PathBuf>,
}

/// Minimum length of the peer secret in bytes. A shorter secret would be too easy to guess.
const PEER_SECRET_MIN: usize = 16;

impl Config {
    /// Validates the options of `serve`, after the configuration file has been merged into them.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if settings are missing, invalid or in conflict.
    pub fn from_serve_args(args: ServeArgs) -> Result<Self, ConfigError> {
        let data_dir = args.data_dir.clone().ok_or_else(|| inconsistent("--data-dir is required"))?;
        let listen = resolve_address("--listen", args.listen.as_deref().unwrap_or(DEFAULT_LISTEN))?;
        let webhook = super::webhook::resolve(&args, listen)?;
        let peer_listen = args.peer_listen.as_deref().map(|text| resolve_address("--peer-listen", text)).transpose()?;
        let has_initial_members = !args.initial_members.is_empty();
        let initial_members =
            if has_initial_members { parse_members(&args.initial_members.join(","))? } else { BTreeMap::new() };
        let join = join(&args)?;
        check_peers(peer_listen, args.advertise_peer_address.as_deref(), join.is_some(), has_initial_members)?;
        check_member_id(&args, &initial_members)?;
        let tls = api_tls(&args)?;
        let peer_tls = peer_tls(&args)?;
        check_exposure(&args, listen, peer_listen)?;
        check_secret_files(&args)?;
        check_sign_in(&args)?;
        if let Some(path) = &args.admin_token_file {
            check_admin_token_file(path, &data_dir, join.is_some())?;
        }
        let initial_admin_token = initial_admin_token(&args, &data_dir)?;
        Ok(Self {
            data_dir,
            listen,
            public_url: args.public_url.as_deref().map(public_url).transpose()?,
            oidc: args.oidc,
            session_lifetime: args.session_lifetime.unwrap_or(DEFAULT_SESSION_LIFETIME),
            max_clients: args.max_clients,
            tls,
            peer_tls,
            peer_listen,
            member_id: args.member_id,
            initial_members,
            peer_address: args.advertise_peer_address.or(args.peer_listen),
            peer_secret: args.peer_secret_file.as_deref().map(peer_secret).transpose()?,
            join,
            insecure_dev: args.insecure_dev,
            initial_admin_token,
            admin_token_file: args.admin_token_file,
            log_level: args.log_level,
            log_format: args.log_format,
            has_default_cluster: false,
            driver: None,
            seed: None,
            sample: false,
            webhook,
            redis: args.redis,
        })
    }

    /// Resolves the arguments of `dev`.
    ///
    /// # Errors
    /// [`ConfigError`] when the address is not on loopback.
    pub fn from_dev_args(args: DevArgs) -> Result<Self, ConfigError> {
        let driver = if args.sample { Some(DriverKind::Cache) } else { args.driver.map(DriverArg::kind) };
        let config = Self::from_serve_args(ServeArgs {
            data_dir: Some(args.data_dir),
            listen: Some(args.listen.to_string()),
            insecure_dev: true,
            ..ServeArgs::default()
        })?;
        Ok(Self { has_default_cluster: true, driver, sample: args.sample, ..config })
    }
}

fn inconsistent(reason: impl Into<String>) -> ConfigError {
    ConfigError::Inconsistent(reason.into())
}

/// Resolves a listen address. A name with several addresses yields its first IPv4 address, if it has one.
fn resolve_address(flag: &str, text: &str) -> Result<SocketAddr, ConfigError> {
    let invalid = |reason: &str| inconsistent(format!("{flag} {text:?}: cannot resolve HOST:PORT: {reason}"));
    let addresses = text.to_socket_addrs().map_err(|error| invalid(&error.to_string()))?;
    addresses.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| invalid("the name has no address"))
}

/// Validates `--public-url` and returns its origin.
fn public_url(text: &str) -> Result<String, ConfigError> {
    if let Ok(url) = reqwest::Url::parse(text)
        && matches!(url.scheme(), "http" | "https")
    {
        // The parser adds the slash. Anything else beyond the origin is a path, a query or a user name.
        let origin = url.origin().ascii_serialization();
        if url.as_str() == format!("{origin}/") {
            return Ok(origin);
        }
    }
    Err(inconsistent(format!(
        "--public-url {text:?}: expected a URL without a path, such as https://slots.example.org"
    )))
}

/// Checks that a founding member is in `--initial-members`. A standalone member has the ID 1, and a joining member gets
/// its ID from the group.
fn check_member_id(args: &ServeArgs, initial_members: &BTreeMap<MemberId, String>) -> Result<(), ConfigError> {
    if initial_members.is_empty() {
        if args.member_id.is_some_and(|id| id != 1) {
            return Err(inconsistent("--member-id must be 1 without --initial-members"));
        }
        return Ok(());
    }
    let id = args.member_id.ok_or_else(|| inconsistent("--initial-members needs --member-id"))?;
    if !initial_members.contains_key(&id) {
        return Err(inconsistent(format!("--member-id {id} is not in --initial-members")));
    }
    if args.peer_listen.is_none() {
        return Err(inconsistent("--initial-members needs --peer-listen"));
    }
    Ok(())
}

fn api_tls(args: &ServeArgs) -> Result<Option<TlsConfig>, ConfigError> {
    match (args.tls_cert_file.clone(), args.tls_key_file.clone()) {
        (None, None) => Ok(None),
        (Some(cert_file), Some(key_file)) => {
            Ok(Some(TlsConfig { cert_file, key_file, peer_ca_file: None, allowed_names: Vec::new() }))
        }
        _ => Err(inconsistent("TLS needs both --tls-cert-file and --tls-key-file")),
    }
}

fn peer_tls(args: &ServeArgs) -> Result<Option<TlsConfig>, ConfigError> {
    let names = args.peer_tls_allowed_names.iter().map(|name| {
        let invalid = |_| inconsistent(format!("--peer-tls-allowed-names: {name:?} is not a host name or IP address"));
        name.clone().try_into().map_err(invalid)
    });
    let allowed_names = names.collect::<Result<Vec<_>, _>>()?;
    match (args.peer_tls_cert_file.clone(), args.peer_tls_key_file.clone(), args.peer_tls_ca_file.clone()) {
        (None, None, None) if allowed_names.is_empty() => Ok(None),
        (Some(cert_file), Some(key_file), peer_ca_file @ Some(_)) => {
            Ok(Some(TlsConfig { cert_file, key_file, peer_ca_file, allowed_names }))
        }
        _ => Err(inconsistent("mutual TLS needs --peer-tls-cert-file, --peer-tls-key-file and --peer-tls-ca-file")),
    }
}

/// Rejects listeners that would be unencrypted or unauthenticated by accident, and a Redis password that could go
/// anywhere.
fn check_exposure(args: &ServeArgs, listen: SocketAddr, peer_listen: Option<SocketAddr>) -> Result<(), ConfigError> {
    if args.insecure_dev && !listen.ip().is_loopback() {
        return Err(inconsistent(format!("--insecure-dev serves loopback only, not {listen}")));
    }
    let plaintext_api = if args.tls_cert_file.is_none() { Some(listen) } else { None };
    let plaintext_peer = if args.peer_tls_cert_file.is_none() { peer_listen } else { None };
    for (address, flag) in [(plaintext_api, "--tls-cert-file"), (plaintext_peer, "--peer-tls-cert-file")] {
        if let Some(address) = address
            && !address.ip().is_loopback()
            && !args.allow_plaintext
        {
            return Err(inconsistent(format!(
                "{address} is not a loopback address and has no TLS: set {flag} (see `slotkeeper init`), or \
                 pass --allow-plaintext behind a TLS proxy or on a private network"
            )));
        }
    }
    // Members do not check permissions on commands forwarded by a peer, so anyone who can reach an unauthenticated peer
    // port has admin rights.
    if plaintext_peer.is_some() && args.peer_secret_file.is_none() && !args.insecure_dev {
        return Err(ConfigError::MissingPeerSecret);
    }
    args.redis.check_exposure(args.insecure_dev)
}

/// Checks the options for signing in. `[oidc]` is the section of the file that configures an identity provider.
fn check_sign_in(args: &ServeArgs) -> Result<(), ConfigError> {
    if args.session_lifetime.is_some_and(|lifetime| lifetime.is_zero()) {
        return Err(inconsistent("--session-lifetime must be positive"));
    }
    let Some(oidc) = &args.oidc else { return Ok(()) };
    if args.public_url.is_none() {
        return Err(inconsistent("[oidc] needs --public-url, to which the identity provider sends the browser back"));
    }
    oidc.load().map(drop)
}

/// Rejects a file with a secret that every user of the machine can read.
fn check_secret_files(args: &ServeArgs) -> Result<(), ConfigError> {
    for (flag, path) in [
        ("--admin-token-file", &args.admin_token_file),
        ("--initial-admin-token-file", &args.initial_admin_token_file),
        ("--join-token-file", &args.join_token_file),
        ("--peer-secret-file", &args.peer_secret_file),
        ("--peer-tls-key-file", &args.peer_tls_key_file),
        ("--tls-key-file", &args.tls_key_file),
    ] {
        if let Some(path) = path
            && is_world_readable(path)
        {
            let path = path.display();
            return Err(inconsistent(format!("{flag} {path}: file is world-readable; run chmod 600 on it")));
        }
    }
    Ok(())
}

/// Decides where the first admin token comes from, and reads it if the operator has supplied one.
fn initial_admin_token(args: &ServeArgs, data_dir: &Path) -> Result<InitialToken, ConfigError> {
    let Some(path) = &args.initial_admin_token_file else { return Ok(InitialToken::Generated) };
    if args.admin_token_file.is_some() {
        return Err(inconsistent("--initial-admin-token-file and --admin-token-file are mutually exclusive"));
    }
    // Only a new group needs the token, so the file may be missing once the member has a store.
    let is_missing = matches!(path.try_exists(), Ok(false));
    if is_missing && !is_new_member(data_dir) {
        return Ok(InitialToken::Missing(path.clone()));
    }
    let invalid = |reason: &str| inconsistent(format!("--initial-admin-token-file {}: {reason}", path.display()));
    let text = std::fs::read_to_string(path).map_err(|error| invalid(&error.to_string()))?;
    let expected = "expected sk_first_ and 32 to 256 letters or digits, such as sk_first_$(openssl rand -hex 32)";
    Bearer::read_initial(text.trim()).map(InitialToken::Supplied).ok_or_else(|| invalid(expected))
}

/// Returns whether `data_dir` is known to hold no member yet. An error is ignored, because opening the store reports
/// it.
fn is_new_member(data_dir: &Path) -> bool {
    matches!(raft::has_member(data_dir), Ok(false))
}

/// Checks that a generated admin token can be written to `path`.
fn check_admin_token_file(path: &Path, data_dir: &Path, joins: bool) -> Result<(), ConfigError> {
    // A bare file name has an empty parent, which stands for the current directory.
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    if let Some(dir) = dir.filter(|dir| !dir.is_dir()) {
        // Fail at startup. Otherwise, writing the token file would fail later and the token would be printed to the log
        // instead.
        let reason = format!("--admin-token-file {}: directory {} does not exist", path.display(), dir.display());
        return Err(inconsistent(reason));
    }
    // Only a new group writes an admin token.
    let bootstraps = !joins && is_new_member(data_dir);
    let dir = dir.unwrap_or(Path::new("."));
    if bootstraps && !is_special(path) && rustix::fs::access(dir, rustix::fs::Access::WRITE_OK).is_err() {
        let reason = format!("--admin-token-file {}: directory {} is not writable", path.display(), dir.display());
        return Err(inconsistent(reason));
    }
    Ok(())
}

fn peer_secret(path: &Path) -> Result<Secret, ConfigError> {
    let invalid = |reason: &str| inconsistent(format!("--peer-secret-file {}: {reason}", path.display()));
    let text = std::fs::read_to_string(path).map_err(|error| invalid(&error.to_string()))?;
    if text.trim().len() < PEER_SECRET_MIN {
        return Err(invalid(&format!("the secret must have at least {PEER_SECRET_MIN} characters")));
    }
    Ok(Secret::new(text.trim()))
}

/// Whether `path` is a pipe, device or socket, which must not be replaced by a rename.
pub(super) fn is_special(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
}

/// Returns the settings of `--join`, or `None` if this member does not join an existing group.
fn join(args: &ServeArgs) -> Result<Option<JoinConfig>, ConfigError> {
    let endpoints = args.join.clone();
    let ca_file = args.join_ca_file.clone();
    match (endpoints.is_empty(), args.join_token_file.clone()) {
        (true, None) => Ok(None),
        (false, Some(token_file)) => Ok(Some(JoinConfig { endpoints, token_file, ca_file })),
        (true, Some(_)) => Err(inconsistent("--join-token-file needs --join")),
        (false, None) => Err(inconsistent("--join needs --join-token-file")),
    }
}

/// Checks the options that decide how the other members reach this one. `peer_address` is the advertised address.
fn check_peers(
    peer_listen: Option<SocketAddr>,
    peer_address: Option<&str>,
    joins: bool,
    has_initial_members: bool,
) -> Result<(), ConfigError> {
    if joins && has_initial_members {
        return Err(inconsistent("--join and --initial-members are mutually exclusive"));
    }
    if joins && peer_listen.is_none() {
        return Err(inconsistent("--join needs --peer-listen"));
    }
    let is_standalone = !joins && !has_initial_members;
    let Some(address) = peer_address else {
        // A standalone member advertises its listen address, and other members could not connect to a wildcard.
        if is_standalone && peer_listen.is_some_and(|listen| listen.ip().is_unspecified()) {
            return Err(inconsistent("--peer-listen is a wildcard address: also pass --advertise-peer-address"));
        }
        return Ok(());
    };
    if !is_standalone {
        return Err(inconsistent(
            "--advertise-peer-address is only for a standalone member; other members get their address from \
             --initial-members or `member add`",
        ));
    }
    if peer_listen.is_none() {
        return Err(inconsistent("--advertise-peer-address needs --peer-listen"));
    }
    if !is_peer_address(address) {
        return Err(inconsistent(format!("--advertise-peer-address {address:?} is not HOST:PORT")));
    }
    Ok(())
}

/// Parses `1=host:port,2=host:port`. IDs and addresses must be unique.
pub(super) fn parse_members(text: &str) -> Result<BTreeMap<MemberId, String>, ConfigError> {
    let invalid = |part: &str, reason: &str| inconsistent(format!("--initial-members: {part:?} {reason}"));
    let mut members = BTreeMap::new();
    for part in text.split(',') {
        let (id, address) = part.split_once('=').ok_or_else(|| invalid(part, "is not N=HOST:PORT"))?;
        let id = match id.parse::<MemberId>() {
            Ok(number) if number > 0 && is_plain_number(id) => number,
            _ => return Err(invalid(part, "must start with a positive member ID")),
        };
        if !is_peer_address(address) {
            return Err(invalid(part, "has no HOST:PORT after the ="));
        }
        if members.values().any(|known: &String| known.eq_ignore_ascii_case(address)) {
            return Err(invalid(part, "has a duplicate address"));
        }
        if members.insert(id, address.to_owned()).is_some() {
            return Err(invalid(part, "has a duplicate member ID"));
        }
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    type Change = fn(&mut ServeArgs);

    fn serve(change: impl FnOnce(&mut ServeArgs)) -> Result<Config, String> {
        let mut args = ServeArgs { data_dir: Some("d".into()), ..ServeArgs::default() };
        change(&mut args);
        Config::from_serve_args(args).map_err(|error| error.to_string())
    }

    #[test]
    fn standalone_member_requires_only_a_data_directory() {
        let config = serve(|_| {}).unwrap();
        assert_eq!(config.listen.to_string(), "127.0.0.1:7373");
        assert!(config.initial_members.is_empty() && !config.insecure_dev);
        assert!(Config::from_serve_args(ServeArgs::default()).unwrap_err().to_string().contains("--data-dir"));
    }

    #[test]
    fn conflicting_flags_are_rejected_by_name() {
        let members = "1=127.0.0.1:1001,2=127.0.0.1:1002,3=127.0.0.1:1003";
        let grouped = |args: &mut ServeArgs| {
            args.initial_members = vec![members.into()];
            args.member_id = Some(2);
            args.insecure_dev = true;
            args.peer_listen = Some("127.0.0.1:1002".parse().unwrap());
        };
        assert_eq!(serve(grouped).unwrap().initial_members.len(), 3);
        let rejected: [(&str, Change); 14] = [
            ("mutually exclusive", |a| {
                a.join = vec!["http://a:1".into()];
                a.join_token_file = Some("t".into());
            }),
            ("--join needs --join-token-file", |a| a.join = vec!["http://a:1".into()]),
            ("is only for a standalone member", |a| a.advertise_peer_address = Some("a:1".into())),
            ("is not HOST:PORT", |a| {
                (a.initial_members, a.member_id, a.advertise_peer_address) = (vec![], None, Some("nonsense".into()));
            }),
            ("is not in --initial-members", |a| a.member_id = Some(4)),
            ("needs --member-id", |a| a.member_id = None),
            ("needs --peer-listen", |a| a.peer_listen = None),
            ("duplicate member ID", |a| a.initial_members = vec!["2=a:1,2=b:1".into()]),
            ("duplicate address", |a| a.initial_members = vec!["1=a:1,2=A:1".into()]),
            ("duplicate address", |a| a.initial_members = vec!["1=a:1,2=a:1".into()]),
            ("is not N=HOST:PORT", |a| a.initial_members = vec!["1".into()]),
            ("positive member ID", |a| a.initial_members = vec!["0=a:1".into()]),
            ("no HOST:PORT", |a| a.initial_members = vec!["1=a:99999".into()]),
            ("must be 1 without", |a| a.initial_members.clear()),
        ];
        for (expected, change) in rejected {
            let error = serve(|args| {
                grouped(args);
                change(args);
            })
            .unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn non_loopback_listener_requires_allow_plaintext() {
        let public = |a: &mut ServeArgs| a.listen = Some("0.0.0.0:7373".parse().unwrap());
        assert!(serve(public).unwrap_err().contains("--allow-plaintext"));
        assert!(
            serve(|a| {
                public(a);
                a.allow_plaintext = true;
            })
            .is_ok()
        );
        let open = serve(|a| {
            public(a);
            a.allow_plaintext = true;
            a.insecure_dev = true;
        });
        assert!(open.unwrap_err().contains("loopback only"));
    }

    #[test]
    fn shared_controller_must_limit_where_the_redis_password_goes() {
        let start = |text: &str, insecure_dev| {
            let redis = toml::from_str(text).unwrap();
            let args = ServeArgs { data_dir: Some("d".into()), redis, insecure_dev, ..ServeArgs::default() };
            Config::from_serve_args(args).map(drop).map_err(|error| error.to_string())
        };
        assert!(start("password_file = 'x'", false).unwrap_err().contains("set allow_networks"));
        assert_eq!(start("password_file = 'x'", true), Ok(()));
        assert_eq!(start("password_file = 'x'\nallow_networks = ['10.0.4.0/24']", false), Ok(()));
    }

    #[test]
    fn world_readable_token_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.token");
        let with = |path: &Path| serve(|a| a.admin_token_file = Some(path.to_owned()));
        assert!(with(&path).is_ok(), "the file need not exist yet");
        let missing = with(&dir.path().join("not/there/admin.token")).unwrap_err();
        assert!(missing.contains("does not exist") && missing.contains("not/there"), "{missing}");
        std::fs::write(&path, "sk_first_x").unwrap();
        for (mode, rejected) in [(0o644, true), (0o604, true), (0o600, false), (0o640, false)] {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            match with(&path) {
                Ok(_) => assert!(!rejected, "{mode:o}"),
                Err(reason) => {
                    assert!(rejected && reason.contains("admin.token") && reason.contains("chmod 600"), "{reason}");
                }
            }
        }
    }

    #[test]
    fn flags_override_file_and_unknown_keys_are_rejected() {
        let serve = |flags: &[&str]| {
            let parser = <ServeArgs as clap::Args>::augment_args(clap::Command::new("serve"));
            let matches = parser.get_matches_from([&["serve", "--data-dir", "d"], flags].concat());
            let resolved = crate::app::options::resolve(&matches);
            resolved.and_then(|(args, _)| Config::from_serve_args(args)).map_err(|error| error.to_string())
        };
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("c.toml");
        let path = path.to_str().unwrap();
        std::fs::write(path, "listen = \"127.0.0.1:9\"\ninsecure_dev = true\n").unwrap();
        let config = serve(&["--config", path]).unwrap();
        assert_eq!((config.listen.port(), config.insecure_dev), (9, true));
        assert_eq!(serve(&["--config", path, "--listen", "127.0.0.1:8"]).unwrap().listen.port(), 8);
        std::fs::write(path, "listne = \"127.0.0.1:9\"\n").unwrap();
        assert!(serve(&["--config", path]).unwrap_err().contains("listne"));
        assert!(serve(&["--config", "/nowhere/c.toml"]).unwrap_err().contains("/nowhere/c.toml"));
    }
}
