//! The connections that the sinks of one database share, because a file can have more sinks than a server has connections.
//!
//! They may go through a pooler, so every statement must be in a transaction.

use anyhow::Result;
use borough_postgres::connection::Database;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_postgres::Client;

const CONNECTIONS_MAX: usize = 8;

pub struct Pool {
    pub database: Database,
    slots: Semaphore,
    idle: Mutex<Vec<Client>>,
}

impl Pool {
    pub fn new(database: Database) -> Self {
        Self { database, slots: Semaphore::new(CONNECTIONS_MAX), idle: Mutex::default() }
    }

    /// A session that is dropped instead of put back ends, which rolls its transaction back.
    pub async fn take(&self) -> Result<(Client, SemaphorePermit<'_>)> {
        let slot = self.slots.acquire().await?;
        let idle = self.idle.lock().pop().filter(|session| !session.is_closed());
        match idle {
            Some(session) => Ok((session, slot)),
            None => Ok((self.database.log_in().await?, slot)),
        }
    }

    pub fn put_back(&self, session: Client) {
        self.idle.lock().push(session);
    }
}
