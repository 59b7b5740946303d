//! Sends one request to the server that has its key.

use std::time::Duration;

use reqwest::{Method, StatusCode, Url, redirect};
use slotkeeper_client::TopologyCache;
use slotkeeper_client::service::{Error, Refusal};

const TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the former value of `key`, which is empty if there was none.
pub async fn request(cache: &TopologyCache, method: Method, key: &str, value: &str) -> Result<String, Error> {
    _ = rustls::crypto::ring::default_provider().install_default();
    let http = reqwest::Client::builder().tls_certs_only([]).no_proxy().redirect(redirect::Policy::none()).build()?;
    let mut url = Url::parse("http://server/keys")?;
    url.path_segments_mut().expect("the URL has a path").push(key);
    cache.ready(TIMEOUT).await?;
    let build =
        |address| http.request(method.clone(), format!("http://{address}{}", url.path())).body(value.to_owned());
    Ok(cache.call(key.as_bytes(), TIMEOUT, |address| send(build(address))).await?)
}

async fn send(request: reqwest::RequestBuilder) -> Result<String, Refusal> {
    let classify = |error: reqwest::Error| if error.is_connect() { Refusal::Retry } else { Refusal::InDoubt };
    let response = request.timeout(TIMEOUT).send().await.map_err(classify)?;
    let location =
        response.headers().get("location").and_then(|url| url.to_str().ok()?.split('/').nth(2)?.parse().ok());
    match response.status() {
        StatusCode::OK | StatusCode::NO_CONTENT => response.text().await.map_err(classify),
        StatusCode::SERVICE_UNAVAILABLE => Err(Refusal::Retry),
        StatusCode::PAYLOAD_TOO_LARGE => Err(Refusal::TooLarge),
        _ => Err(location.map_or(Refusal::InDoubt, Refusal::Redirect)),
    }
}
