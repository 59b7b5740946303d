//! Delivers notifications in order and at least once, signed as in <https://www.standardwebhooks.com>.
//!
//! Only the leader sends them. It follows the numbered transitions in the replicated state, and posts a message for
//! each one that people should hear of. It then commits that number as the *cursor*, so that the next leader continues
//! after it. A leader that fails between those two steps causes a duplicate.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use reqwest::header::{CONTENT_TYPE, HeaderMap, RETRY_AFTER};
use reqwest::{Response, Url, redirect};
use ring::hmac;
use slotkeeper_client::Transport;
use slotkeeper_core::domain::Instant;
use tokio::time::sleep;
use tokio_rustls::rustls::crypto::ring::default_provider;
use tracing::{debug, error, warn};

use super::message::Notification;
use super::next_transition;
use crate::controller::{Caller, Controller, Op};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// An HMAC-SHA256 key.
#[derive(Clone, PartialEq, Eq)]
pub struct SigningKey(Vec<u8>);

impl SigningKey {
    /// Parses `whsec_` followed by 24 to 64 bytes in Base64.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let key = BASE64.decode(text.strip_prefix("whsec_")?).ok()?;
        (24..=64).contains(&key.len()).then_some(Self(key))
    }

    /// Returns the `webhook-signature` of a message. `timestamp` is in Unix seconds.
    #[must_use]
    pub fn sign(&self, id: &str, timestamp: u64, body: &str) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.0);
        format!("v1,{}", BASE64.encode(hmac::sign(&key, format!("{id}.{timestamp}.{body}").as_bytes())))
    }
}

/// The webhook settings.
#[derive(Clone, PartialEq, Eq)]
pub struct WebhookConfig {
    /// The receiver's URL. It is never logged, because chat services embed a secret in it.
    pub url: Url,
    /// Signing keys. A message carries one signature per key, so that old and new keys can overlap during a rotation.
    pub keys: Vec<SigningKey>,
    /// How long to keep retrying a failed delivery, measured from the state change that the notification reports.
    pub retry_period: Duration,
}

impl std::fmt::Debug for WebhookConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WebhookConfig").finish_non_exhaustive()
    }
}

/// The sender of notifications.
pub struct Webhook {
    config: WebhookConfig,
    public_url: String,
    client: reqwest::Client,
    /// Replaces the network, as it does for the SDK's client.
    transport: Option<Transport>,
}

impl Webhook {
    /// Creates a sender whose console links start with `public_url`.
    ///
    /// # Errors
    /// Fails if the URL uses HTTPS and the system's CA certificates cannot be loaded.
    pub fn new(config: WebhookConfig, public_url: String) -> reqwest::Result<Self> {
        // reqwest needs a process-wide provider. An error means that one is already installed.
        let _ = default_provider().install_default();
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("slotkeeper/", env!("CARGO_PKG_VERSION")))
            .timeout(REQUEST_TIMEOUT)
            .redirect(redirect::Policy::none());
        if config.url.scheme() == "http" {
            // Plain HTTP must also work on a system without CA certificates.
            builder = builder.tls_certs_only([]);
        }
        Ok(Self { config, public_url, client: builder.build()?, transport: None })
    }

    /// Passes each request to `transport` instead of sending it over the network.
    #[must_use]
    pub fn with_transport(self, transport: Transport) -> Self {
        Self { transport: Some(transport), ..self }
    }

    /// Delivers notifications while this member is the leader of `term`.
    pub(super) async fn run(&self, controller: &Controller, term: u64, started: Instant) {
        let mut cursor = load_cursor(controller, term, started).await;
        loop {
            let transition = next_transition(controller, cursor).await;
            // The state keeps a limited number of transitions, so a gap means that the oldest were dropped.
            let skipped = transition.seq - cursor - 1;
            if skipped > 0 {
                controller.counters().webhook_dropped.fetch_add(1, Relaxed);
                error!(skipped, "webhook queue overflowed; the oldest transitions were not reported");
            }
            cursor = transition.seq;
            let cluster = transition.cluster.as_ref().and_then(|name| controller.cluster(name).ok());
            // A transition without a message needs no commit. A later leader simply skips it again.
            if let Some(notification) = Notification::new(&transition, cluster.as_deref(), &self.public_url) {
                self.deliver(controller, &notification, transition.at).await;
                commit_cursor(controller, term, cursor).await;
            }
        }
    }

    /// Sends a notification, and retries failures until `retry_period` has passed since `created`. A notification that
    /// is already older than that still gets one attempt.
    async fn deliver(&self, controller: &Controller, notification: &Notification, created: Instant) {
        let counters = controller.counters();
        let id = notification.id.as_str();
        // `created` is in the future if the leader has since corrected a clock that ran ahead. Count the retry period
        // from now in that case, or it would last too long.
        let created = created.min(controller.now());
        let mut delay = RETRY_DELAY_MIN;
        loop {
            let response = self.send(notification, controller.now()).await;
            let asked = response.as_ref().ok().and_then(|response| retry_after(response.headers(), controller.now()));
            let (error, is_permanent) = match response.map(|response| response.status()) {
                Ok(status) if status.is_success() => {
                    counters.webhook_delivered.fetch_add(1, Relaxed);
                    return debug!(id, "webhook notification delivered");
                }
                Ok(status) => (format!("the receiver responded with {status}"), rejects_payload(status.as_u16())),
                Err(error) => (format!("{:#}", anyhow::Error::new(error.without_url())), false),
            };
            counters.webhook_failures.fetch_add(1, Relaxed);
            let age = Duration::from_millis(controller.now().0.saturating_sub(created.0));
            let remaining = self.config.retry_period.saturating_sub(age);
            if is_permanent || remaining.is_zero() {
                counters.webhook_dropped.fetch_add(1, Relaxed);
                return error!(id, error, "webhook notification dropped");
            }
            warn!(id, error, "webhook delivery failed; retrying");
            // The last attempt is made when the period ends, but never sooner than the minimum delay.
            sleep(delay.max(asked.unwrap_or_default()).min(remaining.max(RETRY_DELAY_MIN))).await;
            delay = (2 * delay).min(RETRY_DELAY_MAX);
        }
    }

    async fn send(&self, notification: &Notification, now: Instant) -> reqwest::Result<Response> {
        let Notification { id, body } = notification;
        let timestamp = now.unix_seconds();
        let signatures: Vec<String> = self.config.keys.iter().map(|key| key.sign(id, timestamp, body)).collect();
        let request = self
            .client
            .post(self.config.url.clone())
            .header(CONTENT_TYPE, "application/json")
            .header("webhook-id", id)
            .header("webhook-timestamp", timestamp)
            .header("webhook-signature", signatures.join(" "));
        let request = request.body(body.clone()).build()?;
        match &self.transport {
            Some(transport) => Ok(transport(request).await),
            None => self.client.execute(request).await,
        }
    }
}

/// Returns the number of the last transition that any leader has handled. Without one, skips those before `started`.
async fn load_cursor(controller: &Controller, term: u64, started: Instant) -> u64 {
    // Apply all committed entries first, so that the cursor includes the previous leader's last update.
    while controller.linearize().await.is_err() {
        sleep(RETRY_DELAY_MIN).await;
    }
    let stored = controller.rollouts().transitions().webhook_cursor;
    if let Some(cursor) = stored {
        return cursor;
    }
    // Commit the starting point at once. A later leader would otherwise choose its own, and could skip transitions.
    let cursor = controller.rollouts().transitions().seq_before(started);
    commit_cursor(controller, term, cursor).await;
    cursor
}

/// Returns how long the receiver asks to wait. `Retry-After` has seconds or a date (RFC 9110, section 10.2.3).
fn retry_after(headers: &HeaderMap, now: Instant) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?;
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    httpdate::parse_http_date(text).ok()?.duration_since(UNIX_EPOCH + Duration::from_millis(now.0)).ok()
}

/// Returns whether the receiver rejects the payload itself, so that a retry would only delay later notifications.
const fn rejects_payload(http_status: u16) -> bool {
    const CONTENT_TOO_LARGE: u16 = 413;
    const UNPROCESSABLE_CONTENT: u16 = 422;
    matches!(http_status, CONTENT_TOO_LARGE | UNPROCESSABLE_CONTENT)
}

/// Records that the transitions up to `seq` are handled. Retries until that is committed, or the caller's task is
/// cancelled at the end of `term`.
async fn commit_cursor(controller: &Controller, term: u64, seq: u64) {
    while let Err(error) = controller.submit_in(term, &Caller::system("webhook"), Op::AdvanceWebhook { seq }).await {
        debug!(%error, "could not record webhook delivery progress in the Raft log; retrying");
        sleep(RETRY_DELAY_MIN).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_has_seconds_or_a_date() {
        // `date -u -d '1999-12-31 23:59:00' +%s`
        let now = Instant(946_684_740_000);
        for (text, seconds) in [
            ("120", Some(120)),
            ("Fri, 31 Dec 1999 23:59:59 GMT", Some(59)),
            ("Fri, 31 Dec 1999 23:58:00 GMT", None),
            ("-1", None),
        ] {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap())]);
            assert_eq!(retry_after(&headers, now), seconds.map(Duration::from_secs), "{text}");
        }
    }
}
