//! `https://` addresses, through a real TLS endpoint.

use std::path::Path;
use std::sync::Arc;

use borough_client::{Client, Outcome};
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::PrivateKeyDer;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::support::{ANN, Scripted, ok};

/// Terminates TLS for `name` in front of `router`, one connection at a time, and writes its certificate to `ca`.
async fn proxy(tasks: &mut JoinSet<()>, router: &Scripted, name: &str, ca: &Path) -> String {
    let rcgen::CertifiedKey { cert, signing_key } =
        rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
    std::fs::write(ca, format!("\u{feff}{}", cert.pem().replace('\n', "\r\n"))).unwrap();
    let key = PrivateKeyDer::Pkcs8(signing_key.serialize_der().into());
    #[allow(deprecated, reason = "the same provider as the client")]
    let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key)
        .unwrap();
    let (acceptor, backend) = (TlsAcceptor::from(Arc::new(config)), router.addr);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    tasks.spawn(async move {
        loop {
            let Ok(mut front) = acceptor.accept(listener.accept().await.unwrap().0).await else { continue };
            let mut back = TcpStream::connect(backend).await.unwrap();
            let _closed = tokio::io::copy_bidirectional(&mut front, &mut back).await;
        }
    });
    url
}

#[tokio::test]
async fn only_a_trusted_certificate_for_the_right_host_is_accepted() {
    let (dir, mut tasks) = (tempfile::tempdir().unwrap(), JoinSet::new());
    let (ca, other_ca) = (dir.path().join("ca.pem"), dir.path().join("other.pem"));
    let router = Scripted::start([ok(200, "\"1\"", ANN)]).await;
    let url = proxy(&mut tasks, &router, "127.0.0.1", &ca).await;
    let misnamed = proxy(&mut tasks, &router, "other.example", &other_ca).await;
    let to = |url: &str| Client::builder().router(url);
    for (builder, cause) in [
        (to(&url), "UnknownIssuer"),
        (to(&url).ca_file(&other_ca), "invalid peer certificate"),
        (to(&misnamed).ca_file(&other_ca), "not valid for name"),
        (to(&format!("https://{}", router.addr)).ca_file(&ca), "does not speak TLS"),
    ] {
        let error = builder.build().unwrap().raw("users").delete("1").await.unwrap_err();
        assert_eq!(error.outcome(), Outcome::NotApplied);
        let text = format!("{:#}", anyhow::Error::new(error));
        assert!(text.contains("https://127.0.0.1:") && text.contains(cause), "{text}");
    }
    assert!(router.seen().is_empty());
    let client = to(&url).ca_file(&ca).build().unwrap();
    assert_eq!(client.raw("users").get("1").await.unwrap().unwrap().get(), ANN);
}

#[tokio::test]
async fn a_stalled_handshake_fails_over_even_without_an_idempotency_key() {
    let stalled = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let router = Scripted::start([ok(204, "\"1\"", ""), ok(204, "\"1\"", "")]).await;
    let builder =
        Client::builder().routers([format!("https://{}", stalled.local_addr().unwrap()), router.url()]);
    let client =
        builder.idempotency_keys(false).deadline(borough_proto::limits::DEADLINE_MAX).build().unwrap();
    // One of the two calls starts at the stalled address.
    for _ in 0..2 {
        assert!(client.raw("users").delete("1").await.unwrap());
    }
}

#[test]
fn an_unusable_ca_file_is_reported_for_https_only() {
    let empty = tempfile::NamedTempFile::new().unwrap();
    for (path, cause) in
        [(empty.path(), "no PEM certificate"), (Path::new("/nonexistent.pem"), "No such file")]
    {
        let build = |url| Client::builder().router(url).ca_file(path).build();
        let text = format!("{:#}", anyhow::Error::new(build("https://localhost").unwrap_err()));
        assert!(text.contains(path.to_str().unwrap()) && text.contains(cause), "{text}");
        assert!(build("http://localhost").is_ok());
    }
}
