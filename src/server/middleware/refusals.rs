//! Logs the requests that end with 401 or 403.
//!
//! Anyone can cause these, so they go to the member's log instead of the Raft log, and repetitions are only counted.
//!
//! The first refusal starts a `Window` of 30 s. In it, the first refusal of each `Series`, such as one caller on one
//! route, is logged at once. The number of the further ones is logged when the window ends.
//!
//! At most 32 series per window are for callers without a valid token. Callers with one have no such limit, so a flood
//! from many addresses cannot hide their refusals.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{MatchedPath, Request};
use axum::http::StatusCode;
use axum::response::Response;
use parking_lot::Mutex;
use slotkeeper_core::domain::{Person, Principal};
use tracing::field::display;
use tracing::warn;

use crate::controller::Source;
use crate::server::conn::context::Context;
use crate::server::error::PendingProblem;
use crate::server::extract::source::RequestSource;

const TARGET: &str = "slotkeeper::access";
/// How long repetitions are counted before their number is logged.
const WINDOW: Duration = Duration::from_secs(30);
/// How many callers without a valid token get their own line in one window.
const ANONYMOUS_MAX: usize = 32;
const REASON_MAX_CHARS: usize = 300;

#[derive(Default)]
pub struct RefusalLog(Arc<Mutex<Window>>);

impl RefusalLog {
    /// Records `response` if it is a refusal.
    pub fn observe(&self, requester: &Requester, response: &Response) {
        let status = response.status();
        if !matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            return;
        }
        let route = requester.route.as_ref().map(MatchedPath::as_str);
        let series = match &requester.name {
            Some(name) => Series::Principal { name: name.to_string(), route: route.map(str::to_owned) },
            None => Series::Address { address: requester.source.address, status },
        };
        if !self.admit(series) {
            return;
        }
        let client = requester.client.map(display);
        let forwarded_for = requester.source.forwarded_for.map(display);
        let name = requester.name.as_ref().map(display);
        let problem = response.extensions().get::<PendingProblem>();
        let reason: Option<String> = problem.map(|problem| problem.0.detail.chars().take(REASON_MAX_CHARS).collect());
        let message = if status == StatusCode::UNAUTHORIZED { "authentication failed" } else { "request refused" };
        warn!(target: TARGET, client, forwarded_for, name, route, reason, "{message}");
    }

    /// Records that the identity provider has authenticated a person who has no access.
    pub fn observe_person(&self, person: &Person, source: Source, reason: &str) {
        let name = person.to_string();
        // People can change their display name at will, so the series goes by the subject, the provider's fixed ID.
        if self.admit(Series::Principal { name: format!("subject {:?}", person.subject), route: None }) {
            let reason: String = reason.chars().take(REASON_MAX_CHARS).collect();
            warn!(target: TARGET, %name, %source, reason, "sign-in refused");
        }
    }

    /// Returns whether to log the refusal now. Starts a window if none is running.
    fn admit(&self, series: Series) -> bool {
        let mut window = self.0.lock();
        // A running window has at least one series, even if its count is zero.
        if window.unlogged.is_empty() {
            let shared = Arc::clone(&self.0);
            tokio::spawn(async move {
                tokio::time::sleep(WINDOW).await;
                let ended = std::mem::take(&mut *shared.lock());
                ended.log_counts();
            });
        }
        window.admit(series)
    }
}

/// What the log needs to know of a request.
pub struct Requester {
    /// The address and port of the connection.
    client: Option<SocketAddr>,
    /// The IP address of the connection, and the one that a proxy has forwarded.
    source: Source,
    /// The owner of the token, or `None` without a valid token.
    name: Option<Principal>,
    route: Option<MatchedPath>,
}

impl Requester {
    pub fn of(request: &Request) -> Self {
        let context = request.extensions().get::<Context>();
        Self {
            client: context.and_then(|context| Some(context.connection.as_ref()?.remote)),
            source: RequestSource::read(request.extensions(), request.headers()),
            name: context.and_then(|context| Some(context.identity.as_ref()?.principal.clone())),
            route: request.extensions().get().cloned(),
        }
    }
}

/// Refusals that count as repetitions of each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Series {
    /// A caller with a valid token, on one route.
    Principal { name: String, route: Option<String> },
    /// Callers without a valid token, from one address.
    Address { address: Option<IpAddr>, status: StatusCode },
    /// All such callers beyond the first `ANONYMOUS_MAX`.
    OtherAddresses,
}

/// The refusals of the current window that have not been logged.
#[derive(Default)]
struct Window {
    unlogged: BTreeMap<Series, u64>,
    /// How many callers without a valid token have their own series.
    addresses: usize,
}

impl Window {
    /// Returns whether to log the refusal now. Otherwise, it is counted.
    fn admit(&mut self, series: Series) -> bool {
        if let Some(count) = self.unlogged.get_mut(&series) {
            *count += 1;
            return false;
        }
        if matches!(series, Series::Address { .. }) {
            if self.addresses >= ANONYMOUS_MAX {
                *self.unlogged.entry(Series::OtherAddresses).or_default() += 1;
                return false;
            }
            self.addresses += 1;
        }
        self.unlogged.insert(series, 0);
        true
    }

    fn log_counts(self) {
        for (series, count) in self.unlogged.into_iter().filter(|(_, count)| *count > 0) {
            let (name, route, client) = match series {
                Series::Principal { name, route } => (Some(display(name)), route, None),
                Series::Address { address, .. } => (None, None, address.map(display)),
                Series::OtherAddresses => (None, None, None),
            };
            warn!(target: TARGET, count, client, name, route, "further requests refused");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn flood_from_many_addresses_is_bounded_and_hides_no_principal() {
        let mut window = Window::default();
        let from = |number: u32| Series::Address {
            address: Some(Ipv4Addr::from(number % 1000).into()),
            status: StatusCode::UNAUTHORIZED,
        };
        assert_eq!((0..5000).filter(|number| window.admit(from(*number))).count(), 32);
        let olga = Series::Principal { name: "olga".to_owned(), route: None };
        assert_eq!([window.admit(olga.clone()), window.admit(olga)], [true, false]);
        assert_eq!(window.unlogged.len(), 34);
        assert_eq!(window.unlogged.values().sum::<u64>(), 5000 - 32 + 1);
    }
}
