//! Maintains a read model of `users` in `read-model.json`, and resumes from that file after a restart.
//!
//! Run `borough collection changes users after`, then `cargo run -p borough-client --example read_model`, with a
//! router at `BOROUGH_ROUTER` or on port 8080.

mod model;

use std::fs;

const FILE: &str = "read-model.json";
const NEW_FILE: &str = "read-model.json.new";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let router = std::env::var("BOROUGH_ROUTER").unwrap_or_else(|_| "http://127.0.0.1:8080".to_owned());
    let users = borough_client::Client::builder().router(router).build()?.collection("users");
    let mut model =
        if fs::exists(FILE)? { serde_json::from_slice(&fs::read(FILE)?)? } else { model::Model::default() };
    let mut watch = model.watch(&users);
    loop {
        model.advance(&users, &mut watch).await?;
        fs::write(NEW_FILE, serde_json::to_vec(&model)?)?;
        fs::rename(NEW_FILE, FILE)?;
        if model.ready {
            println!("{:?}", model.users_by_city());
        }
    }
}
