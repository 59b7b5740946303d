//! Validates the `--webhook-*` options of `serve` at the start.
//!
//! With a webhook, the controller posts a message to a URL when something happens to a plan or a cluster. Each message
//! is signed, so a URL also needs a file with signing keys. The `notifications` module sends the messages.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use reqwest::Url;
use slotkeeper_cli::text_file;

use super::args::ServeArgs;
use super::validation::{ConfigError, is_world_readable};
use crate::notifications::{SigningKey, WebhookConfig};

const DEFAULT_RETRY_PERIOD: Duration = Duration::from_secs(3600);

/// Returns the webhook settings, or `None` if no URL is set. `listen` is the address of the API.
pub(super) fn resolve(args: &ServeArgs, listen: SocketAddr) -> Result<Option<WebhookConfig>, ConfigError> {
    let invalid = |reason: &str| ConfigError::Inconsistent(reason.to_owned());
    let Some(url) = &args.webhook_url else {
        if args.webhook_secret_file.is_some() || args.webhook_retry_period.is_some() {
            return Err(invalid("--webhook-secret-file and --webhook-retry-period require --webhook-url"));
        }
        return Ok(None);
    };
    // The message omits the URL, which may contain a secret.
    let url = Url::parse(url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let url = url.ok_or_else(|| invalid("invalid --webhook-url: expected an http:// or https:// URL"))?;
    if args.public_url.is_none() && listen.ip().is_unspecified() {
        return Err(invalid(
            "--webhook-url requires --public-url for its links, because --listen is a wildcard address",
        ));
    }
    let path = args.webhook_secret_file.as_deref().ok_or_else(|| {
        invalid(
            "--webhook-url requires --webhook-secret-file. Create one with:\n  \
             (umask 077; echo \"whsec_$(head -c 32 /dev/urandom | base64)\" > webhook.secret)",
        )
    })?;
    let retry_period = args.webhook_retry_period.unwrap_or(DEFAULT_RETRY_PERIOD);
    Ok(Some(WebhookConfig { url, keys: read_keys(path)?, retry_period }))
}

/// Reads the signing keys. There can be several, so that old and new keys overlap during a rotation.
fn read_keys(path: &Path) -> Result<Vec<SigningKey>, ConfigError> {
    let invalid =
        |reason: &str| ConfigError::Inconsistent(format!("--webhook-secret-file {}: {reason}", path.display()));
    if is_world_readable(path) {
        return Err(invalid("file is world-readable; run chmod 600 on it"));
    }
    let text = text_file::read(path).map_err(|error| invalid(&error.to_string()))?;
    let keys: Option<Vec<_>> = text.split_whitespace().map(SigningKey::parse).collect();
    keys.filter(|keys| !keys.is_empty())
        .ok_or_else(|| invalid("expected one secret per line: `whsec_` followed by 24 to 64 bytes in Base64"))
}
