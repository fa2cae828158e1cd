//! Creating, inspecting, seeking, redriving and deleting subscriptions.

use borough_proto::rest::error::Outcome;
use borough_proto::rest::http_api::{
    RedriveResult, SubscriptionList, SubscriptionOptions, SubscriptionStatus,
};
use http::Method;
use serde_json::json;

use super::Admin;
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::transport::rest::{Outgoing, segment};

impl Admin {
    /// Creates a subscription to the changes from now on, or replaces its options and keeps its backlog.
    /// Turns the collection's change feed on if it is off. `consumers`, `not_before` and `when_idle` stay unless they
    /// are set.
    ///
    /// # Errors
    /// [`Error::Conflict`] when the name belongs to a subscription of another collection.
    pub async fn put_subscription(
        &self,
        name: &str,
        options: &SubscriptionOptions,
    ) -> Result<SubscriptionStatus> {
        let (operation, target) = target("put", name)?;
        self.change(&operation, Method::PUT, target, options).await
    }

    /// A subscription with its backlog.
    ///
    /// # Errors
    /// [`Error::NotFound`], or when the request fails or times out.
    pub async fn subscription(&self, name: &str) -> Result<SubscriptionStatus> {
        let (operation, target) = target("get", name)?;
        self.typed(operation, Outgoing::read(Method::GET, target), Outcome::NotApplied).await
    }

    /// All subscriptions, without their backlogs.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn subscriptions(&self) -> Result<Vec<SubscriptionStatus>> {
        Ok(self.read::<SubscriptionList>("list subscriptions", "subscriptions").await?.items)
    }

    /// Discards the events before `time` (RFC 3339, `oldest` or `now`) and delivers the retained later ones again.
    /// `None` keeps the backlog. Both resume a subscription that has dropped events.
    ///
    /// # Errors
    /// [`Error::NotFound`], or when the request fails or times out.
    pub async fn seek_subscription(&self, name: &str, time: Option<&str>) -> Result<SubscriptionStatus> {
        let (operation, target) = target("seek", name)?;
        self.change(&operation, Method::POST, target + ":seek", &json!({ "time": time })).await
    }

    /// Queues the subscription's dead letters again, and deletes each in the same atomic step. So after an error or a
    /// crash, calling it again neither loses nor doubles an event. The counts leave out steps whose response was lost.
    ///
    /// # Errors
    /// [`Error::NotFound`]; [`Error::Conflict`] without `dead_letters`; or when the backlog is full or a request fails.
    pub async fn redrive_subscription(&self, name: &str) -> Result<RedriveResult> {
        let (operation, target) = target("redrive", name)?;
        let mut total = RedriveResult::default();
        loop {
            let body = json!({ "pageToken": total.next_page_token });
            let step: RedriveResult =
                self.change(&operation, Method::POST, format!("{target}:redrive"), &body).await?;
            total.queued += step.queued;
            total.skipped += step.skipped;
            total.next_page_token = step.next_page_token;
            if total.next_page_token.is_none() {
                return Ok(total);
            }
        }
    }

    /// Deletes a subscription and its backlog. Returns whether it existed.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn delete_subscription(&self, name: &str) -> Result<bool> {
        let (operation, target) = target("delete", name)?;
        self.delete(operation, target).await
    }
}

/// The call's name for errors, and its path.
fn target(verb: &str, name: &str) -> Result<(String, String)> {
    let operation = format!("{verb} subscription {name}");
    let target = format!("/admin/v1/subscriptions/{}", segment(&operation, name)?);
    Ok((operation, target))
}
