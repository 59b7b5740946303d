//! Refuses settings that would expose the controller or its secrets by accident, such as a public port without TLS.

use std::net::SocketAddr;

use super::args::ServeArgs;
use super::validation::{ConfigError, inconsistent, is_world_readable};

/// Rejects listeners that would be unencrypted or unauthenticated by accident, and a Redis password that could go
/// anywhere.
pub(super) fn check_exposure(
    args: &ServeArgs,
    listen: SocketAddr,
    peer_listen: Option<SocketAddr>,
) -> Result<(), ConfigError> {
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

/// Rejects a file with a secret that every user of the machine can read.
pub(super) fn check_secret_files(args: &ServeArgs) -> Result<(), ConfigError> {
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
