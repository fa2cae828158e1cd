//! Every command that takes `--router`, at wrong addresses and over TLS.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use jepsen_tests::cluster::Cluster;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::PrivateKeyDer;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::{borough, fails_with};

/// These succeed when run in order.
const VALID: &[&str] = &[
    "collection create notes",
    "collection get notes",
    "collection list",
    "put notes 1 {}",
    "patch notes 1 {}",
    "get notes 1",
    "list notes",
    "delete notes 1",
    "import notes -",
    "export notes",
    "bench --collection notes --seconds 0.2 --warm-up 0 --keys 4 --connections 2",
    "collection delete notes",
    "cluster status --json",
    "cluster check",
    "cluster rebalance --plan",
    "cluster undrain 1",
];
/// A router responds to these with 404.
const UNKNOWN_IDS: &[&str] = &[
    "cluster pause 99",
    "cluster resume 99",
    "cluster cancel 99",
    "cluster drain 99",
    "cluster remove 99",
    "cluster split 99",
    "cluster merge 99",
];

pub async fn wrong(cluster: &Cluster) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let always_200 = format!("http://{}", listener.local_addr()?);
    let mut tasks = JoinSet::new();
    let app = axum::Router::new().fallback(|| async { [("etag", "\"1\"")] });
    tasks.spawn(axum::serve(listener, app).into_future());
    let node = cluster.nodes.first().context("no node")?;
    let (router, grpc) = (cluster.http().base().to_owned(), format!("http://{}", node.addr));
    let prefixed = [format!("{router}/api"), format!("{router}/v1")];
    let servers = [always_200, format!("http://{}", node.admin), grpc.clone()];
    for line in VALID.iter().chain(UNKNOWN_IDS) {
        // For bench, any path is a usage error.
        let urls = servers.iter().chain(prefixed.iter().filter(|_| !line.starts_with("bench")));
        try_join_all(urls.map(|url| fails_with(url, line, url))).await?;
    }
    fails_with(&format!("{router}/v1"), "get users 1", "leave /v1 out").await?;
    fails_with(&grpc, "get users 1", "gRPC port").await?;
    fails_with(&router, &format!("cluster init --node {router}"), "gRPC port").await
}

pub async fn tls(cluster: &Cluster) -> Result<()> {
    let ca = cluster.dir().join("ca.pem");
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("https://localhost:{}", listener.local_addr()?.port());
    let mut tasks = JoinSet::new();
    tasks.spawn(proxy(listener, acceptor(&ca)?, cluster.http().base().replace("http://", "")));
    let ca = &*ca.to_string_lossy();
    // SSL_CERT_FILE replaces the system's roots, and an empty BOROUGH_CA counts as unset.
    for env in [&[("BOROUGH_CA", ca)][..], &[("SSL_CERT_FILE", ca), ("BOROUGH_CA", "")]] {
        for line in VALID {
            borough(&url, line, env, 0).await?;
        }
    }
    for line in UNKNOWN_IDS {
        fails_with(&url, &format!("{line} --ca {ca}"), "(404)").await?;
    }
    let untrusted = borough(&url, "get users 1", &[], 1).await?;
    ensure!(untrusted.contains(&url) && untrusted.contains("--ca"), "{untrusted}");
    Ok(())
}

/// Issues a certificate for `localhost` from a new CA, whose certificate is written to `ca`.
fn acceptor(ca: &Path) -> Result<TlsAcceptor> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "Test CA");
    let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
    std::fs::write(ca, issuer.pem())?;
    let signing_key = KeyPair::generate()?;
    let cert = CertificateParams::new(["localhost".to_owned()])?.signed_by(&signing_key, &issuer)?;
    #[allow(deprecated, reason = "the same provider as the client")]
    let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(
            vec![cert.der().clone()],
            PrivateKeyDer::Pkcs8(signing_key.serialize_der().into()),
        )?;
    Ok(Arc::new(config).into())
}

async fn proxy(listener: TcpListener, acceptor: TlsAcceptor, backend: String) {
    let mut connections = JoinSet::new();
    while let Ok((socket, _)) = listener.accept().await {
        let (front, back) = (acceptor.accept(socket), TcpStream::connect(backend.clone()));
        connections
            .spawn(async move { tokio::io::copy_bidirectional(&mut front.await?, &mut back.await?).await });
    }
}
