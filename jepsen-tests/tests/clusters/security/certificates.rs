//! What nodes do with each role, and with expired, foreign, roleless and half-written certificates.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use borough_client::Client;
use borough_net::exchange::channel::{ByteStream, ChannelSettings, Connect};
use borough_net::tls::{ClusterTls, ClusterTlsConfig, Role, parse_pem, provider};
use borough_proto::wire;
use borough_proto::wire::access_client::AccessClient;
use borough_proto::wire::backup_client::BackupClient;
use borough_proto::wire::cluster_client::ClusterClient;
use borough_proto::wire::data_client::DataClient;
use borough_proto::wire::markers_client::MarkersClient;
use borough_proto::wire::raft_client::RaftClient;
use futures::future::BoxFuture;
use futures::stream::empty;
use jepsen_tests::cluster::{Node, Router, Timing};
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tonic::Code;
use tonic::transport::Channel;

use super::{Shell, cluster_tls, logged, metric, process, words};
use crate::slow::remedies::Operator;

/// A channel with the certificate `name` in `dir`.
pub fn channel(addr: &str, dir: &Path, name: &str, role: Role) -> Result<Channel> {
    let [cert, key] = ["crt", "key"].map(|extension| dir.join(name).with_extension(extension));
    let mut settings = patient();
    ClusterTls::enable(
        &mut settings,
        &ClusterTlsConfig { cert, key, ..ClusterTlsConfig::in_dir(dir, role) },
        role,
    )?;
    Ok(settings.lazy(addr)?)
}

fn patient() -> ChannelSettings {
    ChannelSettings { connect_timeout: super::LIMIT, keepalive_timeout: super::LIMIT, ..Default::default() }
}

/// Presents a certificate that Borough's own callers would refuse to load.
#[derive(Debug)]
pub struct Unchecked(Arc<rustls::ClientConfig>);

impl Unchecked {
    pub fn channel(addr: &str, dir: &Path, name: &str) -> Result<Channel> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(dir.join("ca.crt"))?)?;
        let config = rustls::ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let config = match CertificateDer::from_pem_file(dir.join(format!("{name}.crt"))) {
            Ok(cert) => config.with_client_auth_cert(
                vec![cert],
                PrivateKeyDer::from_pem_file(dir.join(format!("{name}.key")))?,
            )?,
            Err(_) => config.with_no_client_auth(),
        };
        Ok(ChannelSettings { connector: Some(Box::leak(Box::new(Self(Arc::new(config))))), ..patient() }
            .lazy(addr)?)
    }
}

impl Connect for Unchecked {
    fn connect(&self, addr: String) -> BoxFuture<'static, std::io::Result<Box<dyn ByteStream>>> {
        let connector = tokio_rustls::TlsConnector::from(Arc::clone(&self.0));
        Box::pin(async move {
            let name = Role::Node.dns_name().try_into().map_err(std::io::Error::other)?;
            Ok(Box::new(connector.connect(name, tokio::net::TcpStream::connect(addr).await?).await?)
                as Box<dyn ByteStream>)
        })
    }
}

/// Issues a certificate for `host` from the CA in `dir`.
fn issue(dir: &Path, name: &str, host: &str, change: impl Fn(&mut CertificateParams)) -> Result<()> {
    let subject =
        parse_pem(&fs::read(dir.join("ca.crt"))?).map_err(anyhow::Error::msg)?.pop().context("CA")?.subject;
    let mut ca = CertificateParams::default();
    ca.distinguished_name.push(DnType::CommonName, subject);
    let issuer = Issuer::new(ca, KeyPair::from_pem(&fs::read_to_string(dir.join("ca.key"))?)?);
    let (mut params, key) = (CertificateParams::new([host.to_owned()])?, KeyPair::generate()?);
    change(&mut params);
    fs::write(dir.join(format!("{name}.crt")), params.signed_by(&key, &issuer)?.pem())?;
    Ok(fs::write(dir.join(format!("{name}.key")), key.serialize_pem())?)
}

/// A one-node cluster that requires TLS, with good and bad certificates in `dir`.
pub async fn start(dir: &Path) -> Result<(Node, Shell)> {
    let shell = Shell::with_certificates(dir).await?;
    Shell::with_certificates(&dir.join("foreign")).await?;
    let role = Role::Node.dns_name();
    issue(dir, "expired", role, |params| params.not_after = rcgen::date_time_ymd(2020, 1, 1))?;
    issue(dir, "server-only", role, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]
    })?;
    issue(dir, "roleless", "*.borough.internal", |_| {})?;
    let mut node = Node::prepare(dir, "node-1", &[], &Timing::Steady.node_env(1), None, None)?;
    node.args = words(&cluster_tls(dir, "node"));
    node.launch().await?;
    shell.ok(&format!("cluster init --node {} --shards 1", node.addr)).await?;
    Ok((node, shell))
}

/// The methods that `channel` may call.
pub async fn allowed(channel: Channel) -> String {
    let mut cluster = ClusterClient::new(channel.clone());
    let errors = [
        ("Watch", cluster.watch(wire::WatchRequest::whole()).await.err()),
        ("Data", DataClient::new(channel.clone()).exchange(empty()).await.err()),
        ("Status", cluster.status(wire::StatusRequest::default()).await.err()),
        ("Access", AccessClient::new(channel.clone()).change(wire::SecurityChange::default()).await.err()),
        ("Init", cluster.init(wire::InitRequest::default()).await.err()),
        ("Backup", BackupClient::new(channel.clone()).call(wire::BackupRequest::default()).await.err()),
        ("Barrier", BackupClient::new(channel.clone()).barrier(wire::BarrierRequest::default()).await.err()),
        ("Markers", MarkersClient::new(channel.clone()).append(wire::AppendMarker::default()).await.err()),
        ("Propose", cluster.propose(wire::CatalogCommand::default()).await.err()),
        ("Raft", RaftClient::new(channel).exchange(empty()).await.err()),
    ];
    let served = errors.into_iter().filter(|(_, error)| {
        error.as_ref().is_none_or(|status| matches!(status.code(), Code::InvalidArgument | Code::NotFound))
    });
    served.map(|(name, _)| name).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn a_certificate_allows_only_the_calls_of_its_role() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let (node, shell) = start(dir).await?;
    shell.ok("cert backup").await?;
    for (name, methods) in [
        ("node", "Watch Data Status Access Init Backup Barrier Markers Propose Raft"),
        ("router", "Watch Data Status Access Markers"),
        ("admin", "Watch Status Access Init Backup"),
        ("backup", "Watch Status Backup"),
        ("client-app", "Watch Data"),
        ("roleless", ""),
        ("expired", ""),
        ("server-only", ""),
        ("foreign/node", ""),
        ("none", ""),
    ] {
        assert_eq!(allowed(Unchecked::channel(&node.addr, dir, name)?).await, methods, "{name}");
    }
    assert_eq!(allowed(patient().lazy(&node.addr)?).await, "");
    logged(process(&node)?, "the certificate of 127.0.0.1 names no role", 1).await?;

    let direct = Client::builder().direct([&node.addr]).deadline(super::LIMIT / 3);
    let with = |name| {
        direct.clone().node_tls(
            dir.join("ca.crt"),
            dir.join(format!("{name}.crt")),
            dir.join(format!("{name}.key")),
        )
    };
    with("client-app").build()?.collection::<Value>("users").put("1", &json!({})).await?;
    assert!(with("expired").build().is_err());
    Ok(())
}

#[tokio::test]
async fn bad_files_stop_a_start_but_not_a_running_node() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let (mut node, shell) = start(dir).await?;
    let expiry = r#"borough_tls_certificate_expiry_timestamp_seconds{use="cluster"}"#;
    let expires = metric(&node.admin, expiry).await?;
    let read = |name: &str| fs::read(dir.join(name));
    let (cert, key) = (read("node.crt")?, read("node.key")?);
    let start = format!(
        "node --data-dir {}/other --listen 127.0.0.1:0 --admin-listen 127.0.0.1:0 {}",
        dir.display(),
        cluster_tls(dir, "node")
    );
    let show = format!("cert show {}/node.crt", dir.display());
    for (cert, key, message) in [
        (read("roleless.crt")?, read("roleless.key")?, "lacks the DNS name node.borough.internal"),
        (read("expired.crt")?, read("expired.key")?, "expired at 2020-01-01"),
        (read("foreign/node.crt")?, read("foreign/node.key")?, "is not in the CA file"),
        (read("server-only.crt")?, read("server-only.key")?, "must allow client authentication"),
        (cert[..200].to_vec(), key.clone(), "incomplete or malformed"),
        (cert.clone(), key[..100].to_vec(), "no complete, unencrypted PEM private key"),
        (cert.clone(), read("admin.key")?, "does not match"),
    ] {
        fs::write(dir.join("node.crt"), cert)?;
        fs::write(dir.join("node.key"), key)?;
        // It looks like a wrong clock, which a restart can outlast.
        shell.exits(&start, if message.starts_with("expired") { 1 } else { 78 }, message).await?;
        let (code, shown) = if message.contains("DNS") { (0, "role:    none") } else { (1, message) };
        shell.exits(&show, code, shown).await?;
        node.signal(Signal::SIGHUP)?;
        logged(process(&node)?, message, 1).await?;
        shell.ok(&format!("cluster init --if-absent --node {}", node.addr)).await?;
    }
    assert!(metric(&node.admin, "borough_tls_reload_failures_total").await? >= 7.0);

    // Without a signal, new files are found by polling. A renewed CA still accepts the old admin certificate.
    shell.exits("cert node", 1, "--force").await?;
    shell.exits("cert router node.borough.internal --force", 1, "reserved").await?;
    shell.ok("cert ca --renew").await?;
    shell.ok("cert node --force --days 400").await?;
    assert_eq!(fs::metadata(dir.join("node.key"))?.permissions().mode() & 0o777, 0o600);
    logged(process(&node)?, "reloaded cluster-tls", 1).await?;
    shell.ok(&format!("token create ops --right admin --node {}", node.addr)).await?;
    assert!(metric(&node.admin, expiry).await? > expires);

    // The node would accept a plain connection, but a caller that distrusts its certificate must not make one.
    node.kill()?;
    node.args.push("--set=cluster-tls.mode=prefer".to_owned());
    node.launch().await?;
    let mut settings = patient();
    assert!(allowed(settings.lazy(&node.addr)?).await.contains("Data"));
    let config = ClusterTlsConfig {
        mode: borough_net::tls::Mode::Prefer,
        ..ClusterTlsConfig::in_dir(&dir.join("foreign"), Role::Node)
    };
    ClusterTls::enable(&mut settings, &config, Role::Node)?;
    assert_eq!(allowed(settings.lazy(&node.addr)?).await, "");
    Ok(())
}

#[tokio::test]
async fn doctor_names_expired_node_certificates_before_and_after_a_router_restarts() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let (node, shell) = start(dir).await?;
    let token = shell.ok(&format!("token create ops --right admin --node {}", node.addr)).await?;
    let (flags, seeds) = (cluster_tls(dir, "router"), [node.addr.clone()]);
    let mut router = Router::start_with(dir, "router", &seeds, &Vec::from_iter(flags.split(' '))).await?;
    let operator =
        Operator { env: shell.with("BOROUGH_TOKEN", token).with("BOROUGH_ROUTER", router.http.base()).0 };
    operator.passes("certificates").await?;

    // A node loads no expired certificate, so this one is replaced until the node has been quick enough.
    let expiry = r#"borough_tls_certificate_expiry_timestamp_seconds{use="cluster"}"#;
    let lasting = metric(&node.admin, expiry).await?;
    until(super::LIMIT, "a short-lived certificate", || async {
        let end = rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed()? + Duration::from_secs(3);
        issue(dir, "node", Role::Node.dns_name(), |params| params.not_after = end)?;
        node.signal(Signal::SIGHUP)?;
        until(Duration::from_secs(3), "the reload", || async {
            ensure!(metric(&node.admin, expiry).await? < lasting);
            Ok(())
        })
        .await
    })
    .await?;
    let before = operator.finds("certificate of node 1 has expired").await?;
    until(super::LIMIT, "the certificate to count against the node", || async {
        let (_, printed, _) = operator.run("doctor").await?;
        ensure!(printed.contains("redundancy: while node 1 has an expired or revoked"), "{printed}");
        Ok(())
    })
    .await?;
    router.kill()?;
    router.launch().await?;
    let after = operator.finds("node certificates have expired").await?;
    assert_eq!(before.fix, after.fix);
    operator.follow(&after.fix, "cert node", &[]).await?;
    operator.passes("certificates").await?;
    operator.passes("status").await?;

    operator.ok("cert router --force --days 5").await?;
    let expiring = operator.finds("certificate of the router expires in").await?;
    operator.follow(&expiring.fix, "cert router", &[]).await?;
    operator.passes("certificates").await
}

#[tokio::test]
async fn a_renewed_certificate_keeps_its_names_unless_others_are_given() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let shell = Shell::with_certificates(dir.path()).await?;
    for (hosts, kept) in [("db.example.com 10.0.0.1", true), ("", true), ("new.example.com", false)] {
        shell.ok(&format!("cert router --force {hosts}")).await?;
        let shown = shell.ok(&format!("cert show {}/router.crt", dir.path().display())).await?;
        assert_eq!(shown.contains("db.example.com, 10.0.0.1"), kept, "{shown}");
    }
    Ok(())
}
