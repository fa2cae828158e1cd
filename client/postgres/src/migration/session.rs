//! Sends a migration's statements. Each gets a transaction with the settings, so none can reach the application even
//! through a pooler that went unnoticed. The methods are those of [`Client`].

use futures::FutureExt as _;
use futures::future::join3;
use tokio_postgres::types::{BorrowToSql, ToSql};
use tokio_postgres::{Client, Error, Row, RowStream, Statement};

pub struct Session {
    /// Only for statements that need no settings.
    pub bare: Client,
    /// The first statements of each transaction. `None` if the caller keeps a transaction open.
    pub settings: Option<String>,
}

impl Session {
    pub async fn query(&self, query: &str, values: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>, Error> {
        let statement = self.prepare(query).await?;
        self.send(Box::pin(self.bare.query(&statement, values))).await
    }

    pub async fn query_one(&self, query: &str, values: &[&(dyn ToSql + Sync)]) -> Result<Row, Error> {
        let statement = self.prepare(query).await?;
        self.send(Box::pin(self.bare.query_one(&statement, values))).await
    }

    pub async fn query_opt(&self, query: &str, values: &[&(dyn ToSql + Sync)]) -> Result<Option<Row>, Error> {
        let statement = self.prepare(query).await?;
        self.send(Box::pin(self.bare.query_opt(&statement, values))).await
    }

    pub async fn execute(&self, query: &str, values: &[&(dyn ToSql + Sync)]) -> Result<u64, Error> {
        let statement = self.prepare(query).await?;
        self.send(Box::pin(self.bare.execute(&statement, values))).await
    }

    pub async fn execute_raw(&self, query: &str, values: Vec<Vec<String>>) -> Result<u64, Error> {
        let statement = self.prepare(query).await?;
        self.send(Box::pin(self.bare.execute_raw(&statement, values))).await
    }

    /// One message is one transaction, which ends without the client. So a stalled client cannot keep its locks.
    pub async fn batch_execute(&self, statements: &str) -> Result<(), Error> {
        let settings = self.settings.as_deref().unwrap_or_default();
        self.bare.batch_execute(&format!("{settings} {statements}")).await
    }

    /// Only for reads, because it does not wait for the commit. The server answers that after the last row.
    pub async fn query_raw<P, I>(&self, query: &str, values: I) -> Result<RowStream, Error>
    where
        P: BorrowToSql,
        I: IntoIterator<Item = P>,
        I::IntoIter: ExactSizeIterator,
    {
        let statement = self.prepare(query).await?;
        let request = Box::pin(self.bare.query_raw(&statement, values));
        let Some(begin) = self.begin() else { return request.await };
        let commit = async { self.bare.batch_execute("COMMIT").now_or_never() };
        let (begun, rows, _) = join3(self.bare.batch_execute(&begin), request, commit).await;
        begun.and(rows)
    }

    fn begin(&self) -> Option<String> {
        self.settings.as_ref().map(|settings| format!("BEGIN; {settings}"))
    }

    async fn prepare(&self, query: &str) -> Result<Statement, Error> {
        self.send(Box::pin(self.bare.prepare(query))).await
    }

    /// The driver sends a request when it is first polled. So the three leave together: they take one round trip, and
    /// no concurrent statement comes between them. After an error, `COMMIT` rolls back.
    async fn send<T>(&self, request: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let Some(begin) = self.begin() else { return request.await };
        let (begun, result, committed) =
            join3(self.bare.batch_execute(&begin), request, self.bare.batch_execute("COMMIT")).await;
        begun.and(result).and_then(|value| committed.map(|()| value))
    }
}
