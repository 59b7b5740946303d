//! `slotkeeper init`: writes everything that a new group of controllers needs. It contacts no host.
//!
//! The output directory has:
//!
//! - `hosts/HOST/`, the files to copy to each member: its configuration, certificates and secrets.
//! - `tls/`, the CA and the certificates. The CA's key stays here.
//! - `admin.token` and `client.toml`, with which the user reaches the group.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use ipnet::IpNet;
use slotkeeper_core::domain::{Address, Host, hex, parse_duration};
use toml::{Table, Value};

use super::cert;
use crate::error::CliError;
use crate::settings::Settings;
use crate::term::input;

const API_PORT: u16 = 7373;
const PEER_PORT: u16 = 7474;
/// Where the packaged service has its configuration and its data.
const CONFIG_DIR: &str = "/etc/slotkeeper";
const DATA_DIR: &str = "/var/lib/slotkeeper";

#[derive(Args, Clone, Debug)]
pub struct InitArgs {
    /// Output directory, which must not exist unless --certs-only is given
    #[arg(long, value_name = "DIR", value_parser = crate::paths::directory_parser())]
    dir: PathBuf,
    /// Host name or IP address of each member, usually three
    #[arg(long, value_name = "HOST,…", value_delimiter = ',', required_unless_present = "certs_only")]
    host: Vec<String>,
    /// Write only TLS certificates; renews those of an earlier run in --dir with the same CA
    #[arg(long, conflicts_with_all = ["redis_network", "redis_user", "redis_password_file"])]
    certs_only: bool,
    /// Lifetime of the server and peer certificates
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = parse_duration)]
    expires_in: Duration,
    /// Networks of the Redis servers, such as 10.0.4.0/24; the members connect to no others
    #[arg(long, value_name = "CIDR,…", value_delimiter = ',', value_parser = parse_network)]
    redis_network: Vec<IpNet>,
    /// ACL user for the Redis servers
    #[arg(long, value_name = "NAME", requires = "redis_password_file")]
    redis_user: Option<String>,
    /// File with the password for the Redis servers (- for stdin); requires --redis-network
    #[arg(long, value_name = "FILE", requires = "redis_network")]
    redis_password_file: Option<String>,
}

/// A path in the output directory, and the contents of that file.
type OutputFile = (PathBuf, String);

pub fn run(args: &InitArgs, settings: &Settings) -> Result<(), CliError> {
    if args.certs_only {
        // `--dir` can be the output of an earlier full run, which has its certificates in `tls/`.
        let tls_dir = args.dir.join("tls");
        let dir = if tls_dir.join("ca.key").exists() { &tls_dir } else { &args.dir };
        return cert::issue(dir, &args.host, args.expires_in, settings);
    }
    let hosts = parse_hosts(&args.host)?;
    let dir = std::path::absolute(&args.dir)?;
    let files = build_files(args, &hosts, &dir)?;
    write_files(&dir, &files).map_err(|error| error.context(args.dir.display()))?;
    let dir = dir.display();
    if !settings.output.is_human_readable() {
        let paths: Vec<&PathBuf> = files.iter().map(|(path, _)| path).collect();
        return settings.output.json(&serde_json::json!({"dir": dir.to_string(), "files": paths}));
    }
    let hosts: Vec<&str> = hosts.iter().map(Host::as_str).collect();
    settings.output.text(&format!(
        "Wrote the files of a new group to {dir}. Keep it private: it has the CA key and the admin token.\n\n\
         Copy each member's files to {CONFIG_DIR} and start it:\n  \
         for host in {}; do\n    \
         tar -c -C {dir}/hosts/$host --owner=root --group=slotkeeper --mode=g+rX . |\n      \
         ssh $host 'sudo tar -xm -C {CONFIG_DIR} && sudo systemctl enable --now slotkeeper'\n  \
         done\n\n\
         Then use the group from this machine:\n  \
         export SLOTKEEPER_CLIENT_CONFIG={dir}/client.toml\n  \
         slotkeeper cluster adopt NAME --seed HOST:PORT",
        hosts.join(" ")
    ))
}

fn parse_network(text: &str) -> Result<IpNet, &'static str> {
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map_err(|_| "expected a network such as 10.0.4.0/24, or an IP address")
}

fn parse_hosts(texts: &[String]) -> Result<Vec<Host>, CliError> {
    let mut hosts: Vec<Host> = Vec::new();
    for text in texts {
        let host = Host::new(text).map_err(|error| CliError::from(error).context("--host"))?;
        if hosts.iter().any(|other| other.as_str().eq_ignore_ascii_case(host.as_str())) {
            return Err(CliError::invalid(format!("--host: {host} is listed twice")));
        }
        hosts.push(host);
    }
    Ok(hosts)
}

/// Returns all files. `dir` is the absolute path that they will be written to.
fn build_files(args: &InitArgs, hosts: &[Host], dir: &Path) -> Result<Vec<OutputFile>, CliError> {
    let names: Vec<String> = hosts.iter().map(ToString::to_string).collect();
    cert::validate(&names, args.expires_in)?;
    let certificates = cert::generate_with_new_ca(&names, args.expires_in)?;
    let mut files: Vec<OutputFile> =
        certificates.into_iter().map(|(name, pem)| (Path::new("tls").join(name), pem)).collect();
    // The members accept an initial admin token only with the prefix `sk_first_`.
    files.push(("admin.token".into(), format!("sk_first_{}\n", hex(&rand::random::<[u8; 32]>()))));

    // Every member gets the same secrets, except for the CA's key.
    let mut shared = files.clone();
    shared.retain(|(path, _)| !path.ends_with("ca.key"));
    if let Some(path) = &args.redis_password_file {
        shared.push(("redis.password".into(), read_password(path)?));
    }
    for (id, host) in (1..).zip(hosts) {
        let home = Path::new("hosts").join(host.as_str());
        files.extend(shared.iter().map(|(path, text)| (home.join(path), text.clone())));
        files.push((home.join("slotkeeper.toml"), format_member_config(args, hosts, id, host)));
    }
    files.push(("client.toml".into(), format_client_config(hosts, dir)?));
    Ok(files)
}

fn read_password(path: &str) -> Result<String, CliError> {
    let text = input::read(path)?;
    if text.trim_end_matches(['\r', '\n']).is_empty() {
        return Err(CliError::invalid(format!("--redis-password-file {path}: is empty")));
    }
    Ok(text)
}

fn format_address(host: &Host, port: u16) -> String {
    Address { host: host.clone(), port }.to_string()
}

fn format_member_config(args: &InitArgs, hosts: &[Host], id: u32, host: &Host) -> String {
    // A member with a host name listens on all interfaces, because a host can resolve its own name to a loopback
    // address, as Debian does.
    let is_ip = host.as_str().parse::<IpAddr>().is_ok();
    let listen = |port| if is_ip { format_address(host, port) } else { format!("0.0.0.0:{port}") };
    let members = (1..).zip(hosts).map(|(id, host)| format!("{id}={}", format_address(host, PEER_PORT)));
    let redis = build_redis_table(args);
    format!(
        r#"# Configuration of slotkeeper.service. Each option in slotkeeper-serve(1) is a key, with underscores for hyphens.

data_dir = "{DATA_DIR}"
listen = "{listen}"
peer_listen = "{peer_listen}"
public_url = "https://{api}"

# Never change initial_members, even after members join or leave. It identifies the group.
member_id = {id}
initial_members = {members}
initial_admin_token_file = "{CONFIG_DIR}/admin.token"

tls_cert_file = "{CONFIG_DIR}/tls/server.pem"
tls_key_file = "{CONFIG_DIR}/tls/server.key"
peer_tls_cert_file = "{CONFIG_DIR}/tls/peer.pem"
peer_tls_key_file = "{CONFIG_DIR}/tls/peer.key"
peer_tls_ca_file = "{CONFIG_DIR}/tls/ca.pem"

# Keep the rest equal on all members. `systemctl reload slotkeeper` applies new credentials and networks.
[redis]
{redis}"#,
        listen = listen(API_PORT),
        peer_listen = listen(PEER_PORT),
        api = format_address(host, API_PORT),
        members = Value::from(members.collect::<Vec<_>>()),
    )
}

fn build_redis_table(args: &InitArgs) -> Table {
    let mut redis = Table::new();
    if !args.redis_network.is_empty() {
        let networks: Vec<String> = args.redis_network.iter().map(ToString::to_string).collect();
        redis.insert("allow_networks".to_owned(), networks.into());
    }
    if let Some(user) = &args.redis_user {
        redis.insert("username".to_owned(), user.as_str().into());
    }
    if args.redis_password_file.is_some() {
        redis.insert("password_file".to_owned(), format!("{CONFIG_DIR}/redis.password").into());
    }
    redis
}

fn format_client_config(hosts: &[Host], dir: &Path) -> Result<String, CliError> {
    let dir = dir.to_str().ok_or_else(|| CliError::invalid(format!("{}: the path is not UTF-8", dir.display())))?;
    let endpoints = hosts.iter().map(|host| format!("https://{}", format_address(host, API_PORT)));
    Ok(format!(
        "endpoints = {}\ncacert = {}\ntoken_file = {}\n",
        Value::from(endpoints.collect::<Vec<_>>()),
        Value::from(format!("{dir}/tls/ca.pem")),
        Value::from(format!("{dir}/admin.token")),
    ))
}

/// Creates `dir` with all `files`, which only their owner can read. Leaves no part of them behind after a failure.
fn write_files(dir: &Path, files: &[OutputFile]) -> Result<(), CliError> {
    dir.parent().map_or(Ok(()), fs::create_dir_all)?;
    DirBuilder::new().mode(0o700).create(dir).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => CliError::invalid(
            "already exists, and may hold the secrets of a group; use another --dir, or renew its certificates with \
             --certs-only",
        ),
        _ => error.into(),
    })?;
    let written = files.iter().try_for_each(|(path, text)| write_file(&dir.join(path), text));
    Ok(written.inspect_err(|_| drop(fs::remove_dir_all(dir)))?)
}

fn write_file(path: &Path, text: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| DirBuilder::new().recursive(true).mode(0o700).create(parent))?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
