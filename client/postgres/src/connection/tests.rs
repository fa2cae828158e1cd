//! Connection strings and password files. `jepsen-tests/postgres/test_connection.py` logs in to a server.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

fn url(text: &str) -> Result<String> {
    let settings = Settings::parse(text, |variable| (variable == "PGUSER").then(|| "env".to_owned()))?;
    Ok(Database { mode: tls::Mode::of(&settings)?, servers: servers(&settings)?, settings }.to_string())
}

#[test]
fn the_printed_url_keeps_everything_but_the_password() {
    for (text, expected) in [
        ("postgresql://a:MARKER@MARKER@db/shop", "postgres://a@db:5432/shop"),
        ("postgres://[::1],b:7?password=MARKER", "postgres://env@[::1]:5432,b:7/"),
        ("postgres:///a%20b?host=/run&sslmode=allow", "postgres://env@%2Frun:5432/a%20b?sslmode=allow"),
        (r"user = a@b password='MARKER \' MARKER' port=7", "postgres://a%40b@localhost:7/"),
    ] {
        assert_eq!(url(text).unwrap(), expected);
        assert_eq!(url(expected).unwrap(), expected);
    }
}

#[test]
fn errors_quote_nothing() {
    for text in [
        "",
        "mysql://a:MARKER@db",
        "postgres://a:MARKER",
        "postgres://a:1/MARKER@db",
        "postgres://a:1?MARKER=@db",
        "password=a MARKER=b",
        "password='MARKER",
        "user= password=MARKER",
        "sslmode=MARKER",
        "connect_timeout=MARKER",
    ] {
        assert!(!format!("{:#}", url(text).unwrap_err()).contains("MARKER"), "{text}");
    }
}

#[test]
fn the_first_matching_line_gives_the_password() {
    let text = "#db:*:*:*:no\n\\*:*:*:*:no\ndb:1:*:a:b\\:\\\\\r\n*:*:shop:*:any\n";
    assert_eq!(password::find(text, ["db", "1", "shop", "a"]).unwrap(), "b:\\");
    assert_eq!(password::find(text, ["db", "2", "shop", "a"]).unwrap(), "any");
    assert_eq!(password::find(text, ["db", "2", "other", "a"]), None);
}

#[tokio::test]
async fn a_password_is_suggested_only_if_the_server_may_want_one() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = server.local_addr().unwrap().port();
    let text = format!("host=127.0.0.1 port={port} user=a sslmode=disable passfile=/nonexistent");
    let settings = Settings::parse(&text, |_| None).unwrap();
    let database = Database { mode: tls::Mode::Disable, servers: servers(&settings).unwrap(), settings };
    // A request for a password, an error, and a closed connection.
    let replies: [(&[u8], bool); 3] =
        [(b"R\0\0\0\x08\0\0\0\x03", true), (b"E\0\0\0\x17SFATAL\0C28000\0Mno\0\0", false), (b"", false)];
    for (reply, expected) in replies {
        let answer = async {
            let (mut stream, _) = server.accept().await.unwrap();
            let mut startup = vec![0; stream.read_u32().await.unwrap() as usize - 4];
            stream.read_exact(&mut startup).await.unwrap();
            stream.write_all(reply).await.unwrap();
        };
        let (connected, ()) = tokio::join!(database.connect(), answer);
        let error = connected.unwrap_err().to_string();
        assert_eq!(error.contains("set PGPASSWORD"), expected, "{error}");
    }
}
