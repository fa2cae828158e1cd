//! Produces events to a Kafka topic. An event counts as delivered once all in-sync replicas have it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use borough_client::{Change, Json};
use rskafka::BackoffConfig;
use rskafka::client::partition::{Compression, PartitionClient, UnknownTopicHandling};
use rskafka::client::producer::aggregator::RecordAggregator;
use rskafka::client::producer::{BatchProducer, BatchProducerBuilder};
use rskafka::client::{Client, ClientBuilder, Credentials, SaslConfig};
use rskafka::record::Record;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::{Instant, timeout};

use crate::config::{self, Config};

mod record;

/// Half of what brokers accept by default. A larger record is sent alone.
const BATCH_BYTES_MAX: usize = 512 << 10;
const LINGER: Duration = Duration::from_millis(2);
/// Reconnecting picks up new partitions and renews SASL sessions.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(300);

pub struct Kafka {
    brokers: Vec<String>,
    topic: String,
    tombstones: bool,
    timeout: Duration,
    tls: Option<Arc<rustls::ClientConfig>>,
    sasl: Option<SaslConfig>,
    current: Mutex<Option<Arc<Attempt>>>,
}

/// Concurrent deliveries share one attempt to connect, and its error.
struct Attempt {
    began: Instant,
    result: OnceCell<Result<Connection, String>>,
}

struct Connection {
    client: Client,
    partitions: Vec<OnceCell<(Arc<PartitionClient>, BatchProducer<RecordAggregator>)>>,
}

impl Kafka {
    pub fn new(file: &Config, table: &config::Kafka) -> Result<Self> {
        let brokers = file.check(&table.brokers, |brokers| {
            let is_valid = |broker: &String| {
                !broker.contains(['/', ',', '@', ' '])
                    && broker
                        .rsplit_once(':')
                        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
            };
            ensure!(
                !brokers.is_empty() && brokers.iter().all(is_valid),
                r#"brokers must look like ["host:9092", "other:9092"]"#
            );
            Ok(brokers.clone())
        })?;
        let topic = file.check(&table.topic, |topic| {
            let is_valid = topic.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
            ensure!(
                is_valid && (1..250).contains(&topic.len()),
                "topic must be 1 to 249 letters, digits, `.`, `_` or `-`"
            );
            Ok(topic.clone())
        })?;
        if let Some(ca) = table.ca.as_ref().filter(|_| !table.tls) {
            return Err(file.error(ca.span(), "ca needs `tls = true`"));
        }
        let tls = table.tls.then(|| file.tls(table.ca.as_ref()).map(Arc::new)).transpose()?;
        let sasl = table.sasl.as_ref().map(|table| sasl(file, table)).transpose()?;
        let (tombstones, timeout) = (table.tombstones, table.timeout.0);
        Ok(Self { brokers, topic, tombstones, timeout, tls, sasl, current: Mutex::default() })
    }

    pub async fn deliver(&self, change: &Change<Json>, event: &str) -> Result<()> {
        let (record, attempt) = (record::of(change, event, self.tombstones)?, self.attempt().await);
        let result = timeout(self.timeout, self.produce(&attempt, record)).await.unwrap_or_else(|_| {
            bail!("Kafka did not answer within {:?}; check `brokers`, `tls` and the brokers' advertised listeners", self.timeout)
        });
        if result.is_err() {
            self.current.lock().await.take_if(|current| Arc::ptr_eq(current, &attempt));
        }
        result
    }

    async fn attempt(&self) -> Arc<Attempt> {
        let mut current = self.current.lock().await;
        current.take_if(|attempt| attempt.began.elapsed() > CONNECTION_AGE_MAX);
        Arc::clone(
            current
                .get_or_insert_with(|| Arc::new(Attempt { began: Instant::now(), result: OnceCell::new() })),
        )
    }

    async fn produce(&self, attempt: &Attempt, record: Record) -> Result<()> {
        let connect = async || Box::pin(self.connect()).await.map_err(|error| error.to_string());
        let connection =
            attempt.result.get_or_init(connect).await.as_ref().map_err(|error| anyhow!("{error}"))?;
        Box::pin(connection.produce(&self.topic, record)).await.map_err(|error| {
            anyhow!("cannot write to topic {}: {error}; check the brokers, and the topic's ACLs and max.message.bytes", self.topic)
        })
    }

    async fn connect(&self) -> Result<Connection> {
        // Longer outages are retried by the subscription.
        let backoff =
            BackoffConfig { deadline: Some(Duration::from_millis(500)), ..BackoffConfig::default() };
        let mut builder =
            ClientBuilder::new(self.brokers.clone()).client_id("borough").backoff_config(backoff);
        if let Some(tls) = &self.tls {
            builder = builder.tls_config(Arc::clone(tls));
        }
        if let Some(sasl) = &self.sasl {
            builder = builder.sasl_config(sasl.clone());
        }
        let explain =
            |error| anyhow!("cannot connect to Kafka: {error}; check `brokers`, `tls`, `ca` and `sasl`");
        let client = Box::pin(builder.build()).await.map_err(explain)?;
        let topics = Box::pin(client.list_topics()).await.map_err(explain)?;
        let topic = topics.iter().find(|topic| topic.name == self.topic && !topic.partitions.is_empty());
        let topic = topic.with_context(|| {
            format!("Kafka has no topic {}; create it, or give this user access to it", self.topic)
        })?;
        Ok(Connection { client, partitions: topic.partitions.iter().map(|_| OnceCell::new()).collect() })
    }
}

impl Connection {
    async fn produce(&self, topic: &str, record: Record) -> Result<()> {
        let index = record::partition(record.key.as_deref().unwrap_or_default(), self.partitions.len());
        let open = async || {
            let client = self.client.partition_client(topic, index.try_into()?, UnknownTopicHandling::Error);
            let client = Arc::new(Box::pin(client).await?);
            let batches = BatchProducerBuilder::new(Arc::clone(&client)).with_linger(LINGER);
            anyhow::Ok((client, batches.build(RecordAggregator::new(BATCH_BYTES_MAX))))
        };
        let (client, batches) =
            self.partitions.get(index).context("no such partition")?.get_or_try_init(open).await?;
        if record.approximate_size() > BATCH_BYTES_MAX {
            Box::pin(client.produce(vec![record], Compression::NoCompression)).await?;
        } else {
            batches.produce(record).await?;
        }
        Ok(())
    }
}

fn sasl(file: &Config, table: &config::Sasl) -> Result<SaslConfig> {
    let password = file.check(&table.password_file, |path| file.read(path))?;
    let credentials =
        Credentials::new(table.username.clone(), password.trim_end_matches(['\r', '\n']).to_owned());
    file.check(&table.mechanism, |name| match name.to_ascii_uppercase().as_str() {
        "PLAIN" => Ok(SaslConfig::Plain(credentials)),
        "SCRAM-SHA-256" => Ok(SaslConfig::ScramSha256(credentials)),
        "SCRAM-SHA-512" => Ok(SaslConfig::ScramSha512(credentials)),
        _ => bail!("mechanism must be PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512"),
    })
}
