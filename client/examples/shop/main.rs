//! A small shop: unique emails, an atomic checkout, queries and counts.
//!
//! `cargo run -p borough-client --example shop`, with a router at `BOROUGH_ROUTER` or on port 8080. With
//! `--features direct` and `BOROUGH_NODES` (`host:port`, separated by commas), data bypasses the router.

mod shop;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let router = std::env::var("BOROUGH_ROUTER").unwrap_or_else(|_| "http://127.0.0.1:8080".to_owned());
    let builder = borough_client::Client::builder().router(router);
    #[cfg(feature = "direct")]
    let builder = match std::env::var("BOROUGH_NODES") {
        Ok(nodes) => builder.direct(nodes.split(',')),
        Err(_) => builder,
    };
    shop::run(&builder.build()?).await
}
