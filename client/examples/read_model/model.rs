//! The number of users in each city, kept up to date from the change feed.

use std::collections::BTreeMap;

use borough_client::{Change, ChangeKind, Collection, Error, Watch};
use serde::{Deserialize, Serialize};

#[derive(Deserialize)]
pub struct User {
    city: Option<String>,
}

/// Saved as a whole, so the token always matches the data.
#[derive(Default, Serialize, Deserialize)]
pub struct Model {
    token: Option<String>,
    /// Each user's city, and the sequence of the event that set it.
    users: BTreeMap<String, (u64, Option<String>)>,
    /// Whether the initial snapshot has been read.
    pub ready: bool,
}

impl Model {
    pub fn watch(&self, users: &Collection<User>) -> Watch<User> {
        match &self.token {
            Some(token) => users.watch().resume(token),
            None => users.watch().from_documents(),
        }
    }

    /// Applies the next batch. Starts over if the changes after the token are gone.
    pub async fn advance(&mut self, users: &Collection<User>, watch: &mut Watch<User>) -> Result<(), Error> {
        match watch.batch().await {
            Ok(changes) => {
                changes.into_iter().for_each(|change| self.apply(change));
                self.token = watch.token().map(str::to_owned);
            }
            Err(Error::PositionExpired(_)) => {
                // A model that kept its users would have to remove the unlisted ones at `Complete`,
                // and count a `Current` event as listed even if it is not newer.
                *self = Self::default();
                *watch = self.watch(users);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn apply(&mut self, change: Change<User>) {
        // The snapshot can be newer than the first changes that follow it.
        if self.users.get(&change.id).is_some_and(|(sequence, _)| *sequence >= change.sequence) {
            return;
        }
        if change.kind == ChangeKind::Complete {
            self.ready = true;
        } else if change.kind.is_removal() {
            self.users.remove(&change.id);
        } else if let Some(user) = change.document {
            self.users.insert(change.id, (change.sequence, user.city));
        }
    }

    pub fn users_by_city(&self) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        for city in self.users.values().filter_map(|(_, city)| city.as_deref()) {
            *counts.entry(city).or_default() += 1;
        }
        counts
    }
}
