//! Parses `--seed`, the Redis server from which the rest of a cluster is found, and the server of `--add`. The value is
//! a host, an address or a Redis URL.
//!
//! No error quotes the input, because a URL may hold a password.

use std::net::Ipv6Addr;
use std::str::FromStr;

use percent_encoding::percent_decode_str;
use secrecy::SecretString;
use slotkeeper_core::domain::Address;
use url::Url;

use crate::term::output::Output;

const DEFAULT_PORT: u16 = 6379;
const INVALID_ADDRESS: &str = "expected HOST, HOST:PORT, or a redis:// or rediss:// URL";
const INVALID_URL: &str = "expected redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE] or the same with rediss://; \
    percent-encode special characters in the password";

/// A server, and what its URL says about connecting to it.
#[derive(Clone, Debug)]
pub struct SeedArg {
    pub address: Address,
    /// Whether the user gave only a host, so that the port is merely the usual one of Redis.
    pub is_bare_host: bool,
    pub user: Option<String>,
    pub password: Option<SecretString>,
    pub tls: bool,
}

impl SeedArg {
    /// Returns the address for a request to a controller group, and warns if the URL has more than that.
    pub fn address_for_group(&self, output: Output) -> Address {
        if self.password.is_some() || self.tls {
            output.note("warning: the controller connects with its own credentials and TLS settings, not the URL's");
        }
        self.address.clone()
    }
}

impl FromStr for SeedArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.contains("://") {
            return parse_url(text).ok_or(INVALID_URL);
        }
        // The text has no port if it has no colon, or if it is an IPv6 address in brackets.
        let is_host = !text.contains(':') || text.ends_with(']');
        // `::1:7000` is also an IPv6 address, but it means a host and a port, as it does in `CLUSTER NODES`.
        let (address, is_bare_host) = match text.parse() {
            Ok(address) => (address, false),
            // A number alone is a port or a count, but a resolver would take it for an IPv4 address.
            Err(_) if text.bytes().all(|byte| byte.is_ascii_digit()) => return Err(INVALID_ADDRESS),
            Err(_) if is_host || text.parse::<Ipv6Addr>().is_ok() => {
                (format!("{text}:{DEFAULT_PORT}").parse().or(Err(INVALID_ADDRESS))?, true)
            }
            Err(_) => return Err(INVALID_ADDRESS),
        };
        Ok(Self { address, is_bare_host, user: None, password: None, tls: false })
    }
}

fn parse_url(text: &str) -> Option<SeedArg> {
    let url = Url::parse(text).ok()?;
    let tls = match url.scheme() {
        "redis" | "valkey" => false,
        "rediss" | "valkeys" => true,
        _ => return None,
    };
    // The path may only be a database number. Anything else suggests a password with an unencoded `/`, `?` or `#`. The
    // URL parser would take the start of that password for the address, which messages show.
    let is_database = url.path().bytes().skip(1).all(|byte| byte.is_ascii_digit());
    if !is_database || url.query().is_some() || url.fragment().is_some() {
        return None;
    }
    let address = format!("{}:{}", url.host_str()?, url.port().unwrap_or(DEFAULT_PORT)).parse().ok()?;
    // As in `redis-cli -u`, a single word before the `@` is the password.
    let (user, password) = url.password().map_or_else(|| ("", url.username()), |password| (url.username(), password));
    let user = percent_decode_str(user).decode_utf8().ok()?;
    let password = percent_decode_str(password).decode_utf8().ok()?;
    Some(SeedArg {
        address,
        is_bare_host: false,
        user: (!user.is_empty()).then(|| user.into_owned()),
        password: (!password.is_empty()).then(|| password.into_owned().into()),
        tls,
    })
}

#[cfg(test)]
mod tests {
    use secrecy::ExposeSecret as _;

    use super::*;

    #[test]
    fn seed_is_a_host_an_address_or_a_url() {
        for (text, expected) in [
            ("redis-0.redis", "redis-0.redis:6379 - - false"),
            ("10.0.0.1:7000", "10.0.0.1:7000 - - false"),
            ("::1", "[::1]:6379 - - false"),
            ("[fd00::1:2]", "[fd00::1:2]:6379 - - false"),
            ("::1:7000", "[::1]:7000 - - false"),
            ("redis://h/", "h:6379 - - false"),
            ("redis://pw@h:7000/0", "h:7000 - pw false"),
            ("valkey://:p@w@h", "h:6379 - p@w false"),
            ("rediss://ops:p%2Fw:+@[::1]:7000", "[::1]:7000 ops p/w:+ true"),
        ] {
            let SeedArg { address, user, password, tls, .. } = text.parse().expect(text);
            let user = user.as_deref().unwrap_or("-");
            let password = password.as_ref().map_or("-", |password| password.expose_secret());
            assert_eq!(format!("{address} {user} {password} {tls}"), expected);
        }
        for text in ["", "7000", "h:", "h:0", "pw@h", "http://h", "redis://", "redis://u:1/w@h", "redis://p#w@h"] {
            assert!(text.parse::<SeedArg>().is_err(), "{text}");
        }
    }
}
