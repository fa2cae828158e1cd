//! Opens connections to brokers, with TLS and SASL, and limits the time of each exchange.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use rskafka::client::SaslConfig;
use rskafka::messenger::Messenger;
use tokio::io::BufStream;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

const RESPONSE_BYTES_MAX: usize = 100 << 20;

/// A host and a port.
pub type Address = (String, u16);
pub type Connection = Messenger<BufStream<Either<TcpStream, TlsStream<TcpStream>>>>;

pub struct Dialer {
    pub tls: Option<Arc<rustls::ClientConfig>>,
    pub sasl: Option<SaslConfig>,
    pub timeout: Duration,
}

/// A broker has not answered in time.
#[derive(Debug, thiserror::Error)]
#[error("Kafka did not answer at {}:{} within {timeout:?}; check `brokers`, `tls` and the brokers' advertised listeners", address.0, address.1)]
pub struct Silent {
    address: Address,
    timeout: Duration,
}

impl Dialer {
    pub async fn connect(&self, address: &Address) -> Result<Connection> {
        self.in_time(address, Box::pin(self.open(address))).await
    }

    async fn open(&self, (host, port): &Address) -> Result<Connection> {
        let tcp = TcpStream::connect((host.as_str(), *port)).await?;
        tcp.set_nodelay(true)?;
        let stream = match &self.tls {
            Some(tls) => Either::Right(
                TlsConnector::from(Arc::clone(tls)).connect(host.clone().try_into()?, tcp).await?,
            ),
            None => Either::Left(tcp),
        };
        let mut connection = Messenger::new(BufStream::new(stream), RESPONSE_BYTES_MAX, "borough".into());
        connection.sync_versions().await?;
        if let Some(sasl) = &self.sasl {
            connection.do_sasl(sasl.clone()).await?;
        }
        Ok(connection)
    }

    /// Fails with [`Silent`] after the timeout.
    pub async fn in_time<T, E: std::fmt::Display>(
        &self,
        address: &Address,
        exchange: impl Future<Output = Result<T, E>>,
    ) -> Result<T> {
        let ((host, port), timeout) = (address, self.timeout);
        let result = tokio::time::timeout(timeout, exchange).await;
        result.map_err(|_| Silent { address: address.clone(), timeout })?.map_err(|error| {
            anyhow!(
                "cannot connect to Kafka at {host}:{port}: {error}; check `brokers`, `tls`, `ca` and `sasl`"
            )
        })
    }
}
