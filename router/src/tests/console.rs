//! What the router serves for the web console. The page itself is tested in `router/console/tests`.

use super::World;
use crate::config::Config;

#[tokio::test]
async fn every_file_is_served_and_together_they_stay_under_60_kb() {
    let world = World::new().await;
    let mut bytes = 0;
    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/console/src")).unwrap() {
        let entry = entry.unwrap();
        let path = match entry.file_name().to_str().unwrap() {
            "types.d.ts" => continue,
            "index.html" => "/console".to_owned(),
            name => format!("/console/{name}"),
        };
        let reply = world.get(&path).await;
        let served = if path == "/console" {
            String::from_utf8(reply.body.to_vec()).unwrap()
        } else {
            assert_eq!(reply.header("content-encoding"), "gzip", "{path}");
            std::io::read_to_string(flate2::read::GzDecoder::new(&reply.body[..])).unwrap()
        };
        assert_eq!(served, std::fs::read_to_string(entry.path()).unwrap(), "{path}");
        assert!(reply.header("content-security-policy").starts_with("default-src 'none'"), "{path}");
        bytes += reply.body.len();
    }
    assert!((1..60_000).contains(&bytes), "{bytes} bytes");
    assert_eq!(world.get("/console/../Cargo.toml").await.status, 404);
    assert_eq!(world.put("/console", "{}").await.status, 405);
}

#[tokio::test]
async fn only_browsers_are_redirected_and_only_while_the_console_is_on() {
    for (console, page, root) in [(true, 200, 303), (false, 404, 404)] {
        let world = World::with(Config { console, ..Config::default() }).await;
        assert_eq!(world.get("/console").await.status, page);
        assert_eq!(world.send("GET", "/", &[("accept", "text/html,*/*")], "").await.status, root);
        assert_eq!(world.send("GET", "/", &[("accept", "*/*")], "").await.status, 404);
    }
}

#[tokio::test]
async fn an_idle_router_connects_before_it_reports_its_own_view() {
    let world = World::new().await;
    let view = world.get("/admin/v1/cluster?source=router").await.json();
    assert_eq!(view["nodes"][0]["state"], "up", "{view}");
    assert_eq!(view["shards"][0]["state"], "healthy", "{view}");
    assert_eq!(world.get("/admin/v1/cluster?source=node").await.json()["field"], "source");
}
