//! The HTTP client with which the `openidconnect` library reaches the identity provider during a sign-in.
//!
//! The library does no I/O itself. This client adds a timeout, a size limit and the configured CA certificates, and
//! follows no redirects.

use std::pin::Pin;
use std::time::Duration;

use openidconnect::{AsyncHttpClient, HttpRequest, HttpResponse};
use reqwest::{Certificate, redirect};

use crate::{OidcConfig, describe};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_MAX_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub struct Http(reqwest::Client);

#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error(transparent)]
    Request(#[from] reqwest::Error),
    #[error("the response is larger than {RESPONSE_MAX_BYTES} bytes")]
    TooLarge,
}

impl Http {
    pub fn new(config: &OidcConfig) -> Result<Self, String> {
        // reqwest needs a process-wide provider. An error means that one is already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        // `Provider::new` accepts such an issuer only on a loopback address.
        let is_plaintext = config.issuer.starts_with("http:");
        // A redirect could send the client's secret or an authorization code elsewhere.
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("slotkeeper/", env!("CARGO_PKG_VERSION")))
            .timeout(REQUEST_TIMEOUT)
            .https_only(!is_plaintext)
            .redirect(redirect::Policy::none());
        if let Some(pem) = &config.ca_pem {
            let certificates = Certificate::from_pem_bundle(pem).ok().filter(|found| !found.is_empty());
            builder = builder.tls_certs_only(certificates.ok_or("ca_file has no PEM certificate")?);
        } else if is_plaintext {
            // Plain HTTP must also work on a system without CA certificates.
            builder = builder.tls_certs_only([]).no_proxy();
        }
        builder.build().map(Self).map_err(|error| describe(&error))
    }

    /// Sends the library's request and buffers the response, up to `RESPONSE_MAX_BYTES`.
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut received = self.0.execute(request.try_into()?).await?;
        let mut response = HttpResponse::default();
        *response.status_mut() = received.status();
        *response.headers_mut() = received.headers().clone();
        while let Some(chunk) = received.chunk().await? {
            if response.body().len() + chunk.len() > RESPONSE_MAX_BYTES {
                return Err(HttpError::TooLarge);
            }
            response.body_mut().extend_from_slice(&chunk);
        }
        Ok(response)
    }
}

impl<'c> AsyncHttpClient<'c> for Http {
    type Error = HttpError;
    type Future = Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'c>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(self.send(request))
    }
}
