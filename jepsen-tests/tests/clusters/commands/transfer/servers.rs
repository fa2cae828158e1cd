//! The documented migration commands, against PostgreSQL and Redis from Debian's packages.

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use borough_launch::local_cluster::Port;
use jepsen_tests::check_eq;
use jepsen_tests::wait::until;
use serde_json::json;

use super::{LIMIT, borough, expires, single_node};
use crate::external::{Postgres, Server, stdout};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn postgresql() -> Result<()> {
    let postgres = Postgres::start()?;
    let sql = |sql: &str| postgres.sql(sql);
    sql(r#"CREATE TABLE users (id bigint, name text, zip text, tags json, ok boolean, note text);
        INSERT INTO users VALUES (9007199254740993, E'Zoë "Z",\n\\', '007', E'{"a":\n[1]}', true, NULL);
        INSERT INTO users SELECT n, '', '1', '[]', false, 'x' FROM generate_series(1, 1999) n"#)?;

    let cluster = single_node().await?;
    let http = &cluster.http();
    let copy = || sql("COPY (SELECT row_to_json(u) FROM users u) TO STDOUT CSV");
    let snapshot = copy()?;
    borough(http, "import users -", &snapshot, 0).await?.says("2,000 created")?;
    let id = 9_007_199_254_740_993_u64;
    let expected = json!({"id": id, "name": "Zoë \"Z\",\n\\", "zip": "007", "tags": {"a": [1]}, "ok": true, "note": null});
    check_eq!(http.document(&format!("/v1/users/{id}")).await?, Some(expected));
    let table = sql("COPY users TO STDOUT CSV HEADER")?;
    borough(http, "import users - --verify --columns tags:json,ok:boolean --null=", &table, 0).await?;
    let text = sql("COPY users TO STDOUT (HEADER)")?;
    borough(http, "import users - --verify --columns tags:json,ok:boolean --escapes", &text, 0).await?;

    // Dual writes: an update and a delete arrive before the backfill of an older snapshot.
    http.create_collection("dual", &json!({})).await?;
    sql("UPDATE users SET name = 'new' WHERE id = 1; DELETE FROM users WHERE id = 2")?;
    let changed = sql("COPY (SELECT row_to_json(u) FROM users u WHERE id = 1) TO STDOUT CSV")?;
    borough(http, "import dual -", &changed, 0).await?;
    http.put("/v1/dual/2?ttl=604800s", &json!({"deleted": true})).expect(201).await?;
    borough(http, "import dual - --if-absent", &snapshot, 0).await?.says("2 already present")?;
    borough(http, "import dual - --verify", &copy()?, 0).await?.says("1,999 equal")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis"]
async fn redis() -> Result<()> {
    let (dir, reserved) = (tempfile::tempdir()?, Port::pick()?);
    let port = reserved.number().to_string();
    let mut server = Command::new("redis-server");
    server
        .args(["--bind", "127.0.0.1", "--port", &port, "--save", ""])
        .current_dir(&dir)
        .stdout(Stdio::null());
    let _server = Server(server.spawn().context("install the package redis-server")?);
    let call = |line: &str| stdout(Command::new("redis-cli").args(["-e", "-p", &port]).args(line.split(' ')));
    until(LIMIT, "Redis to start", || async { call("PING") }).await?;
    let values = [
        ("SET s:string é\"\n\\ PXAT 4102444800123", "string", json!("é\"\n\\")),
        ("HSET s:hash zip 007", "hash", json!({"zip": "007"})),
        ("RPUSH s:list b a", "list", json!(["b", "a"])),
        ("SADD s:set b a", "set", json!(["a", "b"])),
        ("ZADD s:zset 1.5 a inf b", "zset", json!({"a": 1.5, "b": "inf"})),
    ];
    for (command, ..) in &values {
        call(command)?;
    }
    call("XADD other * a b")?;
    call(&(0..1995).fold("MSET".to_owned(), |line, n| format!("{line} s:{n} v")))?;
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/migrate/redis.sh");
    let dump =
        |pattern: &str| stdout(Command::new(script).args([format!("127.0.0.1:{port}").as_str(), pattern]));

    let cluster = single_node().await?;
    let http = &cluster.http();
    http.create_collection("sessions", &json!({"defaultTtl": "3600s"})).await?;
    borough(http, "import sessions - --expires expires", &dump("s:*")?, 0).await?.says("2,000 created")?;
    borough(http, "import sessions - --expires expires --verify", &dump("s:*")?, 0).await?;
    for (_, kind, value) in values {
        let path = format!("/v1/sessions/s%3A{kind}");
        check_eq!(http.document(&path).await?.context("missing")?.get("value"), Some(&value));
        check_eq!(
            expires(http, &path).await?.as_deref(),
            (kind == "string").then_some("2100-01-01T00:00:00.123Z")
        );
    }
    ensure!(dump("*").is_err_and(|error| error.to_string().contains("stream is not supported")));
    Ok(())
}
