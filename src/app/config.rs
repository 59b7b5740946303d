//! Validates the options of `serve` and `dev`, and builds the [`Config`] from which a controller starts.
//!
//! clap has already checked each option alone, and `options` has merged the configuration file into them. This module
//! checks how the options fit together, and reads the secrets that they name.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::PathBuf;
use std::time::Duration;

use slotkeeper_cli::DriverArg;
use slotkeeper_core::domain::{Address, DriverKind, MemberId};
use slotkeeper_driver::redis::Secret;

use super::admin_token::{InitialToken, check_admin_token_file, initial_admin_token};
use super::args::{DevArgs, LogFormat, LogLevel, ServeArgs};
use super::exposure::{check_exposure, check_secret_files};
use super::group_options::{JoinConfig, check_member_id, check_peers, group_mode, join, parse_members, peer_secret};
use super::oidc::OidcTable;
use super::redis::RedisTable;
use super::validation::{ConfigError, inconsistent};
use crate::notifications::WebhookConfig;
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
    /// File for a generated first admin token.
    pub admin_token_file: PathBuf,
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
        let mode = group_mode(&args)?;
        check_peers(peer_listen, args.advertise_peer_address.as_deref(), mode)?;
        check_member_id(&args, &initial_members)?;
        let tls = api_tls(&args)?;
        let peer_tls = peer_tls(&args)?;
        check_exposure(&args, listen, peer_listen)?;
        check_secret_files(&args)?;
        check_sign_in(&args)?;
        if let Some(path) = &args.admin_token_file {
            check_admin_token_file(path, &data_dir, mode)?;
        }
        let initial_admin_token = initial_admin_token(&args, &data_dir)?;
        let admin_token_file = args.admin_token_file.clone().unwrap_or_else(|| data_dir.join("admin.token"));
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
            admin_token_file,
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

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::Path;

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

    #[test]
    fn secrets_are_read_without_their_byte_order_mark() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let token = format!("sk_first_{}", "a".repeat(32));
        let text = format!("\u{feff}{token}\r\n");
        for bytes in [text.clone().into_bytes(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            std::fs::write(&file, bytes).unwrap();
            let config = serve(|args| {
                args.peer_secret_file = Some(file.path().into());
                args.initial_admin_token_file = Some(file.path().into());
                args.redis = toml::from_str(&format!("password_file = '{}'", file.path().display())).unwrap();
                args.insecure_dev = true;
            });
            let config = config.unwrap();
            assert_eq!(config.peer_secret.unwrap().expose(), token);
            assert_eq!(config.redis.load(Vec::new()).unwrap().credentials.unwrap().password.expose(), token);
            assert!(matches!(config.initial_admin_token, InitialToken::Supplied(_)));
        }
    }
}
