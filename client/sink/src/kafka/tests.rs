//! The producer against stand-in brokers that throttle, refuse large batches, change leaders and hang up.

use std::io::Cursor;

use futures::future::join_all;
use rskafka::protocol::error::Error as Code;
use rskafka::protocol::primitives::{Bytes, Int16, Int32, NullableString, Records, String_};
use rskafka::protocol::record::ControlBatchOrRecords;
use rskafka::protocol::traits::ReadType;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::*;

const PRODUCE: i16 = 0;
const METADATA: i16 = 3;
const SASL_HANDSHAKE: i16 = 17;
const API_VERSIONS: i16 = 18;
const DESCRIBE_CONFIGS: i16 = 32;
const SASL_AUTHENTICATE: i16 = 36;
const PARTITIONS: i32 = 3;

/// Two brokers with the topic `t`. One of them leads all its partitions.
#[derive(Default)]
struct Cluster {
    ports: Vec<u16>,
    leader: usize,
    throttle_ms: i32,
    /// The topic's cleanup policy, `delete` by default, or the error in its place.
    policy: Option<Result<&'static str, Code>>,
    batch_bytes_max: Option<usize>,
    /// The response to each batch that has this key.
    refusal: Option<(&'static str, Code)>,
    /// Instead of handling the next produce request.
    hang_up: bool,
    stored: Vec<String>,
    produced_at: Vec<Instant>,
    /// Connections that have carried a produce request.
    producers: usize,
}

type Input = Cursor<Vec<u8>>;

fn read<T: ReadType<Input>>(input: &mut Input) -> T {
    T::read(input).unwrap()
}

fn int(number: i32) -> Vec<u8> {
    number.to_be_bytes().into()
}

fn short(number: i16) -> Vec<u8> {
    number.to_be_bytes().into()
}

fn text(text: &str) -> Vec<u8> {
    [short(text.len() as i16), text.into()].concat()
}

fn array(items: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let items: Vec<_> = items.into_iter().collect();
    [int(items.len() as i32), items.concat()].concat()
}

/// Version 3 of the response, which offers one version of each other request.
fn versions() -> Vec<u8> {
    let offers =
        [(PRODUCE, 3), (METADATA, 4), (SASL_HANDSHAKE, 1), (DESCRIBE_CONFIGS, 1), (SASL_AUTHENTICATE, 0)];
    let offers = offers.map(|(api, version)| [short(api), short(version), short(version), vec![0]].concat());
    [short(0), vec![offers.len() as u8 + 1], offers.concat(), int(0), vec![0]].concat()
}

fn authenticate(input: &mut Input) -> Vec<u8> {
    let refusal = (read::<Bytes>(input).0 != b"\0user\0right").then_some(Code::SaslAuthenticationFailed);
    [short(Int16::from(refusal).0), text(""), int(0)].concat()
}

impl Cluster {
    fn metadata(&self) -> Vec<u8> {
        let brokers = (0..)
            .zip(&self.ports)
            .map(|(id, &port)| [int(id), text("127.0.0.1"), int(port.into()), text("")].concat());
        let (leader, replicas) = (int(self.leader as i32), array([int(0), int(1)]));
        let partition =
            |index| [short(0), int(index), leader.clone(), replicas.clone(), replicas.clone()].concat();
        let topic = [short(0), text("t"), vec![0], array((0..PARTITIONS).rev().map(partition))].concat();
        [int(0), array(brokers), text("cluster"), int(0), array([topic])].concat()
    }

    fn describe(&self) -> Vec<u8> {
        let policy = self.policy.unwrap_or(Ok("delete"));
        let settings =
            policy.map(|policy| [text("cleanup.policy"), text(policy), vec![0, 1, 0], int(0)].concat());
        let topic = [short(Int16::from(policy.err()).0), text(""), vec![2], text("t"), array(settings)];
        [int(0), array([topic.concat()])].concat()
    }

    fn produce(&mut self, broker: usize, input: &mut Input) -> Vec<u8> {
        self.produced_at.push(Instant::now());
        let (_, acks, _, _, topic): (NullableString, Int16, Int32, Int32, String_) =
            (read(input), read(input), read(input), read(input), read(input));
        assert_eq!((acks.0, topic.0.as_str()), (-1, "t"));
        let results = (0..read::<Int32>(input).0).map(|_| {
            let (partition, start) = (read::<Int32>(input).0, input.position());
            let batch = read::<Records>(input).0.remove(0);
            let ControlBatchOrRecords::Records(records) = batch.records else { panic!("a control batch") };
            let refusal = if broker != self.leader {
                Some(Code::NotLeaderOrFollower)
            } else if self.batch_bytes_max.is_some_and(|max| (input.position() - start) as usize > max) {
                Some(Code::MessageTooLarge)
            } else if let Some((key, code)) = self.refusal
                && records.iter().any(|record| record.key.as_deref() == Some(key.as_bytes()))
            {
                Some(code)
            } else {
                for key in records.into_iter().map(|record| record.key.unwrap()) {
                    assert_eq!(record::partition(&key, PARTITIONS as usize), partition as usize);
                    self.stored.push(String::from_utf8(key).unwrap());
                }
                None
            };
            [int(partition), short(Int16::from(refusal).0), vec![0; 16]].concat()
        });
        let topic = [text("t"), array(results)].concat();
        [array([topic]), int(self.throttle_ms)].concat()
    }
}

async fn serve(mut stream: TcpStream, broker: usize, cluster: Arc<Mutex<Cluster>>) -> Result<()> {
    let mut has_produced = false;
    loop {
        let mut request = vec![0; stream.read_u32().await? as usize];
        stream.read_exact(&mut request).await?;
        let input = &mut Cursor::new(request);
        let (api, _, correlation, _): (Int16, Int16, Int32, NullableString) =
            (read(input), read(input), read(input), read(input));
        let body = match api.0 {
            API_VERSIONS => versions(),
            SASL_HANDSHAKE => [short(0), array([text("PLAIN")])].concat(),
            SASL_AUTHENTICATE => authenticate(input),
            DESCRIBE_CONFIGS => cluster.lock().describe(),
            METADATA => cluster.lock().metadata(),
            _ => {
                let mut cluster = cluster.lock();
                ensure!(!std::mem::take(&mut cluster.hang_up));
                cluster.producers += usize::from(!std::mem::replace(&mut has_produced, true));
                cluster.produce(broker, input)
            }
        };
        stream.write_all(&[int(body.len() as i32 + 4), int(correlation.0), body].concat()).await?;
    }
}

struct Setup {
    kafka: Kafka,
    cluster: Arc<Mutex<Cluster>>,
    _brokers: JoinSet<()>,
}

impl Setup {
    async fn start(cluster: Cluster) -> Self {
        let (cluster, mut brokers) = (Arc::new(Mutex::new(cluster)), JoinSet::new());
        for broker in 0..2 {
            let (listener, cluster) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::clone(&cluster));
            cluster.lock().ports.push(listener.local_addr().unwrap().port());
            brokers.spawn(async move {
                let mut connections = JoinSet::new();
                while let Ok((stream, _)) = listener.accept().await {
                    connections.spawn(serve(stream, broker, Arc::clone(&cluster)));
                }
            });
        }
        let kafka = Kafka {
            bootstrap: vec![("127.0.0.1".to_owned(), cluster.lock().ports[1])],
            topic: "t".to_owned(),
            tombstones: false,
            allow_compaction: false,
            dialer: Dialer { tls: None, sasl: None, timeout: Duration::from_secs(120) },
            lookup: Mutex::default(),
            brokers: Mutex::default(),
        };
        Self { kafka, cluster, _brokers: brokers }
    }

    /// Delivers events of these sizes at once, with their positions as keys, and returns the errors.
    /// Those that cost no attempt start with `outage`.
    async fn deliver(&self, sizes: &[usize]) -> Vec<String> {
        let deliveries = sizes.iter().enumerate().map(|(key, &bytes)| async move {
            let event = serde_json::json!({
                "type": "borough.document.created", "id": "e", "source": "s", "partitionkey": key.to_string(),
                "data": {"document": {"text": "x".repeat(bytes)}},
            });
            let event = event.to_string();
            self.kafka.deliver(&serde_json::from_str(&event).unwrap(), &event).await
        });
        let errors = join_all(deliveries).await.into_iter().filter_map(Result::err);
        errors
            .map(|error| format!("{}: {error}", if error.is::<Outage>() { "outage" } else { "rejected" }))
            .collect()
    }

    fn check_stored_once(&self, count: usize) {
        let mut keys: Vec<usize> =
            self.cluster.lock().stored.drain(..).map(|key| key.parse().unwrap()).collect();
        keys.sort_unstable();
        assert_eq!(keys, Vec::from_iter(0..count));
    }
}

#[tokio::test]
async fn a_throttled_batch_is_delivered_and_delays_the_next() {
    let setup = Setup::start(Cluster { throttle_ms: 200, ..Cluster::default() }).await;
    assert_eq!(setup.deliver(&[100_000; 16]).await, [""; 0]);
    setup.check_stored_once(16);
    let times = setup.cluster.lock().produced_at.clone();
    assert!(times.len() >= 4 && times.windows(2).all(|pair| pair[1] - pair[0] >= Duration::from_millis(200)));
}

#[tokio::test]
async fn a_refused_batch_is_split_and_only_an_oversized_record_fails() {
    let setup = Setup::start(Cluster { batch_bytes_max: Some(20_000), ..Cluster::default() }).await;
    let errors = setup.deliver(&[[2000; 100].as_slice(), &[30_000]].concat()).await;
    assert!(errors.len() == 1 && errors[0].contains("raise the topic's max.message.bytes"), "{errors:?}");
    assert!(errors[0].starts_with("rejected"), "{errors:?}");
    setup.check_stored_once(100);
    assert_eq!(setup.deliver(&[2000]).await, [""; 0]);
    assert_eq!(setup.cluster.lock().producers, 1, "the failure closed the connection");
}

#[tokio::test]
async fn a_new_leader_or_a_closed_connection_costs_no_attempt() {
    let setup = Setup::start(Cluster::default()).await;
    for (leader, hang_up) in [(0, false), (1, false), (1, true)] {
        setup.cluster.lock().leader = leader;
        setup.cluster.lock().hang_up = hang_up;
        assert_eq!(setup.deliver(&[10; 20]).await, [""; 0]);
        setup.check_stored_once(20);
    }
}

#[tokio::test]
async fn a_wrong_password_or_topic_is_named() {
    let mut setup = Setup::start(Cluster::default()).await;
    let login = |password: &str| Some(SaslConfig::Plain(Credentials::new("user".into(), password.into())));
    setup.kafka.dialer.sasl = login("wrong");
    let error = setup.deliver(&[1]).await.remove(0);
    assert!(error.starts_with("outage") && error.contains("SaslAuthenticationFailed"), "{error}");
    setup.kafka.dialer.sasl = login("right");
    setup.kafka.topic = "absent".to_owned();
    assert!(setup.deliver(&[1]).await[0].starts_with("outage: Kafka has no topic absent"));
    setup.kafka.topic = "t".to_owned();
    assert_eq!(setup.deliver(&[1]).await, [""; 0]);
    setup.check_stored_once(1);
}

#[tokio::test]
async fn a_topic_that_may_be_compacted_gets_nothing_unless_that_is_allowed_and_never_an_item() {
    let mut setup = Setup::start(Cluster::default()).await;
    for (policy, cause) in
        [(Err(Code::TopicAuthorizationFailed), "DescribeConfigs"), (Ok("compact,delete"), "is compacted")]
    {
        setup.cluster.lock().policy = Some(policy);
        let error = setup.deliver(&[1]).await.remove(0);
        assert!(error.starts_with("outage") && error.contains(cause), "{error}");
    }
    setup.kafka.allow_compaction = true;
    assert_eq!(setup.deliver(&[1]).await, [""; 0]);
    let item =
        r#"{"type":"borough.document.created","id":"e","source":"s","partitionkey":"1","sortkey":"a"}"#;
    let error = setup.kafka.deliver(&serde_json::from_str(item).unwrap(), item).await.unwrap_err();
    assert!(error.is::<Outage>() && error.to_string().contains("only one item"), "{error}");
    setup.check_stored_once(1);
}

#[tokio::test]
async fn only_a_record_that_is_at_fault_costs_an_attempt() {
    let setup = Setup::start(Cluster::default()).await;
    for code in [Code::InvalidRecord, Code::InvalidTimestamp] {
        setup.cluster.lock().refusal = Some(("20", code));
        let errors = setup.deliver(&[10; 21]).await;
        assert!(errors.len() == 1 && errors[0].starts_with("rejected"), "{errors:?}");
        setup.check_stored_once(20);
    }
    for code in [
        Code::LeaderNotAvailable,
        Code::NotEnoughReplicas,
        Code::NotEnoughReplicasAfterAppend,
        Code::RequestTimedOut,
        Code::TopicAuthorizationFailed,
        Code::KafkaStorageError,
    ] {
        setup.cluster.lock().refusal = Some(("0", code));
        let errors = setup.deliver(&[10]).await;
        assert!(errors[0].starts_with("outage"), "{errors:?}");
    }
}
