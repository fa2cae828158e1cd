//! A job queue with retries and dead letters.
//!
//! `cargo run -p borough-client --example job_queue`, with a router at `BOROUGH_ROUTER` or on port 8080.

mod job_queue;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let router = std::env::var("BOROUGH_ROUTER").unwrap_or_else(|_| "http://127.0.0.1:8080".to_owned());
    job_queue::run(&borough_client::Client::builder().router(router).build()?).await
}
