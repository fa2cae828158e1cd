//! Connection strings and password files. `jepsen-tests/postgres/test_connection.py` logs in to a server.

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
