//! Builds the TLS configuration of a connection.
//!
//! [`RedisTls`] says which server certificates to trust, and has the optional client certificate. Two kinds of trust
//! need a verifier of their own: one ignores the server's name, as `redis-cli --cacert` does, and one verifies nothing.
//!
//! `origin` tells whether the user has given the settings in the configuration file or as flags. `origin.select(a, b)`
//! returns `a` for the file and `b` for flags, so that an error names the right setting.

use std::io;
use std::sync::Arc;

use rustls_platform_verifier::BuilderVerifierExt as _;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

use crate::redis::config::{Origin, RedisTls, Trust};

impl RedisTls {
    /// Checks that the certificates and the key can be used together.
    ///
    /// # Errors
    /// Returns a message that names the invalid setting.
    pub fn validate(&self, origin: Origin) -> Result<(), String> {
        config(self, origin).map(drop)
    }
}

/// Builds the client configuration. The error names the invalid setting.
pub(crate) fn config(tls: &RedisTls, origin: Origin) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder();
    let algorithms = builder.crypto_provider().signature_verification_algorithms;
    let any_name = |roots| Arc::new(AnyNameVerifier { roots, algorithms });
    let builder = match &tls.trust {
        Trust::Ca(pem) => builder.with_root_certificates(parse_roots(pem, origin)?),
        Trust::CaForAnyName(pem) => {
            builder.dangerous().with_custom_certificate_verifier(any_name(Some(parse_roots(pem, origin)?)))
        }
        Trust::SystemRoots => {
            builder.with_platform_verifier().map_err(|error| format!("cannot load the system's roots: {error}"))?
        }
        Trust::Any => builder.dangerous().with_custom_certificate_verifier(any_name(None)),
    };
    let Some((certificate, key)) = &tls.identity else { return Ok(builder.with_no_client_auth()) };
    let (cert_name, key_name) = origin.select(("tls.cert", "tls.key"), ("--cert", "--key"));
    let chain = CertificateDer::pem_slice_iter(certificate).collect::<Result<Vec<_>, _>>();
    let chain = chain.map_err(|error| format!("{cert_name}: {error}"))?;
    let key = PrivateKeyDer::from_pem_slice(key.expose().as_bytes()).map_err(|error| format!("{key_name}: {error}"))?;
    builder
        .with_client_auth_cert(chain, key)
        .map_err(|error| format!("{cert_name} and {key_name}: {}", describe(&error, origin)))
}

/// Replaces the message of a TLS error with that of [`describe`]. Returns any other error unchanged.
pub(super) fn explain(error: io::Error, origin: Origin) -> io::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(cause) => io::Error::new(error.kind(), describe(cause, origin)),
        None => error,
    }
}

/// Describes a TLS error, with the remedy if the cause is known.
fn describe(error: &Error, origin: Origin) -> String {
    use Error::{AlertReceived, InvalidCertificate};
    match error {
        InvalidCertificate(CertificateError::UnknownIssuer) => {
            format!("the server's certificate has an unknown issuer: {}", origin.select("set tls.ca", "pass --cacert"))
        }
        // rustls has no variant for this error of its certificate parser.
        InvalidCertificate(CertificateError::Other(cause)) if cause.to_string() == "UnsupportedCertVersion" => {
            "X.509 version 1 certificates are not supported: issue the certificate again with an extension, such as \
             subjectAltName"
                .to_owned()
        }
        AlertReceived(AlertDescription::CertificateRequired) => {
            let fix = origin.select("set tls.cert and tls.key", "pass --cert and --key");
            format!("the server requires a client certificate: {fix}")
        }
        error => error.to_string(),
    }
}

/// Parses the trusted certificates. Fails if `pem` has none.
fn parse_roots(pem: &[u8], origin: Origin) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        roots.add(certificate.map_err(|error| error.to_string())?).map_err(|error| error.to_string())?;
    }
    if roots.is_empty() {
        return Err(format!("no certificate in {}", origin.select("tls.ca", "--cacert")));
    }
    Ok(roots)
}

/// Accepts a certificate for any name. Verifies its issuer, unless `roots` is `None`.
#[derive(Debug)]
struct AnyNameVerifier {
    roots: Option<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for AnyNameVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(roots) = &self.roots {
            let parsed = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, self.algorithms.all)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.roots.is_none() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // A signature proves nothing about an unverified certificate, and rustls cannot parse those of X.509 version 1.
        if self.roots.is_none() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
