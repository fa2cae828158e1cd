//! A webhook receiver that verifies signatures, over HTTP and HTTPS.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::IntoResponse;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const SECRET: [u8; 32] = [7; 32];
/// Instead of a status: never respond.
pub const HANG: u16 = 0;

#[derive(Default)]
pub struct Log {
    /// The response to the next requests.
    pub status: u16,
    /// The id whose events get 502, whatever the status.
    pub crashing: Option<&'static str>,
    pub hanging: usize,
    /// When requests got 429 or 503, which ask for a pause of a second.
    pub deferred: Vec<Instant>,
    /// The id and the round of each event that got a 2xx.
    pub accepted: Vec<(String, u64)>,
    pub faults: Vec<String>,
}

pub struct Receiver {
    pub http: String,
    pub https: String,
    log: Arc<Mutex<Log>>,
    _tasks: JoinSet<std::io::Result<()>>,
}

impl Receiver {
    /// Writes `secret` and `receiver.crt` to `dir`. It answers 500 at first.
    pub async fn start(dir: &Path) -> Result<Self> {
        std::fs::write(
            dir.join("secret"),
            format!("{}\nwhsec_{}\n", STANDARD.encode([1; 32]), STANDARD.encode(SECRET)),
        )?;
        let log = Arc::new(Mutex::new(Log { status: 500, ..Log::default() }));
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (plain, mut tasks) = (listener.local_addr()?, JoinSet::new());
        tasks.spawn(
            axum::serve(listener, axum::Router::new().fallback(receive).with_state(Arc::clone(&log)))
                .into_future(),
        );
        let tls = terminate_tls(dir, plain, &mut tasks).await?;
        Ok(Self { http: format!("http://{plain}"), https: format!("https://{tls}"), log, _tasks: tasks })
    }

    pub fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn receive(
    State(log): State<Arc<Mutex<Log>>>,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> impl IntoResponse {
    let status = {
        let mut log = log.lock().unwrap_or_else(PoisonError::into_inner);
        let event = verify(&uri, &headers, &body);
        let crashes = event.as_ref().is_ok_and(|(id, _)| log.crashing == Some(id.as_str()));
        let status = if crashes { 502 } else { log.status };
        match (event, status) {
            (Err(fault), _) => log.faults.push(format!("{fault}: {headers:?}")),
            (Ok(event), 200..300) => log.accepted.push(event),
            (Ok(_), 429 | 503) => log.deferred.push(Instant::now()),
            (Ok(_), status) => log.hanging += usize::from(status == HANG),
        }
        status
    };
    match StatusCode::from_u16(status) {
        Ok(status) => (status, [("location", "/elsewhere"), ("retry-after", "1")]),
        Err(_) => std::future::pending().await,
    }
}

fn verify(uri: &Uri, headers: &HeaderMap, body: &str) -> Result<(String, u64)> {
    let header = |name: &'static str| anyhow::Ok(headers.get(name).context(name)?.to_str()?);
    let (id, timestamp) = (header("webhook-id")?, header("webhook-timestamp")?);
    let tag =
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &SECRET), [id, timestamp, body].join(".").as_bytes());
    let event: Value = serde_json::from_str(body)?;
    ensure!(
        header("webhook-signature")?.split(' ').any(|given| given == format!("v1,{}", STANDARD.encode(tag)))
    );
    ensure!(std::time::UNIX_EPOCH.elapsed()?.as_secs().abs_diff(timestamp.parse()?) < 300);
    ensure!(
        uri.path() == "/MARKER"
            && event["id"] == id
            && header("content-type")? == "application/cloudevents+json"
    );
    event["subject"]
        .as_str()
        .map(str::to_owned)
        .zip(event["data"]["document"]["round"].as_u64())
        .context("no document")
}

/// Serves TLS in front of `backend`, with a certificate that it writes to `receiver.crt`.
#[allow(deprecated, reason = "the workspace uses ring")]
pub async fn terminate_tls(
    dir: &Path,
    backend: SocketAddr,
    tasks: &mut JoinSet<std::io::Result<()>>,
) -> Result<SocketAddr> {
    let rcgen::CertifiedKey { cert, signing_key } =
        rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    std::fs::write(dir.join("receiver.crt"), cert.pem())?;
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(signing_key.serialize_der().into());
    let config =
        rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![cert.der().clone()], key)?;
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            let handshake = acceptor.accept(listener.accept().await?.0);
            connections.spawn(async move {
                tokio::io::copy_bidirectional(&mut handshake.await?, &mut TcpStream::connect(backend).await?)
                    .await
            });
        }
    });
    Ok(address)
}
