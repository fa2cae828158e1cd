//! The settings, and the requests that they lead to.

use object_store::ObjectStoreExt as _;
use object_store::client::HttpRequestBody;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::storage::Storage;

const KEYS: &str = "ACCESS_KEY_ID=dummy SECRET_ACCESS_KEY=dummy";

fn variables(prefix: &str, line: &str) -> Variables {
    let pairs = line.split(' ').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (format!("{prefix}{name}"), value.to_owned())).collect()
}

fn parse(line: &str, options: &StorageOptions) -> Result<HashMap<Key, String>> {
    settings(&variables("AWS_", line), options)
}

#[test]
fn incomplete_credentials_do_not_fall_back_to_the_instance_role() {
    let options = StorageOptions::default();
    for line in ["", "ACCESS_KEY_ID= SECRET_ACCESS_KEY=", "ROLE_ARN=r", "CONTAINER_CREDENTIALS_FULL_URI=u"] {
        assert!(parse(line, &options).unwrap_err().to_string().contains("no S3 credentials"), "{line}");
    }
    assert!(parse("ROLE_ARN=r WEB_IDENTITY_TOKEN_FILE=f", &options).is_ok());
    assert!(parse("", &StorageOptions { instance_role: true, ..options }).is_ok());
}

#[test]
fn the_endpoint_flag_overrides_variables_and_needs_a_scheme() {
    let line = "ACCESS_KEY_ID=a\n SECRET_ACCESS_KEY=b ENDPOINT_URL_S3=http://127.0.0.1:1";
    let with = |url: &str| parse(line, &StorageOptions { endpoint: Some(url.into()), ..Default::default() });
    let found = with("HTTP://127.0.0.1:2/").unwrap();
    assert_eq!([&found[&Key::S3Endpoint], &found[&Key::AccessKeyId]], ["http://127.0.0.1:2", "a"]);
    assert!(with("localhost:2").is_err() && with("").is_err());
}

#[test]
fn amazon_gets_checksums_by_default() {
    for (line, expected) in [
        ("", Some("sha256")),
        ("ENDPOINT_URL=https://s3.eu-west-1.amazonaws.com", Some("sha256")),
        ("ENDPOINT_URL=http://127.0.0.1:1", None),
        ("CHECKSUM_ALGORITHM=crc64nvme", Some("crc64nvme")),
    ] {
        let found = parse(&format!("{KEYS} {line}"), &StorageOptions::default()).unwrap();
        assert_eq!(found.get(&Key::Checksum).map(String::as_str), expected, "{line}");
    }
}

#[tokio::test]
async fn the_variables_choose_a_proxy_but_never_for_plain_credential_requests() {
    let (server, proxy) =
        (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let local = format!("http://{}", server.local_addr().unwrap());
    let (local, plain, secure) = (local.as_str(), "http://s3.test", "https://s3.test");
    for (line, endpoint, url, listener) in [
        ("HTTPS_PROXY=http://@ HTTP_PROXY=junk://", None, secure, &proxy),
        ("http_proxy=@ NO_PROXY=other", Some(plain), plain, &proxy),
        ("HTTPS_PROXY=junk:// AWS_PROXY_URL=@", None, secure, &proxy),
        ("AWS_PROXY_URL=@", Some(plain), local, &server),
        ("HTTP_PROXY=socks5://@", Some(local), local, &server),
        ("AWS_PROXY_URL=@ no_proxy=other,127.0.0.1", Some(local), local, &server),
        ("AWS_PROXY_URL=@ AWS_PROXY_EXCLUDES=*", Some(local), local, &server),
    ] {
        let line = line.replace('@', &proxy.local_addr().unwrap().to_string());
        let http = Http::new(&variables("", &line), endpoint).unwrap();
        let request = http::Request::get(url).body(HttpRequestBody::empty()).unwrap();
        let both = async { tokio::join!(http.send(request), answer(listener, "403 Forbidden")) };
        assert!(tokio::time::timeout(CONNECT_TIMEOUT, both).await.is_ok(), "{line} {url}");
    }
    for line in ["HTTPS_PROXY=ftp://user:MARKER@proxy:1", "HTTPS_PROXY=http://"] {
        let error = Http::new(&variables("", line), None).unwrap_err().to_string();
        assert!(error.contains("HTTPS_PROXY must be") && !error.contains("MARKER"), "{error}");
    }
}

/// Answers the first request on the next connection, and returns its head in lower case.
async fn answer(listener: &TcpListener, status: &str) -> String {
    answer_with(listener, status, "").await
}

async fn accept(listener: &TcpListener) -> (BufReader<TcpStream>, String) {
    let (mut stream, mut head) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
    while stream.read_line(&mut head).await.unwrap() > 2 {}
    (stream, head)
}

async fn answer_with(listener: &TcpListener, status: &str, body: &str) -> String {
    let (mut stream, head) = accept(listener).await;
    let response =
        format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(response.as_bytes()).await.unwrap();
    head.to_lowercase()
}

#[tokio::test]
async fn deletes_are_plain_requests_and_go_through_the_proxy() {
    let (server, proxy) =
        (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let (address, through) =
        (server.local_addr().unwrap(), format!("PROXY_URL=http://a:b@{}", proxy.local_addr().unwrap()));
    for (scheme, setting, listener, expected) in [
        ("http", "", &server, "delete /bucket/x ".to_owned()),
        ("http", through.as_str(), &proxy, format!("delete http://{address}/bucket/x ")),
        ("https", through.as_str(), &proxy, format!("connect {address} ")),
    ] {
        let variables = variables("AWS_", &format!("{KEYS} ENDPOINT_URL={scheme}://{address} {setting}"));
        let store = open_with("bucket", &StorageOptions::default(), &variables).unwrap();
        let delete = async {
            drop(store.delete(&"x".into()).await);
            std::future::pending().await
        };
        let head: String = tokio::select! {
            head = answer(listener, "204 No Content") => head,
            never = delete => never,
        };
        assert!(head.starts_with(&expected), "{head}");
        assert_eq!(head.contains("proxy-authorization: basic ytpi"), !setting.is_empty(), "{head}");
    }
}

#[tokio::test]
async fn a_refused_tunnel_is_blamed_on_the_proxy() {
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = proxy.local_addr().unwrap();
    let endpoint = format!("https://{address}");
    let http =
        Http::new(&variables("AWS_", &format!("PROXY_URL=http://{address}")), Some(&endpoint)).unwrap();
    let request = http::Request::get(&endpoint).body(HttpRequestBody::empty()).unwrap();
    let (sent, _) = tokio::join!(http.send(request), answer(&proxy, "502 Bad Gateway"));
    let text = crate::storage::explain("read", "s3://bucket/x", sent.unwrap_err()).to_string();
    assert!(text.contains("check the proxy") && text.contains("NO_PROXY"), "{text}");
}

async fn bucket() -> (TcpListener, Storage) {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let variables =
        variables("AWS_", &format!("{KEYS} ENDPOINT_URL=http://{}", server.local_addr().unwrap()));
    let store = open_with("bucket", &StorageOptions::default(), &variables).unwrap();
    let location = "s3://bucket".to_owned();
    (server, Storage { store, location, directory: None, created: false, keys: Default::default() })
}

fn error_document(code: &str) -> String {
    format!("<Error><Code>{code}</Code><Message>in this region</Message><Token>secret</Token></Error>")
}

#[tokio::test]
async fn a_status_without_a_body_has_its_remedy() {
    let (server, storage) = bucket().await;
    for (status, remedy) in [
        ("301 Moved Permanently", "set AWS_REGION"),
        ("301 Moved Permanently\r\nlocation: /elsewhere", "check the endpoint"),
        ("403 Forbidden", "allow these credentials"),
        ("407 Proxy Authentication Required", "check the proxy"),
    ] {
        let (deleted, _) = tokio::join!(storage.delete("x"), answer(&server, status));
        let text = deleted.unwrap_err().to_string();
        assert!(text.contains(remedy), "{status}: {text}");
    }
}

#[tokio::test]
async fn the_remedy_follows_from_the_status_and_code_and_not_from_the_message() {
    let (server, storage) = bucket().await;
    for (status, code, remedy) in [
        ("400 Bad Request", "AuthorizationHeaderMalformed", "set AWS_REGION"),
        ("400 Bad Request", "ExpiredToken", "check AWS_ACCESS_KEY_ID"),
        ("400 Bad Request", "InvalidArgument", "the server refused"),
        ("400 Bad Request", "InvalidRequest", "AWS_CHECKSUM_ALGORITHM"),
        ("400 Bad Request", "MissingContentMD5", "AWS_CHECKSUM_ALGORITHM"),
        ("403 Forbidden", "AccessDenied", "allow these credentials"),
        ("403 Forbidden", "InvalidObjectState", "is archived"),
        ("403 Forbidden", "QuotaExceeded", "raise the quota"),
        ("507 Insufficient Storage", "XMinioStorageFull", "raise the quota"),
        ("404 Not Found", "NoSuchBucket", "create the bucket"),
    ] {
        let body = error_document(code);
        let (read, _) = tokio::join!(storage.read("x"), answer_with(&server, status, &body));
        let (listed, _) = tokio::join!(storage.top_level(), answer_with(&server, status, &body));
        for text in [read.unwrap_err().to_string(), listed.unwrap_err().to_string()] {
            assert!(text.contains(code) && text.contains(remedy) && !text.contains("secret"), "{text}");
        }
    }
    let (head, ()) = http::Response::builder().status(507).body(()).unwrap().into_parts();
    assert!(Refused::new(&head, b"").remedy().unwrap().contains("raise the quota"));
}

#[tokio::test]
async fn a_busy_server_is_asked_again_and_a_missing_file_is_told_from_a_failure() {
    let (server, storage) = bucket().await;
    let answers = async {
        answer(&server, "503 Service Unavailable").await;
        answer(&server, "429 Too Many Requests").await;
        answer_with(&server, "404 Not Found", &error_document("NoSuchKey")).await
    };
    let (read, _) = tokio::join!(storage.read("x"), answers);
    assert!(read.unwrap_err().is::<crate::format::Damage>());
    let body = error_document("NoSuchBucket");
    let (deleted, _) = tokio::join!(storage.delete("x"), answer_with(&server, "404 Not Found", &body));
    deleted.unwrap();
}

/// Moves the clock forward. It runs otherwise, because a paused clock would skip ahead while a socket is busy.
async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[tokio::test]
async fn a_request_that_stalls_before_or_in_its_response_is_repeated() {
    let (server, storage) = bucket().await;
    for sent in ["", "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\na"] {
        let answers = async {
            let (mut stalled, _) = accept(&server).await;
            stalled.write_all(sent.as_bytes()).await.unwrap();
            // The client hangs up, once it has read that much and the silence has lasted.
            while timeout(Duration::from_millis(100), stalled.read_u8()).await.is_err() {
                skip(SILENCE_MAX / 4).await;
            }
            answer(&server, "204 No Content").await
        };
        let both = async { tokio::join!(storage.delete("x"), answers) };
        timeout(REQUEST_TIMEOUT, Box::pin(both)).await.unwrap().0.unwrap();
    }
}

#[tokio::test]
async fn a_slow_upload_is_not_taken_for_a_stall() {
    let (server, storage) = bucket().await;
    let mut file = vec![0; 2 << 20];
    let written = storage.write("x", file.clone());
    let answers = async {
        let (mut stream, _) = accept(&server).await;
        stream.read_exact(&mut file).await.unwrap();
        skip(SILENCE_MAX * 5).await;
        assert!(timeout(Duration::from_millis(100), stream.read_u8()).await.is_err(), "the client hung up");
        stream.write_all(b"HTTP/1.1 200 OK\r\netag: \"1\"\r\ncontent-length: 0\r\n\r\n").await.unwrap();
    };
    tokio::join!(written, answers).0.unwrap();
}
