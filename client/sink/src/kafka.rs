//! Produces events to a Kafka topic. An event counts as delivered once all in-sync replicas have it.
//!
//! The sink makes its own batches on top of rskafka's protocol layer, because rskafka's producer resends a
//! batch that a broker has stored and then throttled. librdkafka would need a long C build, and krafka would
//! need Kafka 3.9.
//!
//! The producer is not idempotent. A request that timed out can still be stored after a newer record of the
//! same key, and compaction then keeps the older event. So the sink refuses a compacted topic unless it is allowed to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use borough_client::{Change, Json};
use parking_lot::Mutex;
use rskafka::client::{Credentials, SaslConfig};
use rskafka::protocol::messages::{MetadataRequest, MetadataResponse};
use rskafka::record::Record;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::Outage;
use crate::config::{self, Config};

mod broker;
mod compaction;
mod connection;
mod record;
#[cfg(test)]
mod tests;

use broker::{Broker, Failure};
use compaction::Compaction;
use connection::{Address, Dialer};

/// Reading the metadata again picks up new partitions, and a change of the topic's compaction.
const METADATA_AGE_MAX: Duration = Duration::from_secs(300);

pub struct Kafka {
    bootstrap: Vec<Address>,
    topic: String,
    tombstones: bool,
    allow_compaction: bool,
    dialer: Dialer,
    lookup: Mutex<Option<Arc<Lookup>>>,
    /// They outlive a lookup, so that one partition's failure leaves the other connections open.
    brokers: Mutex<BTreeMap<Address, Arc<Broker>>>,
}

/// Concurrent deliveries share one request for metadata, and its error.
struct Lookup {
    began: Instant,
    topic: OnceCell<Result<Topic, String>>,
}

struct Topic {
    /// By partition. Never empty.
    leaders: Vec<Option<Arc<Broker>>>,
    compaction: Compaction,
}

impl Kafka {
    pub fn new(file: &Config, table: &config::Kafka) -> Result<Self> {
        let bootstrap = file.check(&table.brokers, |brokers| {
            let parse = |broker: &String| {
                let (host, port) =
                    broker.rsplit_once(':').filter(|_| !broker.contains(['/', ',', '@', ' ']))?;
                (!host.is_empty()).then_some((host.trim_matches(['[', ']']).to_owned(), port.parse().ok()?))
            };
            let parsed: Option<Vec<Address>> = brokers.iter().map(parse).collect();
            parsed
                .filter(|all| !all.is_empty())
                .context(r#"brokers must look like ["host:9092", "other:9092"]"#)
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
        let (tombstones, dialer) = (table.tombstones, Dialer { tls, sasl, timeout: table.timeout.0 });
        Ok(Self {
            bootstrap,
            topic,
            tombstones,
            allow_compaction: table.allow_compaction,
            dialer,
            lookup: Mutex::default(),
            brokers: Mutex::default(),
        })
    }

    pub async fn deliver(&self, change: &Change<Json>, event: &str) -> Result<()> {
        let record = || record::of(change, event, self.tombstones);
        let mut result = self.produce(record()?, change.sort.is_some()).await;
        // A routine change needs neither a pause nor a warning.
        if matches!(result, Err(Failure::Moved(_))) {
            result = self.produce(record()?, change.sort.is_some()).await;
        }
        result.map_err(|failure| match failure {
            Failure::Moved(cause) | Failure::Outage(cause) => Outage(cause).into(),
            Failure::Rejected(cause) => anyhow!(cause),
        })
    }

    /// Why the topic could lose an event, which may be that of an item in a sorted collection.
    fn danger(&self, compaction: Compaction, is_item: bool) -> Option<String> {
        let reason = match compaction {
            Compaction::On if is_item => {
                "is compacted, which would keep only one item of each id; set its cleanup.policy to delete"
            }
            Compaction::On if !self.allow_compaction => {
                "is compacted, so a late duplicate could replace a newer event; set its cleanup.policy to delete, \
                 or accept that with `allow-compaction = true`"
            }
            Compaction::Unknown if !self.allow_compaction => {
                "may be compacted, which can lose events; let this user DescribeConfigs on it, or set \
                 `allow-compaction = true`"
            }
            Compaction::Off | Compaction::On | Compaction::Unknown => return None,
        };
        Some(format!("topic {} {reason}", self.topic))
    }

    async fn produce(&self, record: Record, is_item: bool) -> Result<(), Failure> {
        let lookup = {
            let mut current = self.lookup.lock();
            current.take_if(|lookup| lookup.began.elapsed() > METADATA_AGE_MAX);
            let new = || Arc::new(Lookup { began: Instant::now(), topic: OnceCell::new() });
            Arc::clone(current.get_or_insert_with(new))
        };
        let find = async || Box::pin(self.describe()).await.map_err(|error| format!("{error:#}"));
        let result = match lookup.topic.get_or_init(find).await {
            Ok(topic) if let Some(danger) = self.danger(topic.compaction, is_item) => {
                Err(Failure::Outage(danger))
            }
            Ok(Topic { leaders, .. }) => {
                let partition = record::partition(record.key.as_deref().unwrap_or_default(), leaders.len());
                match leaders.get(partition).and_then(Option::as_ref) {
                    Some(leader) => leader.produce(&self.dialer, &self.topic, partition as i32, record).await,
                    None => Err(Failure::Moved(format!(
                        "partition {partition} of topic {} has no leader",
                        self.topic
                    ))),
                }
            }
            Err(cause) => Err(Failure::Outage(cause.clone())),
        };
        if result.is_err() {
            self.lookup.lock().take_if(|current| Arc::ptr_eq(current, &lookup));
        }
        result
    }

    async fn describe(&self) -> Result<Topic> {
        let (metadata, compaction) = self.metadata().await?;
        let topic =
            metadata.topics.iter().find(|topic| topic.name.0 == self.topic && !topic.partitions.is_empty());
        let topic = topic.with_context(|| {
            format!("Kafka has no topic {}; create it, or give this user access to it", self.topic)
        })?;
        let mut brokers = self.brokers.lock();
        let (mut known, mut by_id) = (std::mem::take(&mut *brokers), BTreeMap::new());
        for listed in &metadata.brokers {
            let address = (listed.host.0.clone(), u16::try_from(listed.port.0).unwrap_or_default());
            let broker = known.remove(&address).unwrap_or_else(|| Arc::new(Broker::new(address.clone())));
            by_id.insert(listed.node_id.0, Arc::clone(&broker));
            brokers.insert(address, broker);
        }
        let mut partitions: Vec<_> = topic.partitions.iter().collect();
        partitions.sort_by_key(|partition| partition.partition_index.0);
        let leaders = partitions.iter().map(|partition| by_id.get(&partition.leader_id.0).cloned());
        Ok(Topic { leaders: leaders.collect(), compaction })
    }

    /// From the first of `brokers` to answer, so that a silent one delays nothing.
    async fn metadata(&self) -> Result<(MetadataResponse, Compaction)> {
        let mut requests = Vec::new();
        for address in &self.bootstrap {
            requests.push(Box::pin(async move {
                let connection = self.dialer.connect(address).await?;
                // Naming the topic could create it.
                let request = MetadataRequest { topics: None, allow_auto_topic_creation: None };
                let metadata = self.dialer.in_time(address, connection.request(request)).await?;
                let compaction =
                    self.dialer.in_time(address, compaction::of(&connection, &self.topic)).await?;
                anyhow::Ok((metadata, compaction))
            }));
        }
        Ok(futures::future::select_ok(requests).await?.0)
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
