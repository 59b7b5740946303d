//! Tests `--cacert`, `--cert` and `--key` with the certificates in `tests/fixtures/tls`.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig};

use crate::support::harness::Member;

pub(super) fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/tls").join(name)
}

/// Starts a TLS server that always returns 404, and returns its port. `mutual` requires a client certificate.
pub(super) async fn serve(mutual: bool) -> u16 {
    let certificates = CertificateDer::pem_file_iter(fixture("server.pem")).unwrap().collect::<Result<_, _>>().unwrap();
    let key = PrivateKeyDer::from_pem_file(fixture("server.key")).unwrap();
    let config = if mutual {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(fixture("ca.pem")).unwrap()).unwrap();
        ServerConfig::builder().with_client_cert_verifier(WebPkiClientVerifier::builder(roots.into()).build().unwrap())
    } else {
        ServerConfig::builder().with_no_client_auth()
    };
    let acceptor = TlsAcceptor::from(Arc::new(config.with_single_cert(certificates, key).unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                let Ok(mut stream) = acceptor.accept(stream).await else { return };
                let mut head = vec![0; 4096];
                if stream.read(&mut head).await.is_ok_and(|read| read > 0) {
                    let body = r#"{"type":"urn:slotkeeper:problem:not-found","title":"Not found","status":404,
                        "detail":"sent over TLS","code":"not-found","request_id":"r"}"#;
                    let response = format!(
                        "HTTP/1.1 404 Not Found\r\ncontent-type: application/problem+json\r\nconnection: close\r\n\
                         content-length: {}\r\n\r\n{body}",
                        body.len()
                    );
                    drop(stream.write_all(response.as_bytes()).await);
                    drop(stream.shutdown().await);
                }
            });
        }
    });
    port
}

/// Runs `slotkeeper status` and returns its exit code and stderr.
async fn status(port: u16, args: &[&str]) -> (i32, String) {
    status_at(&format!("https://127.0.0.1:{port}"), args).await
}

async fn status_at(endpoint: &str, args: &[&str]) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_slotkeeper"));
    command.env_clear().args(["status", "--timeout", "5s", "--endpoint", endpoint]);
    command.args(args);
    let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn server_is_verified_against_the_given_ca() {
    let port = serve(false).await;
    let ca = fixture("ca.pem");
    let (code, stderr) = status(port, &["--cacert", ca.to_str().unwrap()]).await;
    assert!(code == 5 && stderr.contains("sent over TLS"), "{code}: {stderr}");
    let (code, stderr) = status(port, &[]).await;
    assert!([2, 6].contains(&code) && !stderr.contains("sent over TLS"), "{code}: {stderr}");
    // The client certificate is not a CA and did not sign the server certificate.
    let (code, stderr) = status(port, &["--cacert", fixture("client.pem").to_str().unwrap()]).await;
    assert!(code == 6 && stderr.contains("certificate"), "{code}: {stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn mutual_tls_sends_the_client_certificate() {
    let port = serve(true).await;
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("client.key");
    std::fs::copy(fixture("client.key"), &key).unwrap();
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
    let (ca, cert) = (fixture("ca.pem"), fixture("client.pem"));
    let ca_args = ["--cacert", ca.to_str().unwrap()];
    let identity = ["--cert", cert.to_str().unwrap(), "--key", key.to_str().unwrap()];
    let (code, stderr) = status(port, &[ca_args, [identity[0], identity[1]]].concat()).await;
    assert!(code == 2 && stderr.contains("--key"), "{code}: {stderr}");
    let (code, stderr) = status(port, &ca_args).await;
    assert!(code == 6 && !stderr.contains("sent over TLS"), "{code}: {stderr}");
    let (code, stderr) = status(port, &[&ca_args[..], &identity].concat()).await;
    assert!(code == 5 && stderr.contains("sent over TLS"), "{code}: {stderr}");
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o644)).unwrap();
    let (code, stderr) = status(port, &[&ca_args[..], &identity].concat()).await;
    assert!(code == 5 && stderr.contains("sent over TLS"), "{code}: {stderr}");
    assert!(stderr.starts_with("warning: ") && stderr.contains("client.key: key file is world-readable"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_file_errors_name_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let broken = dir.path().join("broken.pem");
    std::fs::write(&broken, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n").unwrap();
    std::fs::set_permissions(&broken, std::fs::Permissions::from_mode(0o600)).unwrap();
    let (broken, cert, key) = (broken.to_str().unwrap(), fixture("client.pem"), fixture("README.md"));
    let (cert, readme) = (cert.to_str().unwrap(), key.to_str().unwrap());
    for (args, expected) in [
        (vec!["--cacert", "/nonexistent.pem"], "/nonexistent.pem"),
        (vec!["--cacert", readme], "README.md"),
        (vec!["--cacert", broken], "broken.pem"),
        (vec!["--key", broken], "--cert"),
        (vec!["--cert", cert, "--key", broken], "broken.pem"),
    ] {
        let (code, stderr) = status(9, &args).await;
        assert!(code == 2 && stderr.contains(expected), "{args:?}: {code}: {stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_without_a_scheme_uses_tls_with_cacert() {
    let ca = fixture("ca.pem");
    let ca_args = ["--cacert", ca.to_str().unwrap()];
    let (code, stderr) = status_at(&format!("127.0.0.1:{}", serve(false).await), &ca_args).await;
    assert!(code == 5 && stderr.contains("sent over TLS"), "{code}: {stderr}");

    let dir = tempfile::tempdir().unwrap();
    let plaintext = Member::dev(dir.path());
    plaintext.ready().await;
    let address = plaintext.url.strip_prefix("http://").unwrap();
    let (code, stderr) = status_at(address, &ca_args).await;
    assert!(code == 6 && stderr.contains(&format!("write {}", plaintext.url)), "{code}: {stderr}");
    assert_eq!(status_at(&plaintext.url, &ca_args).await.0, 0);
    assert_eq!(status_at(address, &[]).await.0, 0);
}
