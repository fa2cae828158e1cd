//! S3-compatible storage, configured by the `AWS_*` variables and reached through hyper and rustls.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use http_body_util::{BodyExt as _, Limited};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::{Client, connect};
use hyper_util::rt::TokioExecutor;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpService,
};
use object_store::prefix::PrefixStore;
use object_store::{ClientOptions, ObjectStore, RetryConfig};

use super::StorageOptions;
use crate::format::FILE_BYTES_MAX;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

/// Opens `BUCKET/PREFIX` without sending a request.
pub fn open(path: &str, options: &StorageOptions) -> Result<Arc<dyn ObjectStore>> {
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    ensure!(
        is_name(bucket),
        "invalid bucket name; expected s3://BUCKET/PREFIX, with the server in --endpoint"
    );
    let prefix = object_store::path::Path::parse(prefix).context("invalid prefix")?;
    let variables =
        std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let mut builder = AmazonS3Builder::new();
    for (key, value) in settings(variables, options)? {
        builder = builder.with_config(key, value);
    }
    let retry = RetryConfig { max_retries: 5, ..RetryConfig::default() };
    let store =
        builder.with_bucket_name(bucket).with_retry(retry).with_http_connector(Http::new()?).build()?;
    Ok(Arc::new(PrefixStore::new(store, prefix)))
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

fn settings(
    variables: impl Iterator<Item = (String, String)>,
    options: &StorageOptions,
) -> Result<HashMap<Key, String>> {
    let mut settings = HashMap::new();
    for (name, value) in
        variables.filter(|(name, value)| name.starts_with("AWS_") && !value.trim().is_empty())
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
    if let Some(endpoint) = endpoint {
        let url = url::Url::parse(endpoint).ok();
        let url = url.filter(|url| matches!(url.scheme(), "http" | "https") && url.username().is_empty());
        let url = url.context("the S3 endpoint must be an http:// or https:// URL without credentials")?;
        settings.insert(Key::S3Endpoint, url.as_str().trim_end_matches('/').to_owned());
    }
    Ok(settings)
}

#[derive(Debug, Clone)]
struct Http(Client<HttpsConnector<connect::HttpConnector>, HttpRequestBody>);

impl Http {
    fn new() -> Result<Self> {
        let ca = std::env::var_os("AWS_CA_BUNDLE").filter(|path| !path.is_empty()).map(PathBuf::from);
        let tls =
            borough_client::tls_config(ca.as_deref()).map_err(|error| anyhow!("AWS_CA_BUNDLE: {error}"))?;
        let mut tcp = connect::HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        Ok(Self(Client::builder(TokioExecutor::new()).build(HttpsConnector::from((tcp, tls)))))
    }

    /// Reads the whole body, so that one timeout and one retry cover it.
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.0.request(request).await;
        let (head, body) =
            response.map_err(|error| HttpError::new(HttpErrorKind::Request, error))?.into_parts();
        let body = Limited::new(body, FILE_BYTES_MAX as usize).collect().await;
        let body = body.map_err(|error| HttpError::new_boxed(HttpErrorKind::Interrupted, error))?;
        Ok(HttpResponse::from_parts(head, body.to_bytes().into()))
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Http {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = tokio::time::timeout(REQUEST_TIMEOUT, self.send(request)).await;
        response.map_err(|error| HttpError::new(HttpErrorKind::Timeout, error))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str, options: &StorageOptions) -> Result<HashMap<Key, String>> {
        let pairs = line.split(' ').filter_map(|pair| pair.split_once('='));
        settings(pairs.map(|(name, value)| (format!("AWS_{name}"), value.to_owned())), options)
    }

    #[test]
    fn incomplete_credentials_do_not_fall_back_to_the_instance_role() {
        let options = StorageOptions::default();
        for line in
            ["", "ACCESS_KEY_ID= SECRET_ACCESS_KEY=", "ROLE_ARN=r", "CONTAINER_CREDENTIALS_FULL_URI=u"]
        {
            assert!(parse(line, &options).unwrap_err().to_string().contains("no S3 credentials"), "{line}");
        }
        assert!(parse("ROLE_ARN=r WEB_IDENTITY_TOKEN_FILE=f", &options).is_ok());
        assert!(parse("", &StorageOptions { instance_role: true, ..options }).is_ok());
    }

    #[test]
    fn the_endpoint_flag_overrides_variables_and_needs_a_scheme() {
        let line = "ACCESS_KEY_ID=a\n SECRET_ACCESS_KEY=b ENDPOINT_URL_S3=http://127.0.0.1:1";
        let with =
            |url: &str| parse(line, &StorageOptions { endpoint: Some(url.into()), ..Default::default() });
        let found = with("HTTP://127.0.0.1:2/").unwrap();
        assert_eq!([&found[&Key::S3Endpoint], &found[&Key::AccessKeyId]], ["http://127.0.0.1:2", "a"]);
        assert!(with("localhost:2").is_err() && with("").is_err());
    }
}
