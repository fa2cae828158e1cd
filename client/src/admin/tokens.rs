//! Tokens and the cluster's security state.

use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::{CreatedToken, Token, TokenList, TokenRequest, Whoami, check_token_name};
use http::Method;

use super::Admin;
use crate::error::{Error, Result};
use crate::request::encode;
use crate::transport::rest::Outgoing;

impl Admin {
    /// Creates a token. Its secret is returned only this once; after an unknown outcome, revoke the name and try again.
    ///
    /// # Errors
    /// [`Error::Conflict`] when the name exists.
    pub async fn create_token(&self, request: &TokenRequest) -> Result<CreatedToken> {
        let operation = "create token".to_owned();
        let out =
            Outgoing::write(Method::POST, "/admin/v1/tokens".to_owned()).json(encode(&operation, request)?);
        self.typed(operation, out, Outcome::Applied).await
    }

    /// The tokens of the catalog and of the router's settings.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn tokens(&self) -> Result<Vec<Token>> {
        Ok(self.read::<TokenList>("list tokens", "tokens").await?.items)
    }

    /// Revokes a token. Returns whether it existed.
    ///
    /// # Errors
    /// [`Error::Conflict`] for a token in the router's settings.
    pub async fn revoke_token(&self, name: &str) -> Result<bool> {
        check_token_name(name)
            .map_err(|rule| Error::refused("revoke token", ProblemType::BadId, rule.to_owned()))?;
        let out = Outgoing::write(Method::DELETE, format!("/admin/v1/tokens/{name}")).repeatable();
        // Errors leave the name out, because a secret may have been given in its place.
        match self.send("revoke token".to_owned(), out).await {
            Ok(_) => Ok(true),
            // A 404 without the field is for a wrong path.
            Err(error)
                if error
                    .problem()
                    .is_some_and(|problem| problem.status == 404 && problem.field.is_some()) =>
            {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// This client's name and grants. It needs no particular right.
    ///
    /// # Errors
    /// [`Error::Unauthorized`] without a valid token, if tokens are required.
    pub async fn whoami(&self) -> Result<Whoami> {
        self.read("check the token", "whoami").await
    }

    /// Requires tokens on every router, permanently.
    ///
    /// # Errors
    /// [`Error::Conflict`] unless this client has an admin token from the catalog.
    pub async fn require_tokens(&self) -> Result<()> {
        self.order_or_done("require tokens".to_owned(), "auth:require").await.map(drop)
    }

    /// Makes the cluster guarded, permanently: it requires tokens and TLS.
    ///
    /// # Errors
    /// As [`Self::require_tokens`], and [`Error::Conflict`] while a node does not require TLS.
    pub async fn secure_cluster(&self) -> Result<()> {
        self.order_or_done("secure the cluster".to_owned(), "cluster:secure").await.map(drop)
    }
}
