//! Opens TCP connections to the allowed addresses of a host.
//!
//! API clients supply the addresses of nodes, so each resolved IP address is checked against the configured
//! [`Networks`]. The connection then goes to that IP address, and a second DNS answer cannot bypass the check. A host
//! with several addresses is tried in the manner of RFC 8305 (Happy Eyeballs).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use slotkeeper_core::domain::{Address, Host};
use tokio::net::{TcpStream, lookup_host};

use super::error::ConnectionError;
use super::silence;
use crate::redis::config::Networks;
use crate::redis::wait::delay;

/// How long an attempt runs alone before the next address is tried as well. This is the minimum that RFC 8305
/// recommends, because a health probe can have a short timeout.
const ATTEMPT_DELAY: Duration = Duration::from_millis(100);

/// Connects to whichever allowed address of `host` accepts first, and returns the stream and that address. The caller
/// sets the time limit.
///
/// # Errors
/// Fails if the name does not resolve, `networks` allows none of its addresses, or every attempt fails.
pub(crate) async fn connect(
    networks: &Networks,
    host: &Host,
    port: u16,
) -> Result<(TcpStream, SocketAddr), ConnectionError> {
    let allowed = resolve(networks, host, port).await?;
    let connected = connect_to_any(allowed).await;
    connected.map_err(|error| ConnectionError::Unreachable {
        address: format_address(host, port),
        reason: error.to_string(),
    })
}

/// Returns whether `host` refuses a connection to `port`. The caller sets the time limit.
pub(crate) async fn is_refused(networks: &Networks, host: &Host, port: u16) -> bool {
    let Ok(allowed) = resolve(networks, host, port).await else { return false };
    connect_to_any(allowed).await.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Returns the addresses of `host` that `networks` allows.
///
/// # Errors
/// Fails if the name does not resolve, or if `networks` allows none of its addresses.
pub(crate) async fn resolve(networks: &Networks, host: &Host, port: u16) -> Result<Vec<SocketAddr>, ConnectionError> {
    let address = format_address(host, port);
    // A node whose address another node has taken over gets a made-up host name. Do not look that name up: a resolver
    // would be slow to fail, or would complete it with a search domain.
    if (Address { host: host.clone(), port }).is_former() {
        return Err(ConnectionError::Unreachable { address, reason: "the node has no address".to_owned() });
    }
    let unreachable =
        |error: io::Error| ConnectionError::Unreachable { address: address.clone(), reason: error.to_string() };
    let mut allowed = Vec::new();
    let mut rejection = None;
    for candidate in lookup_host((host.as_str(), port)).await.map_err(unreachable)? {
        match networks.check(candidate) {
            Ok(()) => allowed.push(candidate),
            Err(reason) => rejection = Some(reason),
        }
    }
    // A forbidden address is an error only if no allowed one remains.
    if let Some(reason) = rejection.filter(|_| allowed.is_empty()) {
        return Err(ConnectionError::Address { address, reason });
    }
    Ok(allowed)
}

/// Returns the first connection that succeeds, or else the last error. The next attempt starts when one fails or after
/// `ATTEMPT_DELAY`, and the earlier ones keep running.
async fn connect_to_any(addresses: Vec<SocketAddr>) -> io::Result<(TcpStream, SocketAddr)> {
    let mut untried = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut last_error = io::Error::other("the host name did not resolve");
    loop {
        if let Some(address) = untried.next() {
            attempts.push(async move { silence::connect(address).await.map(|stream| (stream, address)) });
        }
        tokio::select! {
            result = attempts.next() => match result {
                Some(Ok(connected)) => return Ok(connected),
                Some(Err(error)) => last_error = error,
                None => return Err(last_error),
            },
            () = delay(ATTEMPT_DELAY), if untried.len() > 0 => {}
        }
    }
}

/// Formats `host:port`, with brackets around an IPv6 host.
pub(super) fn format_address(host: &Host, port: u16) -> String {
    Address { host: host.clone(), port }.to_string()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;
    use tokio::time::timeout;

    use super::*;

    fn bind() -> (TcpSocket, SocketAddr) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    #[tokio::test]
    async fn refusing_and_silent_addresses_are_skipped() {
        let (_not_listening, refusing) = bind();
        let (socket, silent) = bind();
        let listener = socket.listen(1).unwrap();
        // Once the backlog is full, the kernel drops further connection requests.
        let mut backlog = Vec::new();
        while let Ok(stream) = timeout(Duration::from_millis(300), TcpStream::connect(silent)).await {
            backlog.push(stream.unwrap());
        }
        let (socket, open) = bind();
        let _listener = socket.listen(8).unwrap();

        for addresses in [vec![refusing, silent, open], vec![silent, open, refusing]] {
            assert_eq!(connect_to_any(addresses).await.unwrap().1, open);
        }
        let error = connect_to_any(vec![refusing, refusing]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);

        // Once an attempt has timed out, the next one gives up by itself, and still finds a server that has returned.
        assert!(timeout(Duration::from_millis(1_500), connect_to_any(vec![silent])).await.is_err());
        assert_eq!(connect_to_any(vec![silent]).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        for _ in &backlog {
            listener.accept().await.unwrap();
        }
        assert_eq!(connect_to_any(vec![silent]).await.unwrap().1, silent);
    }
}
