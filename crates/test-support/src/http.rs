//! A plain HTTP client for tests that bypass the SDK.

/// Returns a client builder that ignores proxy variables and the system's root certificates.
pub fn http_client() -> reqwest::ClientBuilder {
    // An error means that the provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    reqwest::Client::builder().no_proxy().tls_certs_only([])
}
