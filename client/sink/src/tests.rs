//! Reading the sinks file.

use super::*;

const WEBHOOK: &str =
    "[[webhook]]\nsubscription = 'a'\nurl = 'https://localhost/MARKER'\nsecret-file = 'secret'\n";
const KAFKA: &str = "[[kafka]]\nsubscription = 'a'\nbrokers = ['localhost:9092']\ntopic = 'events'\n";

fn load(text: &str) -> Result<Sinks> {
    let dir = tempfile::tempdir()?;
    let secrets = format!("\u{feff}whsec_{0}\r\n\r\n{0}\r\n", "A".repeat(32));
    for (name, text) in [("sinks.toml", text), ("secret", &secrets), ("short", "MARKERAA")] {
        std::fs::write(dir.path().join(name), text)?;
    }
    Sinks::new(&Config::load(&dir.path().join("sinks.toml"))?)
}

fn fails(text: &str, expected: &str) {
    let error = format!("{:#}", load(text).err().expect(text));
    assert!(error.contains(expected) && !error.contains("MARKER"), "{text}: {error}");
}

#[test]
fn files_from_windows_are_read() {
    assert_eq!(load(&format!("\u{feff}{}", WEBHOOK.replace('\n', "\r\n"))).unwrap().sinks.len(), 1);
}

#[test]
fn errors_name_the_line_and_the_cause_but_no_secret() {
    for (from, to, expected) in [
        ("[[webhook]]", "[webhook]", "with two brackets"),
        ("subscription = 'a'", "", "line 1: missing field `subscription`"),
        ("https", "ftp", "line 3: url must start with http"),
        ("localhost", "me:MARKER@localhost", "line 3: url must not contain a user"),
        ("localhost", "localhost:99999", "line 3: url has an invalid port"),
        ("MARKER'", "MARKER", "line 3: "),
        ("secret-file = 'secret'", "secret = 'MARKER'", "line 4: unknown field `secret`"),
        ("'secret'", "'whsec_MARKER'", "line 4: secret-file must be the path"),
        ("'secret'", "'absent'", "line 4: cannot read"),
        ("'secret'", "'short'", "line 4: a secret must be at least 24 bytes"),
        ("'secret'", "'secret'\nconcurrency = 0", "line 5: concurrency must be"),
        ("'secret'", "'secret'\ntimeout = '5'", "line 5: expected a duration"),
        ("'secret'", "'secret'\nca = 'short'", "line 5: CA file"),
    ] {
        fails(&WEBHOOK.replace(from, to), expected);
    }
    fails(&[WEBHOOK, KAFKA].concat(), "line 6: two sinks use this subscription");
    fails("", "no sinks");
}

#[test]
fn kafka_settings_are_checked() {
    if !cfg!(feature = "kafka") {
        return fails(KAFKA, "--features kafka");
    }
    let sasl = format!("{KAFKA}sasl = {{ mechanism = 'plain', username = 'a', password-file = 'short' }}");
    load(&sasl).unwrap();
    fails(&sasl.replace("plain", "gssapi"), "line 5: mechanism must be");
    fails(&KAFKA.replace("localhost", "a:9092,b"), "line 3: brokers must look like");
    fails(&KAFKA.replace("events", "user events"), "line 4: topic must be");
    fails(&format!("{KAFKA}ca = 'short'"), "line 5: ca needs");
}

#[test]
fn postgres_settings_are_checked() {
    let sink = "[[postgres]]\nsubscription = 'a'\nurl = 'postgres://me:MARKER@localhost/shop'\n\
                table = 'orders'\nmode = 'documents'\n";
    if !cfg!(feature = "postgres") {
        return fails(sink, "--features postgres");
    }
    load(sink).unwrap();
    fails(&sink.replace("shop", "shop?sslmode=on"), "line 3: sslmode must be");
    fails(&sink.replace("orders", "order lines"), "line 4: a table's name must");
    fails(&sink.replace("documents", "rows"), "line 5: unknown variant");
    fails(&format!("{sink}key = ['id']"), "line 5: key and rename need");
    fails(&format!("{sink}password-file = 'absent'"), "line 6: cannot read");
    fails(&[sink, WEBHOOK].concat(), "two sinks use this subscription");
    fails(&[sink, &sink.replace("'a'", "'b'")].concat(), "line 9: two sinks write this table");
}
