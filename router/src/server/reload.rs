//! Reloads certificates, JWT keys and the settings `[auth]`, `[cors]` and `[rate-limit]` while the router runs.

use std::sync::Arc;

use borough_net::reload::Reloads;
use futures::future::{OptionFuture, join4};
use tokio_util::sync::CancellationToken;

use crate::app::App;
use crate::app::rate::ClientLimit;
use crate::auth::Auth;
use crate::config::Config;

/// Returns the current, validated settings. It may block.
pub type SettingsSource = Arc<dyn Fn() -> Result<Config, String> + Send + Sync>;

/// Runs until `stop`.
pub async fn run(app: Arc<App>, source: Option<SettingsSource>, stop: CancellationToken) {
    let _stop_on_panic = stop.clone().drop_guard();
    let certificates = [&app.security.rest_tls, &app.security.cluster_tls];
    let [rest, cluster] = certificates.map(|tls| OptionFuture::from(tls.clone().map(|tls| tls.watch())));
    let settings = OptionFuture::from(source.map(|source| settings(&app, source)));
    stop.run_until_cancelled(join4(rest, cluster, keys(&app), settings)).await;
}

async fn keys(app: &App) {
    let mut reloads = Reloads::of("JWT keys");
    loop {
        reloads.due().await;
        reloads.report(app.security.auth.load_full().issuers.refresh().await);
    }
}

async fn settings(app: &Arc<App>, source: SettingsSource) {
    let mut reloads = Reloads::of("settings");
    loop {
        // Operators may edit the file long before it should take effect.
        reloads.requested().await;
        let (app, source) = (Arc::clone(app), Arc::clone(&source));
        let result = tokio::task::spawn_blocking(move || apply(&app, source()?)).await;
        reloads.report(result.unwrap_or_else(|error| Err(error.to_string())));
    }
}

/// Applies all of the changes or none. Returns whether there were any.
fn apply(app: &App, config: Config) -> Result<bool, String> {
    let auth = app.security.auth.load_full();
    let auth_changed = auth.config != config.auth;
    if auth_changed {
        // An emptied file must not open the cluster.
        if !config.auth.is_on() && !app.forwarder.watch().map().security().tokens_required {
            return Err("auth: the change would turn authentication off, which needs a restart".to_owned());
        }
        app.security.auth.store(Arc::new(Auth::new(&config.auth, Some(&auth))?));
    }
    let limit = ClientLimit::new(&config.rate_limit);
    let limit_changed =
        limit.as_ref().map(|new| &new.config) != app.limit.load().as_ref().map(|old| &old.config);
    if limit_changed {
        app.limit.store(limit.map(Arc::new));
    }
    let cors_changed = *app.security.cors.swap(Arc::new(config.cors.clone())) != config.cors;
    Ok(auth_changed || limit_changed || cors_changed)
}
