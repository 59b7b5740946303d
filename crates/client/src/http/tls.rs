//! The TLS configuration with which the SDK connects to controllers and workers. An error names the invalid
//! setting. It names "TLS" instead if the crypto provider or the system's certificate store is at fault.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use rustls_platform_verifier::BuilderVerifierExt as _;

use super::config_error;
use crate::ClientError;

const AUTHORITIES: &str = "certificate authorities";
const IDENTITY: &str = "client certificate";

/// Builds the configuration from PEM bundles of CAs and an optional PEM certificate chain with its key.
///
/// Uses the application's crypto provider if it has installed one, and ring otherwise. This crate installs none itself,
/// because the application's own installation would then fail.
pub(crate) fn build_config(
    authorities: &[Vec<u8>],
    identity: Option<&[u8]>,
    uses_https: bool,
) -> Result<ClientConfig, ClientError> {
    #[allow(deprecated, reason = "rustls 0.23.48 deprecates ring for its lack of post-quantum key exchange")]
    let provider = CryptoProvider::get_default().cloned().unwrap_or_else(|| Arc::new(ring::default_provider()));
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| config_error("TLS", error))?;
    // Load the system's root certificates only if they are needed, because a machine may have none.
    let builder = if uses_https && authorities.is_empty() {
        builder.with_platform_verifier().map_err(|error| config_error("TLS", error))?
    } else {
        builder.with_root_certificates(parse_roots(authorities)?)
    };
    let Some(pem) = identity else { return Ok(builder.with_no_client_auth()) };
    let chain = parse_certificates(pem, IDENTITY)?;
    let key = PrivateKeyDer::from_pem_slice(pem);
    let key = key.map_err(|error| config_error(IDENTITY, format!("cannot read the private key: {error}")))?;
    builder.with_client_auth_cert(chain, key).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => config_error(IDENTITY, "the key does not match the certificate"),
        error => config_error(IDENTITY, error),
    })
}

fn parse_roots(bundles: &[Vec<u8>]) -> Result<RootCertStore, ClientError> {
    let mut roots = RootCertStore::empty();
    for bundle in bundles {
        for certificate in parse_certificates(bundle, AUTHORITIES)? {
            roots.add(certificate).map_err(|error| config_error(AUTHORITIES, error))?;
        }
    }
    Ok(roots)
}

fn parse_certificates(pem: &[u8], setting: &'static str) -> Result<Vec<CertificateDer<'static>>, ClientError> {
    let certificates = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
    let certificates = certificates.map_err(|error| config_error(setting, error))?;
    if certificates.is_empty() {
        return Err(config_error(setting, "no PEM certificate found"));
    }
    Ok(certificates)
}
