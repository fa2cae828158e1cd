//! Sends the records that wait for one broker, one request at a time.
//!
//! A broker with a quota stores a request and then asks for a pause. The pause delays the next request, and changes nothing
//! about the result of this one. There is no task: whichever delivery gets the connection sends for all.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use rskafka::protocol::error::Error as Code;
use rskafka::protocol::messages::{
    ProduceRequest, ProduceRequestPartitionData, ProduceRequestTopicData, ProduceResponse,
};
use rskafka::protocol::primitives::{Int16, Int32, NullableString, Records, String_};
use rskafka::record::Record;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::connection::{Address, Connection, Dialer, Silent};
use super::record;

/// Half of what brokers accept by default. A larger record is sent alone.
const REQUEST_BYTES_MAX: usize = 512 << 10;
/// Reconnecting renews the SASL session, and picks up a raised size limit.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(300);
const ACKS_ALL: i16 = -1;

#[derive(Clone)]
pub enum Failure {
    /// The leader has changed or the connection has ended, so fresh metadata may help at once.
    Moved(String),
    /// Any record would have failed.
    Outage(String),
    /// The broker refuses this record.
    Rejected(String),
}

pub struct Broker {
    address: Address,
    /// Bounded by the sink's `concurrency`.
    queue: Mutex<VecDeque<Waiting>>,
    link: tokio::sync::Mutex<Link>,
}

struct Waiting {
    partition: i32,
    record: Record,
    /// Its batch had an invalid record, so it gets a request of its own.
    alone: bool,
    done: oneshot::Sender<Result<(), Failure>>,
}

struct Link {
    /// With the time when it was opened.
    connection: Option<(Connection, Instant)>,
    throttled_until: Instant,
    request_bytes_max: usize,
}

/// By partition.
type Batches = BTreeMap<i32, Vec<Waiting>>;

impl Broker {
    pub fn new(address: Address) -> Self {
        let link =
            Link { connection: None, throttled_until: Instant::now(), request_bytes_max: REQUEST_BYTES_MAX };
        Self { address, queue: Mutex::default(), link: link.into() }
    }

    /// Succeeds once all in-sync replicas have the record.
    pub async fn produce(
        &self,
        dialer: &Dialer,
        topic: &str,
        partition: i32,
        record: Record,
    ) -> Result<(), Failure> {
        let (done, mut result) = oneshot::channel();
        self.queue.lock().push_back(Waiting { partition, record, alone: false, done });
        // Lets the other events of the same pull join the request.
        tokio::task::yield_now().await;
        loop {
            let mut link = tokio::select! {
                biased;
                result = &mut result => {
                    return result.unwrap_or_else(|_| Err(Failure::Outage("the request was cancelled".to_owned())));
                }
                link = self.link.lock() => link,
            };
            Box::pin(self.send_next(&mut link, dialer, topic)).await;
        }
    }

    async fn send_next(&self, link: &mut Link, dialer: &Dialer, topic: &str) {
        if link.throttled_until > Instant::now() {
            tokio::time::sleep_until(link.throttled_until).await;
        }
        let batches = self.take(link.request_bytes_max);
        if batches.is_empty() {
            return;
        }
        match link.exchange(dialer, &self.address, request(topic, &batches, dialer.timeout)).await {
            Ok(response) => self.settle(link, topic, batches, &response),
            Err(error) => {
                let failure = if error.is::<Silent>() { Failure::Outage } else { Failure::Moved };
                // The rest of the queue would wait for the same failure, one timeout after another.
                let rest = std::mem::take(&mut *self.queue.lock());
                finish(batches.into_values().flatten().chain(rest), &Err(failure(error.to_string())));
            }
        }
    }

    /// The oldest records that fit into `bytes_max`, and at least one.
    fn take(&self, bytes_max: usize) -> Batches {
        let (mut queue, mut batches, mut bytes) = (self.queue.lock(), Batches::new(), 0);
        let size =
            |waiting: &Waiting| if waiting.alone { bytes_max + 1 } else { waiting.record.approximate_size() };
        while let Some(next) =
            queue.pop_front_if(|next| batches.is_empty() || bytes + size(next) <= bytes_max)
        {
            bytes += size(&next);
            batches.entry(next.partition).or_default().push(next);
        }
        batches
    }

    fn settle(&self, link: &mut Link, topic: &str, batches: Batches, response: &ProduceResponse) {
        let throttle_ms = response.throttle_time_ms.and_then(|ms| u64::try_from(ms.0).ok()).unwrap_or(0);
        link.throttled_until = Instant::now() + Duration::from_millis(throttle_ms);
        let results = response.responses.iter().flat_map(|topic| &topic.partition_responses);
        let codes: BTreeMap<_, _> = results.map(|result| (result.index.0, result.error)).collect();
        for (partition, batch) in batches {
            let Some(code) = codes.get(&partition).copied().unwrap_or(Some(Code::UnknownServerError)) else {
                finish(batch, &Ok(()));
                continue;
            };
            let too_large = matches!(code, Code::MessageTooLarge | Code::RecordListTooLarge);
            let invalid = matches!(code, Code::InvalidRecord | Code::InvalidTimestamp);
            // A broker refuses a whole batch for one record.
            if (too_large || invalid) && batch.len() > 1 {
                if too_large {
                    let bytes: usize = batch.iter().map(|waiting| waiting.record.approximate_size()).sum();
                    link.request_bytes_max = link.request_bytes_max.min(bytes / 2);
                }
                let mut queue = self.queue.lock();
                batch
                    .into_iter()
                    .rev()
                    .for_each(|waiting| queue.push_front(Waiting { alone: invalid, ..waiting }));
                continue;
            }
            let check = "check the brokers and the topic's ACLs";
            let (failure, remedy): (fn(String) -> Failure, _) = match code {
                _ if too_large => (Failure::Rejected, "raise the topic's max.message.bytes"),
                _ if invalid => {
                    (Failure::Rejected, "check the topic's rules for records and their timestamps")
                }
                Code::NotLeaderOrFollower | Code::LeaderNotAvailable | Code::UnknownTopicOrPartition => {
                    (Failure::Moved, check)
                }
                _ => (Failure::Outage, check),
            };
            finish(batch, &Err(failure(format!("cannot write to topic {topic}: {code}; {remedy}"))));
        }
    }
}

impl Link {
    /// A failure closes the connection.
    async fn exchange(
        &mut self,
        dialer: &Dialer,
        address: &Address,
        request: ProduceRequest,
    ) -> Result<ProduceResponse> {
        let open = self.connection.take().filter(|(_, opened)| opened.elapsed() < CONNECTION_AGE_MAX);
        let (connection, opened) = match open {
            Some(open) => open,
            None => {
                self.request_bytes_max = REQUEST_BYTES_MAX;
                (dialer.connect(address).await?, Instant::now())
            }
        };
        let response = dialer.in_time(address, connection.request(request)).await?;
        self.connection = Some((connection, opened));
        Ok(response)
    }
}

fn request(topic: &str, batches: &Batches, timeout: Duration) -> ProduceRequest {
    let partitions = batches.iter().map(|(&partition, batch)| ProduceRequestPartitionData {
        index: Int32(partition),
        records: Records(vec![record::batch(batch.iter().map(|waiting| waiting.record.clone()).collect())]),
    });
    ProduceRequest {
        transactional_id: NullableString(None),
        acks: Int16(ACKS_ALL),
        timeout_ms: Int32(timeout.as_millis().try_into().unwrap_or(i32::MAX)),
        topic_data: vec![ProduceRequestTopicData {
            name: String_(topic.to_owned()),
            partition_data: partitions.collect(),
        }],
    }
}

fn finish(records: impl IntoIterator<Item = Waiting>, result: &Result<(), Failure>) {
    for waiting in records {
        // Nobody listens for a delivery that was cancelled.
        let _ = waiting.done.send(result.clone());
    }
}
