//! Merges flags, environment variables and the configuration file into a validated [`Config`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::domain::{Address, MemberId, is_peer_address, is_plain_number};
use crate::driver::redis::Secret;
use crate::monitor::WebhookConfig;
use crate::raft;

use super::args::{DevArgs, LogFormat, ServeArgs};
use super::redis::RedisTable;
use super::validation::{ConfigError, is_world_readable};

const DEFAULT_LISTEN: &str = "127.0.0.1:7373";

/// Validated controller configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The member's data directory.
    pub data_dir: PathBuf,
    /// Address of the HTTP interface.
    pub listen: SocketAddr,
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
    /// Short raft timeouts.
    pub fast_lan: bool,
    /// Treat requests without a token as admin.
    pub insecure_dev: bool,
    /// File for the first admin token. `None` prints it to stderr.
    pub admin_token_file: Option<PathBuf>,
    /// Format of the log.
    pub log_format: LogFormat,
    /// Redis node whose cluster `dev` imports as `default`.
    pub seed: Option<Address>,
    /// Connection settings for Redis and Valkey.
    pub redis: RedisTable,
    /// Where to send notifications.
    pub webhook: Option<WebhookConfig>,
}

/// How to join a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinConfig {
    /// API endpoints of existing members.
    pub endpoints: Vec<String>,
    /// File with the token.
    pub token_file: PathBuf,
}

/// Minimum length in bytes, to resist guessing.
const PEER_SECRET_MIN: usize = 16;

/// Keys are the flag names with underscores.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigFile {
    data_dir: Option<PathBuf>,
    listen: Option<SocketAddr>,
    peer_listen: Option<SocketAddr>,
    member_id: Option<MemberId>,
    initial_members: Option<String>,
    advertise_peer_address: Option<String>,
    peer_secret_file: Option<PathBuf>,
    #[serde(default)]
    join: Vec<String>,
    join_token_file: Option<PathBuf>,
    #[serde(default)]
    fast_lan: bool,
    #[serde(default)]
    insecure_dev: bool,
    #[serde(default)]
    allow_plaintext: bool,
    admin_token_file: Option<PathBuf>,
    #[serde(default)]
    redis: RedisTable,
}

impl Config {
    /// Resolves the arguments of `serve`.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the file is invalid or settings are missing or in conflict.
    pub fn from_serve_args(args: ServeArgs) -> Result<Self, ConfigError> {
        let file = args.config.as_deref().map(read).transpose()?.unwrap_or_default();
        let webhook = super::webhook::resolve(&args)?;
        let inconsistent = |reason: &str| ConfigError::Inconsistent(reason.to_owned());
        let data_dir = args.data_dir.or(file.data_dir).ok_or_else(|| inconsistent("--data-dir is required"))?;
        let listen = args.listen.or(file.listen).unwrap_or(DEFAULT_LISTEN.parse().expect("a socket address"));
        let peer_listen = args.peer_listen.or(file.peer_listen);
        let member_id = args.member_id.or(file.member_id);
        let members = args.initial_members.or(file.initial_members);
        let initial_members = members.as_deref().map(parse_members).transpose()?.unwrap_or_default();
        let insecure_dev = args.insecure_dev || file.insecure_dev;
        let allow_plaintext = args.allow_plaintext || file.allow_plaintext;

        let peer_address = args.advertise_peer_address.or(file.advertise_peer_address);
        let endpoints = if args.join.is_empty() { file.join } else { args.join };
        let join = join(endpoints, args.join_token_file.or(file.join_token_file))?;
        check_peers(peer_listen, peer_address.as_deref(), join.is_some(), !initial_members.is_empty())?;
        if initial_members.is_empty() {
            if member_id.is_some_and(|id| id != 1) {
                return Err(inconsistent("--member-id must be 1 without --initial-members"));
            }
        } else {
            let id = member_id.ok_or_else(|| inconsistent("--initial-members needs --member-id"))?;
            if !initial_members.contains_key(&id) {
                return Err(ConfigError::Inconsistent(format!("--member-id {id} is not in --initial-members")));
            }
            if peer_listen.is_none() {
                return Err(inconsistent("--initial-members needs --peer-listen"));
            }
        }
        if insecure_dev && !listen.ip().is_loopback() {
            return Err(ConfigError::Inconsistent(format!("--insecure-dev serves loopback only, not {listen}")));
        }
        for address in std::iter::once(listen).chain(peer_listen) {
            if !address.ip().is_loopback() && !allow_plaintext {
                return Err(ConfigError::Inconsistent(format!(
                    "{address} is not a loopback address and TLS is not supported: use a TLS proxy (for \
                     peers, a private network) and pass --allow-plaintext"
                )));
            }
        }
        let peer_secret = args.peer_secret_file.or(file.peer_secret_file).map(|path| peer_secret(&path)).transpose()?;
        // Peers submit commands that are already authorized, so an open peer port grants admin rights.
        if peer_listen.is_some() && peer_secret.is_none() && !insecure_dev {
            return Err(ConfigError::MissingPeerSecret);
        }
        let admin_token_file = args.admin_token_file.or(file.admin_token_file);
        let secrets = [
            ("--admin-token-file", admin_token_file.as_deref()),
            ("--join-token-file", join.as_ref().map(|join| join.token_file.as_path())),
        ];
        if let Some(path) = &admin_token_file {
            check_admin_token_file(path, &data_dir, join.is_some())?;
        }
        for (flag, path) in secrets {
            if let Some(path) = path.filter(|path| is_world_readable(path)) {
                let display_path = path.display();
                let reason = format!("{flag} {display_path}: file is world-readable; run chmod 600 on it");
                return Err(ConfigError::Inconsistent(reason));
            }
        }
        Ok(Self {
            data_dir,
            listen,
            peer_listen,
            member_id,
            initial_members,
            peer_address: peer_address.or_else(|| peer_listen.map(|address| address.to_string())),
            peer_secret,
            join,
            fast_lan: args.fast_lan || file.fast_lan,
            insecure_dev,
            admin_token_file,
            log_format: args.log_format,
            seed: None,
            webhook,
            redis: file.redis,
        })
    }

    /// Resolves the arguments of `dev`.
    ///
    /// # Errors
    /// [`ConfigError`] when the address is not on loopback.
    pub fn from_dev_args(args: DevArgs) -> Result<Self, ConfigError> {
        Self::from_serve_args(ServeArgs {
            data_dir: Some(args.data_dir),
            listen: Some(args.listen),
            insecure_dev: true,
            ..ServeArgs::default()
        })
    }
}

fn check_admin_token_file(path: &Path, data_dir: &Path, joins: bool) -> Result<(), ConfigError> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    if let Some(dir) = dir.filter(|dir| !dir.is_dir()) {
        // Fail now: if the write fails later, the token is printed to the log.
        let reason = format!("--admin-token-file {}: directory {} does not exist", path.display(), dir.display());
        return Err(ConfigError::Inconsistent(reason));
    }
    // Only a new group writes an admin token.
    let bootstraps = !joins && matches!(raft::has_member(data_dir), Ok(false));
    let dir = dir.unwrap_or(Path::new("."));
    if bootstraps && !is_special(path) && rustix::fs::access(dir, rustix::fs::Access::WRITE_OK).is_err() {
        let reason = format!("--admin-token-file {}: directory {} is not writable", path.display(), dir.display());
        return Err(ConfigError::Inconsistent(reason));
    }
    Ok(())
}

fn peer_secret(path: &Path) -> Result<Secret, ConfigError> {
    let invalid = |reason: &str| ConfigError::Inconsistent(format!("--peer-secret-file {}: {reason}", path.display()));
    if is_world_readable(path) {
        return Err(invalid("file is world-readable; run chmod 600 on it"));
    }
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

fn join(endpoints: Vec<String>, token_file: Option<PathBuf>) -> Result<Option<JoinConfig>, ConfigError> {
    match (endpoints.is_empty(), token_file) {
        (true, None) => Ok(None),
        (false, Some(token_file)) => Ok(Some(JoinConfig { endpoints, token_file })),
        (true, Some(_)) => Err(ConfigError::Inconsistent("--join-token-file needs --join".to_owned())),
        (false, None) => Err(ConfigError::Inconsistent("--join needs --join-token-file".to_owned())),
    }
}

fn check_peers(
    peer_listen: Option<SocketAddr>,
    peer_address: Option<&str>,
    joins: bool,
    has_initial_members: bool,
) -> Result<(), ConfigError> {
    let inconsistent = |reason: &str| Err(ConfigError::Inconsistent(reason.to_owned()));
    if joins && has_initial_members {
        return inconsistent("--join and --initial-members are mutually exclusive");
    }
    if joins && peer_listen.is_none() {
        return inconsistent("--join needs --peer-listen");
    }
    if peer_address.is_some() && (peer_listen.is_none() || has_initial_members || joins) {
        return inconsistent(
            "--advertise-peer-address requires --peer-listen on a standalone member; other members get their \
             address from --initial-members or `member add`",
        );
    }
    if let Some(address) = peer_address.filter(|address| !is_peer_address(address)) {
        return Err(ConfigError::Inconsistent(format!("--advertise-peer-address {address:?} is not HOST:PORT")));
    }
    match peer_listen {
        Some(address) if address.ip().is_unspecified() && peer_address.is_none() && !has_initial_members && !joins => {
            inconsistent("--peer-listen is a wildcard address: also pass --advertise-peer-address")
        }
        _ => Ok(()),
    }
}

fn read(path: &Path) -> Result<ConfigFile, ConfigError> {
    let display_path = path.display().to_string();
    let text = std::fs::read_to_string(path)
        .map_err(|source| ConfigError::Unreadable { path: display_path.clone(), source })?;
    toml::from_str(&text).map_err(|error| ConfigError::Malformed { path: display_path, reason: error.to_string() })
}

/// Parses `1=host:port,2=host:port`. IDs and addresses must be unique.
pub(super) fn parse_members(text: &str) -> Result<BTreeMap<MemberId, String>, ConfigError> {
    let number = |text: &str| is_plain_number(text).then(|| text.parse().ok()).flatten();
    let invalid = |part: &str, reason: &str| ConfigError::Inconsistent(format!("--initial-members: {part:?} {reason}"));
    let mut members = BTreeMap::new();
    for part in text.split(',') {
        let (id, address) = part.split_once('=').ok_or_else(|| invalid(part, "is not N=HOST:PORT"))?;
        let id =
            number(id).filter(|id| *id > 0).ok_or_else(|| invalid(part, "must start with a positive member ID"))?;
        if !is_peer_address(address) {
            return Err(invalid(part, "has no HOST:PORT after the ="));
        }
        if members.values().any(|known| known == address) {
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
            args.initial_members = Some(members.into());
            args.member_id = Some(2);
            args.insecure_dev = true;
            args.peer_listen = Some("127.0.0.1:1002".parse().unwrap());
        };
        assert_eq!(serve(grouped).unwrap().initial_members.len(), 3);
        let rejected: [(&str, Change); 13] = [
            ("mutually exclusive", |a| {
                a.join = vec!["http://a:1".into()];
                a.join_token_file = Some("t".into());
            }),
            ("--join needs --join-token-file", |a| a.join = vec!["http://a:1".into()]),
            ("requires --peer-listen on a standalone member", |a| a.advertise_peer_address = Some("a:1".into())),
            ("is not HOST:PORT", |a| {
                (a.initial_members, a.member_id, a.advertise_peer_address) = (None, None, Some("nonsense".into()));
            }),
            ("is not in --initial-members", |a| a.member_id = Some(4)),
            ("needs --member-id", |a| a.member_id = None),
            ("needs --peer-listen", |a| a.peer_listen = None),
            ("duplicate member ID", |a| a.initial_members = Some("2=a:1,2=b:1".into())),
            ("duplicate address", |a| a.initial_members = Some("1=a:1,2=a:1".into())),
            ("is not N=HOST:PORT", |a| a.initial_members = Some("1".into())),
            ("positive member ID", |a| a.initial_members = Some("0=a:1".into())),
            ("no HOST:PORT", |a| a.initial_members = Some("1=a:99999".into())),
            ("must be 1 without", |a| a.initial_members = None),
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
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("c.toml");
        std::fs::write(&path, "listen = \"127.0.0.1:9\"\nfast_lan = true\n").unwrap();
        let config = serve(|a| a.config = Some(path.clone())).unwrap();
        assert_eq!((config.listen.port(), config.fast_lan), (9, true));
        let config = serve(|a| {
            a.config = Some(path.clone());
            a.listen = Some("127.0.0.1:8".parse().unwrap());
        });
        assert_eq!(config.unwrap().listen.port(), 8);
        std::fs::write(&path, "listne = \"127.0.0.1:9\"\n").unwrap();
        assert!(serve(|a| a.config = Some(path.clone())).unwrap_err().contains("listne"));
        assert!(serve(|a| a.config = Some("/nowhere/c.toml".into())).unwrap_err().contains("/nowhere/c.toml"));
    }
}
