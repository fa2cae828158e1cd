//! A first write in Rust, which `installed.py` runs.

use borough_client::Client;
use serde_json::{Value, json};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::var("BOROUGH_ROUTER").unwrap_or("http://127.0.0.1:8080".into());
    let users = Client::builder().router(url).build()?.collection::<Value>("users");
    users.put("42", &json!({"name": "Ada"})).await?;
    let ada = users.get("42").await?.ok_or("no such user")?;
    println!("{}", ada.get("name").and_then(Value::as_str).unwrap_or_default());
    Ok(())
}
