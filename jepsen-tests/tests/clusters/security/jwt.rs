//! JWT validation, key rotation, and reloading the router's settings.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result};
use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use borough_proto::cluster::token::now_ms;
use jepsen_tests::http::Method;
use nix::sys::signal::Signal;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use serde_json::{Value, json};
use tokio_util::task::TaskTracker;

use super::{Shell, bearer, becomes, logged, metric, one_node, process, router_with};

pub const SECRET: &str = "MARKER-shared-secret-of-32-bytes-or-more";
const ISSUER: &str = "[[auth.jwt]]\nissuer = 'issuer'\naudience = 'shop'\n";
pub const READ: &str = "[[auth.jwt.grants]]\nrights = ['read']\ncollections = ['*']\n";
pub const READ_OWN: &str = "[[auth.jwt.grants]]\nrights = ['read']\ncollections = ['users']\nown = true\n";
/// A key and a token signed with OpenSSL. ring cannot generate RSA keys.
const RS256: &str = include_str!("rs256.json");
/// A key set, and tokens that PyJWT signed with its keys.
const ALGORITHMS: &str = include_str!("algorithms.json");

/// Settings for the tokens of [`hs256`].
pub fn shared_secret_issuer(dir: &Path) -> Result<String> {
    std::fs::write(dir.join("secret"), format!("{SECRET}\n"))?;
    Ok(format!("{ISSUER}secret-file = '{}/secret'\n", dir.display()))
}

/// The header and valid claims of user 42, with `changes`. Null removes a claim.
fn unsigned(header: &Value, changes: &Value) -> String {
    let valid = json!({"iss": "issuer", "aud": "shop", "sub": "42", "exp": now_ms() / 1000 + 3600});
    let mut claims: serde_json::Map<_, _> =
        [&valid, changes].into_iter().filter_map(Value::as_object).flat_map(Clone::clone).collect();
    claims.retain(|_, value| !value.is_null());
    format!("{}.{}", BASE64.encode(header.to_string()), BASE64.encode(Value::from(claims).to_string()))
}

fn with_hmac(message: &str, secret: &str) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), message.as_bytes());
    format!("{message}.{}", BASE64.encode(tag))
}

pub fn hs256(changes: &Value) -> String {
    with_hmac(&unsigned(&json!({"alg": "HS256"}), changes), SECRET)
}

/// A new public key, and a token signed with its private key.
fn es256(kid: &str) -> Result<(Value, String)> {
    let (generated, random) =
        (rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?, SystemRandom::new());
    let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &generated.serialize_der(), &random);
    let message = unsigned(&json!({"alg": "ES256", "kid": kid}), &json!({}));
    let signature = key.ok().and_then(|key| key.sign(&random, message.as_bytes()).ok()).context("sign")?;
    let (x, y) = generated.public_key_raw().split_at(1).1.split_at(32);
    let jwk = json!({"kty": "EC", "crv": "P-256", "kid": kid, "x": BASE64.encode(x), "y": BASE64.encode(y)});
    Ok((jwk, format!("{message}.{}", BASE64.encode(signature))))
}

/// A token, the status that it gets, and part of the response.
type Case = (String, u16, &'static str);

/// Settings for the keys in [`ALGORITHMS`], and cases for their tokens.
fn public_key_issuer(dir: &Path) -> Result<(String, Vec<Case>)> {
    let file = dir.join("keys.json");
    std::fs::write(&file, ALGORITHMS)?;
    let set: Value = serde_json::from_str(ALGORITHMS)?;
    let mut cases = Vec::new();
    for (name, status, detail) in [
        ("EdDSA", 200, ""),
        ("Ed25519", 200, ""),
        ("ES384", 200, ""),
        ("PS256", 200, ""),
        ("PS256 with a key for RS256", 401, "is not that of its issuer's key"),
        ("RS256 with 1024 bits", 401, "2,048 to 8,192 bits"),
        ("RS512", 401, "(alg) must be"),
    ] {
        let token = set.pointer(&format!("/tokens/{name}")).and_then(Value::as_str).context(name)?;
        cases.push((token.to_owned(), status, detail));
        if status == 200 {
            let (signed, signature) = token.rsplit_once('.').context(name)?;
            let forged: Vec<_> = BASE64.decode(signature)?.into_iter().rev().collect();
            cases.push((format!("{signed}.{}", BASE64.encode(forged)), 401, "signature is invalid"));
        }
    }
    Ok((format!("[[auth.jwt]]\nissuer = 'public'\naudience = 'shop'\njwks = '{}'\n", file.display()), cases))
}

#[tokio::test]
async fn only_valid_tokens_get_the_grants_of_their_claims() -> Result<()> {
    let cluster = one_node().await?;
    let tenants = "[[auth.jwt.grants]]\nwhen = { 'realm.roles' = 'staff', verified = true, scope = 'edit' }\n\
                   rights = ['write']\ncollections = ['users']\nown = true\nown-claim = 'org'\n";
    let shared = shared_secret_issuer(cluster.dir())?;
    let by_client = shared.replace("'issuer'", "'pool'") + "audience-claim = 'client_id'\n";
    let (public, signed) = public_key_issuer(cluster.dir())?;
    let router =
        router_with(&cluster, &[shared.as_str(), READ, tenants, &by_client, READ, &public, READ].concat())
            .await?;
    let groups = |count| hs256(&json!({"groups": vec!["0198c0de-7a11-7000-8000-0123456789ab"; count]}));
    let now = now_ms() / 1000;
    let headed = |header: Value| unsigned(&header, &json!({}));
    for (token, status, detail) in [
        (hs256(&json!({"exp": now - 1, "nbf": now + 50, "aud": ["other", "shop"]})), 200, ""),
        (hs256(&json!({"exp": now - 61})), 401, "expired"),
        (hs256(&json!({"exp": null})), 401, "exp claim"),
        (hs256(&json!({"exp": "never"})), 401, "exp claim"),
        (hs256(&json!({"nbf": now + 3600})), 401, "not valid yet"),
        (hs256(&json!({"iss": "issuer/"})), 401, "(iss)"),
        (hs256(&json!({"aud": "shop other"})), 401, "(aud)"),
        (hs256(&json!({"aud": null})), 401, "(aud)"),
        (hs256(&json!({"sub": null})), 403, "sub claim"),
        (hs256(&json!({"sub": ""})), 403, "sub claim"),
        (hs256(&json!({"sub": 42})), 403, "sub claim"),
        (headed(json!({"alg": "none"})) + ".", 401, "(alg)"),
        (headed(json!({"alg": "HS256"})) + ".", 401, "signature"),
        (with_hmac(&headed(json!({"alg": "HS256"})), "another"), 401, "signature"),
        (with_hmac(&headed(json!({"alg": "HS256", "crit": ["x"]})), SECRET), 401, "(crit)"),
        ("a.b.c".to_owned(), 401, "unknown"),
        (groups(200), 200, ""),
        (groups(400), 401, "longer than 16384 bytes"),
        (hs256(&json!({"iss": "pool", "aud": null, "client_id": "shop"})), 200, ""),
        (hs256(&json!({"iss": "pool", "client_id": "other"})), 401, "audience (client_id) is not"),
        (hs256(&json!({"iss": "pool"})), 401, "no audience (client_id)"),
    ]
    .into_iter()
    .chain(signed)
    {
        // The second request may be answered from the cache.
        for _ in 0..2 {
            let answer =
                router.http.get("/v1/users").header("authorization", &bearer(&token)).expect(status).await?;
            assert!(answer.to_string().contains(detail), "{detail}: {answer}");
        }
    }
    assert_eq!(metric(&router.addr, r#"borough_router_auth_refusals_total{reason="audience"}"#).await?, 8.0);
    for (claim, value, status) in [
        ("org", json!("7"), 201),
        ("org", json!("8"), 403),
        ("org", json!(7), 200),
        ("org", json!(8), 403),
        ("org", json!(7.0), 403),
        ("org", json!(null), 403),
        ("realm", json!(null), 403),
        ("verified", json!("true"), 403),
        ("scope", json!("editor"), 403),
    ] {
        let mut claims =
            json!({"org": "7", "realm": {"roles": ["staff"]}, "verified": true, "scope": "view edit"});
        claims[claim] = value;
        router
            .http
            .put("/v1/users/7", &json!({}))
            .header("authorization", &bearer(&hs256(&claims)))
            .expect(status)
            .await?;
    }
    Ok(())
}

#[tokio::test]
async fn keys_are_rotated_while_the_key_server_is_down() -> Result<()> {
    let rsa: Value = serde_json::from_str(RS256)?;
    let (old, (new_key, new)) = (rsa["token"].as_str().context("token")?, es256("new")?);
    let (keys, served) = tokio::sync::watch::channel(Some(rsa["jwk"].clone()));
    let fetches = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&fetches);
    let serve = axum::Router::new().fallback(move || {
        counted.fetch_add(1, Ordering::Relaxed);
        let set = served
            .borrow()
            .as_ref()
            .map(|key| json!({"keys": [key, {"kty": "oct", "k": BASE64.encode(SECRET)}]}).to_string());
        std::future::ready(set.ok_or(StatusCode::BAD_GATEWAY))
    });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let settings = format!("{ISSUER}jwks = 'http://{}/keys'\n{READ}", listener.local_addr()?);
    TaskTracker::new().spawn(axum::serve(listener, serve).into_future());
    let cluster = one_node().await?;
    let mut router = router_with(&cluster, &settings).await?;
    let http = router.http.clone();
    let list = |token: &str| http.get("/v1/users").header("authorization", &bearer(token));
    // A reload of the settings in the same round would have finished by now.
    tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    list(old).expect(200).await?;
    list(&hs256(&json!({}))).expect(401).await?;

    keys.send_replace(None);
    list(&new).expect(503).await?;
    list(old).expect(200).await?;
    keys.send_replace(Some(new_key));
    router.signal(Signal::SIGHUP)?;
    becomes(&http, &new, 200).await?;
    list(old).expect(401).await?;
    list(&es256("new")?.1).expect(401).await?;
    let before = fetches.load(Ordering::Relaxed);
    for kid in 0..20 {
        list(&es256(&kid.to_string())?.1).expect(401).await?;
    }
    assert!(fetches.load(Ordering::Relaxed) <= before + 1);
    metric(&router.addr, r#"borough_router_jwks_age_seconds{issuer="issuer"}"#).await?;

    keys.send_replace(None);
    router.kill()?;
    router.launch().await?;
    list(&new).expect(503).await?;
    logged(process(&router)?, "the key server responded with 502", 1).await
}

#[tokio::test]
async fn a_reload_changes_grants_origins_and_limits_but_never_opens_the_router() -> Result<()> {
    let cluster = one_node().await?;
    let issuer = shared_secret_issuer(cluster.dir())?;
    let router = router_with(&cluster, &issuer).await?;
    let (http, token) = (&router.http, hs256(&json!({})));
    let reload = async |settings: &str, expected: &str| {
        std::fs::write(cluster.dir().join("router.toml"), settings)?;
        router.signal(Signal::SIGHUP)?;
        logged(process(&router)?, expected, 1).await
    };
    let origin = "https://app.example.com";
    let preflight = |origin| {
        http.call(Method::OPTIONS, "/v1/users/1")
            .headers(&[("origin", origin), ("access-control-request-method", "PUT")])
    };
    becomes(http, &token, 403).await?;
    assert_eq!(preflight(origin).send().await?.header("access-control-allow-origin"), None);

    reload(
        &format!("{issuer}{READ}[cors]\norigins = ['{origin}']\n[rate-limit]\nper-second = 999"),
        "reloaded settings",
    )
    .await?;
    reload("[[auth.jwt]]\nissuer = 'issuer'", "auth.jwt[0].audience").await?;
    reload("", "would turn authentication off").await?;
    let listed = http.get("/v1/users").header("authorization", &bearer(&token)).expect(200).await?;
    assert!(listed.need("ratelimit-policy")?.contains("q=999"));
    assert!(
        preflight(origin).expect(204).await?.need("access-control-allow-headers")?.contains("Authorization")
    );
    let foreign = preflight("https://app.example.com.example.org").expect(403).await?;
    assert_eq!(foreign.header("access-control-allow-origin"), None);
    let refused = http.get("/admin/v1/whoami").header("origin", origin).expect(401).await?;
    for (name, value) in
        [("access-control-allow-origin", origin), ("vary", "Origin"), ("x-content-type-options", "nosniff")]
    {
        assert_eq!(refused.need(name)?, value);
    }

    // Without a signal, keys are read again but settings are not.
    std::fs::write(cluster.dir().join("router.toml"), &issuer)?;
    std::fs::write(cluster.dir().join("secret"), SECRET.to_lowercase())?;
    becomes(http, &token, 401).await?;
    logged(process(&router)?, "reloaded JWT keys", 1).await?;
    preflight(origin).expect(204).await.map(drop)
}

#[tokio::test]
async fn unsafe_settings_are_refused_at_startup() -> Result<()> {
    let (dir, unused) = (tempfile::tempdir()?, borough_launch::local_cluster::Port::pick()?);
    let (file, issuer) = (dir.path().join("router.toml"), shared_secret_issuer(dir.path())?);
    std::fs::write(dir.path().join("secret"), "short")?;
    for (settings, message) in [
        (issuer.clone(), "at least 32 bytes"),
        (ISSUER.to_owned(), "exactly one of jwks and secret-file"),
        (format!("{issuer}{READ}own = true"), "collections: must be set"),
        (format!("{issuer}[[auth.jwt.grants]]\nrights = ['read']"), "list the collections"),
        (
            format!("{issuer}[[auth.jwt.grants]]\nrights = ['write']\nwhen = {{ a = 1 }}"),
            "list the collections",
        ),
        (issuer.clone() + &READ.replace("'*'", "'*', 'users'"), "not a valid collection name"),
        (format!("{issuer}{READ_OWN}{}{READ_OWN}", issuer.replace("'issuer'", "'other'")), "the same sub"),
        ("allowed-hosts = ['db.example.com:8080']".to_owned(), "without a scheme, port or wildcard"),
        (format!("{issuer}{READ}own-claim = 'org'"), "needs own = true"),
        (format!("{issuer}[[auth.jwt.grants]]\nrights = ['admin']"), "when: must be set"),
        ("[[auth.anonymous]]".to_owned(), "must not be empty"),
        ("cors.origins = ['https://app.example.com/']".to_owned(), "trailing slash"),
        ("tls.key = 'k'".to_owned(), "tls.cert: must be set"),
        ("cluster-tls.ca = 'c'".to_owned(), "cluster-tls.cert: must be set"),
    ] {
        std::fs::write(&file, settings)?;
        let line =
            format!("router --listen 127.0.0.1:0 --nodes {} --config {}", unused.addr(), file.display());
        Shell::default().exits(&line, 78, message).await?;
    }
    Ok(())
}
