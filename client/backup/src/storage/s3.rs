//! S3-compatible storage, configured by the `AWS_*` variables.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use borough_net::http_client;
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::prefix::PrefixStore;
use object_store::{ClientOptions, ObjectStore, RetryConfig};
use reqwest::{Body, Client, NoProxy, Proxy};
use tokio::time::timeout;
use url::Url;

use super::StorageOptions;
use crate::format::FILE_BYTES_MAX;

mod refused;
mod retry;
#[cfg(test)]
mod tests;

pub use refused::Refused;
use retry::Retries;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A request has stalled if the server sends nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// A server is also silent during an upload, whose progress the buffers on the way hide. So it gets a second more for
/// each so many bytes.
const UPLOAD_RATE_MIN: usize = 8 << 10;
/// For one attempt. The next has the same signature, which lasts 15 minutes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// Marks the request for a token of the cloud's metadata service.
const METADATA_TOKEN_TTL: &str = "x-aws-ec2-metadata-token-ttl-seconds";
const LOOPBACK: &str = "localhost,127.0.0.0/8,::1";

type Variables = HashMap<String, String>;

/// Opens `BUCKET/PREFIX` without sending a request.
pub fn open(path: &str, options: &StorageOptions) -> Result<Arc<dyn ObjectStore>> {
    let variables =
        std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    open_with(path, options, &variables.collect())
}

fn open_with(path: &str, options: &StorageOptions, variables: &Variables) -> Result<Arc<dyn ObjectStore>> {
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    ensure!(
        is_name(bucket),
        "invalid bucket name; expected s3://BUCKET/PREFIX, with the server in --endpoint"
    );
    let prefix = object_store::path::Path::parse(prefix).context("invalid prefix")?;
    let settings = settings(variables, options)?;
    let http = Http::new(variables, settings.get(&Key::S3Endpoint).map(String::as_str))?;
    let mut builder = AmazonS3Builder::new();
    for (key, value) in settings {
        builder = builder.with_config(key, value);
    }
    let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
    let store = builder.with_bucket_name(bucket).with_retry(retry).with_http_connector(http).build()?;
    Ok(Arc::new(PrefixStore::new(store, prefix)))
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

fn settings(variables: &Variables, options: &StorageOptions) -> Result<HashMap<Key, String>> {
    let mut settings = HashMap::new();
    for (name, value) in
        variables.iter().filter(|(name, value)| name.starts_with("AWS_") && !value.trim().is_empty())
    {
        if let Ok(key) = name.to_ascii_lowercase().parse::<Key>() {
            // Secrets that were read from files often end with a newline.
            let value = value.trim();
            let is_region = matches!(key, Key::Region | Key::DefaultRegion);
            let valid = if is_region { is_name(value) } else { !value.contains(char::is_control) };
            ensure!(valid, "{name} contains an invalid character");
            settings.insert(key, value.to_owned());
        }
    }
    let sources: [&[Key]; _] = [
        &[Key::AccessKeyId, Key::SecretAccessKey],
        &[Key::WebIdentityTokenFile, Key::RoleArn],
        &[Key::ContainerCredentialsRelativeUri],
        &[Key::ContainerCredentialsFullUri, Key::ContainerAuthorizationTokenFile],
    ];
    // With none of these, the library would query the metadata service unasked.
    ensure!(
        options.instance_role || sources.iter().any(|keys| keys.iter().all(|key| settings.contains_key(key))),
        "no S3 credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or pass --instance-role on a cloud \
         machine that has a role (AWS_PROFILE and ~/.aws are not read)"
    );
    let endpoint =
        options.endpoint.as_ref().or(settings.get(&Key::S3Endpoint)).or(settings.get(&Key::Endpoint));
    let mut is_amazon = true;
    if let Some(endpoint) = endpoint {
        let url = Url::parse(endpoint).ok();
        let url = url.filter(|url| matches!(url.scheme(), "http" | "https") && url.username().is_empty());
        let url = url.context("the S3 endpoint must be an http:// or https:// URL without credentials")?;
        is_amazon = url.domain().is_some_and(|host| host.trim_end_matches(".cn").ends_with(".amazonaws.com"));
        settings.insert(Key::S3Endpoint, url.as_str().trim_end_matches('/').to_owned());
    }
    // Buckets with Object Lock refuse writes without a checksum. Some other servers refuse the header.
    if is_amazon {
        settings.entry(Key::Checksum).or_insert_with(|| "sha256".to_owned());
    }
    // Not every S3 server supports bulk deletion. With `AWS_DISABLE_BULK_DELETE=false`, one request deletes
    // up to 1,000 objects.
    settings.entry(Key::DisableBulkDelete).or_insert_with(|| "true".to_owned());
    Ok(settings)
}

/// The proxy that the variables name for the endpoint's scheme. Errors never quote a variable, which may hold a password.
fn proxy(variables: &Variables, is_plain: bool) -> Result<Option<Proxy>> {
    let first = |names: [&'static str; 3]| {
        names
            .into_iter()
            .find_map(|name| Some((name, variables.get(name)?.trim())).filter(|(_, value)| !value.is_empty()))
    };
    let [lower, upper] = if is_plain { ["http_proxy", "HTTP_PROXY"] } else { ["https_proxy", "HTTPS_PROXY"] };
    let excluded = first(["AWS_PROXY_EXCLUDES", "no_proxy", "NO_PROXY"]).map_or("", |(_, hosts)| hosts);
    // The library applies `*` only to names.
    let Some((name, url)) = first(["AWS_PROXY_URL", lower, upper]).filter(|_| excluded != "*") else {
        return Ok(None);
    };
    // It would bypass a proxy with any other scheme silently. A SOCKS proxy fails only if it is used.
    let is_known =
        |(scheme, _): (&str, &str)| matches!(scheme, "http" | "https" | "socks4" | "socks5" | "socks5h");
    let proxy = Proxy::all(url).ok().filter(|_| url.split_once("://").is_none_or(is_known));
    let proxy =
        proxy.with_context(|| format!("{name} must be of the form http://[USER:PASSWORD@]HOST:PORT"))?;
    let loopback = if name == "AWS_PROXY_URL" { "" } else { LOOPBACK };
    Ok(Some(proxy.no_proxy(NoProxy::from_string(&format!("{excluded},{loopback}")))))
}

#[derive(Debug, Clone)]
struct Http {
    client: Client,
    /// For plain requests that are not for the endpoint. They fetch credentials, which no proxy may see.
    direct: Client,
    endpoint: Option<Url>,
    retries: Arc<Retries>,
}

impl Http {
    fn new(variables: &Variables, endpoint: Option<&str>) -> Result<Self> {
        let ca = variables.get("AWS_CA_BUNDLE").filter(|path| !path.is_empty()).map(Path::new);
        let tls = http_client::tls_config(ca).map_err(|error| anyhow!("AWS_CA_BUNDLE: {error}"))?;
        let builder = || {
            let builder = Client::builder().tls_backend_preconfigured(tls.clone()).no_proxy();
            builder.connect_timeout(CONNECT_TIMEOUT).redirect(reqwest::redirect::Policy::none())
        };
        let endpoint = endpoint.map(Url::parse).transpose()?;
        let direct = builder().build()?;
        let client = match proxy(variables, endpoint.as_ref().is_some_and(|url| url.scheme() == "http"))? {
            Some(proxy) => builder().proxy(proxy).build()?,
            None => direct.clone(),
        };
        Ok(Self { client, direct, endpoint, retries: Arc::default() })
    }

    async fn execute(&self, request: HttpRequest) -> reqwest::Result<http::Response<Body>> {
        let request = reqwest::Request::try_from(request.map(Body::wrap))?;
        let is_endpoint = self.endpoint.as_ref().is_some_and(|url| url.origin() == request.url().origin());
        let client =
            if is_endpoint || request.url().scheme() == "https" { &self.client } else { &self.direct };
        Ok(client.execute(request).await?.into())
    }

    /// Reads the whole body, so that one timeout and one retry cover it. An error status becomes [`Refused`], unless
    /// `object_store` acts on it.
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let deletes = request.method() == Method::DELETE;
        let asks_for_token = request.headers().contains_key(METADATA_TOKEN_TTL);
        let upload = Duration::from_secs((request.body().content_length() / UPLOAD_RATE_MIN) as u64);
        let response = within(SILENCE_MAX + upload, self.execute(request)).await?;
        let (head, mut frames) =
            response.map_err(|error| HttpError::new(HttpErrorKind::Connect, error))?.into_parts();
        let mut body = Vec::new();
        while let Some(frame) = within(SILENCE_MAX, frames.frame()).await? {
            let frame = frame.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error))?;
            body.extend_from_slice(&frame.into_data().unwrap_or_default());
            if body.len() as u64 > FILE_BYTES_MAX {
                let cause = "the response is larger than any backup file";
                return Err(HttpError::new_boxed(HttpErrorKind::Unknown, cause.into()));
            }
        }
        if !head.status.is_success() {
            let refused = Refused::new(&head, &body);
            body = match head.status {
                // The file is missing. For a deletion, it does not matter that its bucket is too.
                StatusCode::NOT_FOUND if deletes || !refused.lacks_bucket() => refused.summary.into(),
                // With `AWS_IMDSV1_FALLBACK`, it goes on without a token.
                StatusCode::FORBIDDEN if asks_for_token => refused.summary.into(),
                _ => return Err(refused.into_error()),
            };
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T, HttpError> {
    timeout(limit, work).await.map_err(|_| {
        HttpError::new_boxed(HttpErrorKind::Timeout, format!("timed out after {limit:?}").into())
    })
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Http {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let send = |request: HttpRequest| async move {
            within(REQUEST_TIMEOUT, Box::pin(self.send(request))).await?
        };
        self.retries.run(request, send).await
    }
}
