//! `borough token`, `borough auth` and `borough cluster secure`.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use borough_proto::cluster::token;
use borough_proto::rest::http_api::{TokenRequest, Whoami};
use borough_proto::text::secret::Secret;
use borough_proto::wire;
use borough_proto::wire::access_client::AccessClient;
use borough_proto::wire::security_change::Action;
use tonic::transport::Channel;

use crate::cli::{AuthCommand, CreateTokenArgs, Target, TokenCommand};
use crate::commands::{client, cluster};
use crate::exit::{print, print_data, say};

const NODE_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn token(command: TokenCommand) -> Result<()> {
    match command {
        TokenCommand::Create(args) => create(args).await,
        TokenCommand::List(target) => {
            let tokens = client(&target)?.admin().tokens().await?;
            tokens.iter().try_for_each(|token| print_data(&format!("{}\n", serde_json::to_string(token)?)))
        }
        TokenCommand::Revoke { name, target } => {
            ensure!(
                client(&target)?.admin().revoke_token(&name).await?,
                "no such token; `borough token list` shows their names"
            );
            Ok(())
        }
    }
}

async fn create(args: CreateTokenArgs) -> Result<()> {
    let mut request = TokenRequest::new(args.name, args.right);
    (request.collections, request.partition, request.ttl) = (args.collection, args.partition, args.ttl);
    if let Some(node) = &args.node {
        crate::renewal::take(args.certs.path(), std::slice::from_ref(node)).await;
        let secret = create_on_node(cluster::channel(node, args.certs.path())?, request).await;
        return print(&format!("{}\n", secret.with_context(|| format!("create token on {node}"))?.reveal()));
    }
    let admin = client(&args.target)?.admin();
    print(&format!("{}\n", admin.create_token(&request).await?.token.reveal()))?;
    if admin.whoami().await.is_ok_and(|caller| !caller.tokens_required) {
        say("note: tokens are not required yet; run `borough auth require` with an admin token");
    }
    Ok(())
}

async fn create_on_node(channel: Channel, request: TokenRequest) -> Result<Secret> {
    let secret = token::generate();
    let change = wire::SecurityChange {
        action: Some(Action::CreateToken(token::record(request, &secret, token::now_ms())?)),
    };
    let reply = tokio::time::timeout(NODE_TIMEOUT, AccessClient::new(channel).change(change)).await;
    reply.context("no response")?.map_err(|status| anyhow!(cluster::cause(&status)))?;
    Ok(secret)
}

pub async fn auth(command: AuthCommand) -> Result<()> {
    match command {
        AuthCommand::Require(target) => {
            client(&target)?.admin().require_tokens().await?;
            print("tokens are required\n")
        }
        AuthCommand::Status(target) => print(&describe(&client(&target)?.admin().whoami().await?)),
    }
}

fn describe(caller: &Whoami) -> String {
    let cluster = if caller.guarded { "guarded" } else { "open" };
    let tokens =
        if caller.tokens_required { "required" } else { "not required; every caller has all rights" };
    let mut text = format!(
        "cluster: {cluster}\ntokens:  {tokens}\ncaller:  {} ({})\n",
        caller.name.escape_debug(),
        caller.source
    );
    for grant in &caller.grants {
        let collections = grant.collections.as_ref().map(|names| format!(" on {}", names.join(", ")));
        let partition = grant.partition.as_ref().map(|id| format!(" for id {id:?}"));
        text += &format!(
            "grant:   {}{}{}\n",
            grant.rights.join(", "),
            collections.unwrap_or_default(),
            partition.unwrap_or_default()
        );
    }
    text
}

pub async fn secure(target: Target) -> Result<()> {
    client(&target)?.admin().secure_cluster().await?;
    print("the cluster is guarded: it requires tokens and TLS\n")
}
