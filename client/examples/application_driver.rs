//! The Rust client's driver for the randomized application tests. `tests/applications/driver.py`
//! describes the requests that it reads from standard input.

use std::any::Any;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use vela_client::{
    AccessMode, Client, CompressionType, Consumer, ConsumerBuilder, DeadLetterPolicy,
    HashingScheme, InitialPosition, KeySharedPolicy, Message, Outgoing, Producer, ProducerBuilder,
    Reader, ReaderBuilder, RedeliveryBackoff, RegexSubscriptionMode, RoutingMode, Schema,
    SchemaInfo, StartPosition, SubscriptionType, Transaction, schema,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
type DriverHandle = Arc<dyn Any + Send + Sync>;

#[derive(Deserialize, Default)]
#[serde(default)]
struct DriverRequest {
    id: u64,
    op: String,
    handle: u64,
    client: u64,
    transaction: u64,
    url: String,
    kind: String,
    how: String,
    options: BTreeMap<String, Value>,
    messages: Vec<MessageToSend>,
    tokens: Vec<usize>,
    most: usize,
    gap: u64,
    timeout: u64,
}

#[derive(Deserialize)]
struct MessageToSend {
    payload: String,
    key: String,
    properties: BTreeMap<String, String>,
    delay: u64,
    sequence: u64,
}

/// A STRING schema whose values are `Bytes`, so that all producers and consumers have the same Rust
/// type.
struct RawText;

impl Schema for RawText {
    type Value = Bytes;

    fn info(&self) -> Option<SchemaInfo> {
        schema::Text.info()
    }

    fn encode(&self, value: &Bytes) -> vela_client::Result<Bytes> {
        Ok(value.clone())
    }

    fn decode(&self, payload: &Bytes, _: Option<&[u8]>) -> vela_client::Result<Bytes> {
        Ok(payload.clone())
    }
}

fn read<T: DeserializeOwned>(value: &Value) -> Result<T> {
    Ok(T::deserialize(value)?)
}

fn millis(value: &Value) -> Result<Duration> {
    read(value).map(Duration::from_millis)
}

fn backoff(value: &Value) -> Result<RedeliveryBackoff> {
    let [min, max] = read::<[u64; 2]>(value)?.map(|millis| millis * 1_000_000);
    Ok(RedeliveryBackoff {
        min,
        max,
        multiplier: 2.0,
    })
}

fn with_pairs<B>(builder: B, value: &Value, add: fn(B, String, String) -> B) -> Result<B> {
    let pairs = read::<BTreeMap<String, String>>(value)?.into_iter();
    Ok(pairs.fold(builder, |it, (name, value)| add(it, name, value)))
}

fn producer_option(
    it: ProducerBuilder<Bytes>,
    (name, value): (&String, &Value),
) -> Result<ProducerBuilder<Bytes>> {
    Ok(match (name.as_str(), value.as_str().unwrap_or_default()) {
        ("schema", _) if read(value)? => it.schema(RawText),
        ("schema" | "topic", _) => it,
        ("name", text) => it.name(text),
        ("access_mode", "Exclusive") => it.access_mode(AccessMode::Exclusive),
        ("access_mode", "WaitForExclusive") => it.access_mode(AccessMode::WaitForExclusive),
        ("access_mode", "ExclusiveWithFencing") => it.access_mode(AccessMode::ExclusiveWithFencing),
        ("property", _) => with_pairs(it, value, ProducerBuilder::property)?,
        ("batching", _) => it.batching(read(value)?),
        ("batching_max_messages", _) => it.batching_max_messages(read(value)?),
        ("batching_max_bytes", _) => it.batching_max_bytes(read(value)?),
        ("batching_max_publish_delay", _) => it.batching_max_publish_delay(millis(value)?),
        ("batching_by_key", _) => it.batching_by_key(read(value)?),
        ("compression", text) => it.compression(CompressionType::from_str_name(text).ok_or(text)?),
        ("chunking", _) => it.chunking(read(value)?),
        ("chunk_max_message_size", _) => it.chunk_max_message_size(read(value)?),
        ("send_timeout", _) => it.send_timeout(millis(value)?),
        ("max_pending_messages", _) => it.max_pending_messages(read(value)?),
        ("block_if_queue_full", _) => it.block_if_queue_full(read(value)?),
        ("initial_sequence_id", _) => it.initial_sequence_id(read(value)?),
        ("initial_subscription_name", text) => it.initial_subscription_name(text),
        ("non_partitioned", _) => it.non_partitioned(),
        ("routing_mode", "SinglePartition") => it.routing_mode(RoutingMode::SinglePartition),
        ("hashing_scheme", "Murmur3_32Hash") => it.hashing_scheme(HashingScheme::Murmur3_32Hash),
        ("lazy_start_partitioned_producers", _) => {
            it.lazy_start_partitioned_producers(read(value)?)
        }
        ("auto_update_partitions", _) => it.auto_update_partitions(Some(millis(value)?)),
        _ => return Err(format!("a producer has no option {name} = {value}").into()),
    })
}

fn consumer_option(
    it: ConsumerBuilder<Bytes>,
    (name, value): (&String, &Value),
) -> Result<ConsumerBuilder<Bytes>> {
    Ok(match (name.as_str(), value.as_str().unwrap_or_default()) {
        ("schema", _) if read(value)? => it.schema(RawText),
        ("schema", _) => it,
        ("topic", text) => it.topic(text),
        ("topics", text) => it.topics([text]),
        ("pattern", text) => it.pattern(text),
        ("regex_subscription_mode", "AllTopics") => {
            it.regex_subscription_mode(RegexSubscriptionMode::AllTopics)
        }
        ("pattern_auto_discovery_period", _) => it.pattern_auto_discovery_period(millis(value)?),
        ("auto_update_partitions", _) => it.auto_update_partitions(Some(millis(value)?)),
        ("subscription", text) => it.subscription(text),
        ("subscription_type", "Exclusive") => it.subscription_type(SubscriptionType::Exclusive),
        ("subscription_type", "Failover") => it.subscription_type(SubscriptionType::Failover),
        ("subscription_type", "Shared") => it.subscription_type(SubscriptionType::Shared),
        ("subscription_type", "Key_Shared") => it.subscription_type(SubscriptionType::KeyShared),
        ("subscription_initial_position", "Earliest") => {
            it.subscription_initial_position(InitialPosition::Earliest)
        }
        ("subscription_property", _) => {
            with_pairs(it, value, ConsumerBuilder::subscription_property)?
        }
        ("replicate_subscription_state", _) => it.replicate_subscription_state(read(value)?),
        ("consumer_name", text) => it.consumer_name(text),
        ("priority_level", _) => it.priority_level(read(value)?),
        ("property", _) => with_pairs(it, value, ConsumerBuilder::property)?,
        ("key_shared_policy", _) => {
            let (sticky_ranges, allow_out_of_order_delivery) = read(value)?;
            it.key_shared_policy(KeySharedPolicy {
                sticky_ranges,
                allow_out_of_order_delivery,
            })
        }
        _ => delivery_option(it, name, value)?,
    })
}

fn delivery_option(
    it: ConsumerBuilder<Bytes>,
    name: &str,
    value: &Value,
) -> Result<ConsumerBuilder<Bytes>> {
    Ok(match name {
        "receiver_queue_size" => it.receiver_queue_size(read(value)?),
        "max_total_receiver_queue_size_across_partitions" => {
            it.max_total_receiver_queue_size_across_partitions(read(value)?)
        }
        "start_paused" => it.start_paused(read(value)?),
        "ack_group_time" => it.ack_group_time(millis(value)?),
        "max_ack_group_size" => it.max_ack_group_size(read(value)?),
        "ack_receipt" => it.ack_receipt(read(value)?),
        "enable_batch_index_ack" => it.enable_batch_index_ack(read(value)?),
        "ack_timeout" => it.ack_timeout(millis(value)?),
        "ack_timeout_backoff" => it.ack_timeout_backoff(backoff(value)?),
        "negative_ack_redelivery_delay" => it.negative_ack_redelivery_delay(millis(value)?),
        "negative_ack_backoff" => it.negative_ack_backoff(backoff(value)?),
        "dead_letter_policy" => {
            let (retries, dead_letter_topic, retry_letter_topic) = read(value)?;
            it.dead_letter_policy(DeadLetterPolicy {
                dead_letter_topic,
                retry_letter_topic,
                ..DeadLetterPolicy::new(retries)
            })
        }
        "enable_retry" => it.enable_retry(read(value)?),
        "max_pending_chunked_messages" => it.max_pending_chunked_messages(read(value)?),
        "expire_time_of_incomplete_chunked_message" => {
            it.expire_time_of_incomplete_chunked_message(millis(value)?)
        }
        "auto_ack_oldest_chunked_message_on_queue_full" => {
            it.auto_ack_oldest_chunked_message_on_queue_full(read(value)?)
        }
        "max_uncompressed_size" => it.max_uncompressed_size(read(value)?),
        _ => return Err(format!("a consumer has no option {name} = {value}").into()),
    })
}

fn reader_option(
    it: ReaderBuilder<Bytes>,
    (name, value): (&String, &Value),
) -> Result<ReaderBuilder<Bytes>> {
    Ok(match (name.as_str(), value.as_str().unwrap_or_default()) {
        ("schema", _) if read(value)? => it.schema(RawText),
        ("schema" | "topic", _) => it,
        ("start", "Earliest") => it.start(StartPosition::Earliest),
        ("receiver_queue_size", _) => it.receiver_queue_size(read(value)?),
        ("reader_name", text) => it.reader_name(text),
        ("subscription_name", text) => it.subscription_name(text),
        ("subscription_role_prefix", text) => it.subscription_role_prefix(text),
        ("property", _) => with_pairs(it, value, ReaderBuilder::property)?,
        ("max_pending_chunked_messages", _) => it.max_pending_chunked_messages(read(value)?),
        _ => return Err(format!("a reader has no option {name} = {value}").into()),
    })
}

async fn open(client: &Client, request: &DriverRequest) -> Result<DriverHandle> {
    let topic = request
        .options
        .get("topic")
        .and_then(Value::as_str)
        .unwrap_or_default();
    let mut options = request.options.iter();
    let source = match request.kind.as_str() {
        "producer" => {
            let builder = options.try_fold(client.producer(topic), producer_option)?;
            return Ok(Arc::new(builder.build().await?));
        }
        "reader" => {
            let builder = options.try_fold(client.reader(topic), reader_option)?;
            ConsumerOrReader::Reader(builder.build().await?)
        }
        _ => {
            let builder = options.try_fold(client.consumer(), consumer_option)?;
            let consumer = builder.build().await?;
            consumer.resume();
            ConsumerOrReader::Consumer(consumer, Vec::new())
        }
    };
    Ok(Arc::new(Mutex::new(source)))
}

async fn send(
    producer: &Producer<Bytes>,
    request: &DriverRequest,
    transaction: Option<&Transaction>,
) -> Result<Value> {
    let mut receipts = Vec::new();
    for letter in &request.messages {
        let payload = Bytes::from(BASE64_STANDARD.decode(&letter.payload)?);
        let mut message = Outgoing::new(payload).properties(&letter.properties);
        if !letter.key.is_empty() {
            message = message.key(&letter.key);
        }
        if letter.delay > 0 {
            message = message.deliver_after(Duration::from_millis(letter.delay));
        }
        if letter.sequence > 0 {
            message = message.sequence_id(letter.sequence);
        }
        receipts.push(match transaction {
            Some(transaction) => transaction.send(producer, message).await,
            None => producer.send(message).await,
        });
        if request.gap > 0 {
            tokio::time::sleep(Duration::from_millis(request.gap)).await;
        }
    }
    let mut errors = Vec::new();
    for receipt in receipts {
        let error = async { receipt?.await }.await.err();
        errors.push(error.map(|it| format!("{it:?}")).unwrap_or_default());
    }
    Ok(errors.into())
}

enum ConsumerOrReader {
    /// A consumer and the messages that it has received. Requests refer to a message by its index
    /// (token).
    Consumer(Consumer<Bytes>, Vec<Message<Bytes>>),
    Reader(Reader<Bytes>),
}

impl ConsumerOrReader {
    async fn next(&mut self) -> Result<Value> {
        let (message, token) = match self {
            Self::Consumer(it, kept) => (it.receive().await?, kept.len()),
            Self::Reader(it) => (it.next().await?, 0),
        };
        let id = message.id().to_data();
        let described = json!({
            "token": token,
            "payload": BASE64_STANDARD.encode(message.payload()),
            "key": message.key(),
            "properties": message.properties().collect::<BTreeMap<_, _>>(),
            "position": format!("{}:{}", id.ledger_id, id.entry_id),
            "redeliveries": message.redelivery_count(),
        });
        if let Self::Consumer(_, kept) = self {
            kept.push(message);
        }
        Ok(described)
    }

    async fn serve(
        &mut self,
        request: &DriverRequest,
        transaction: Option<&Transaction>,
    ) -> Result<Value> {
        match (request.op.as_str(), self) {
            ("receive", source) => {
                let mut found = Vec::new();
                while found.len() < request.most {
                    let wait = Duration::from_millis(if found.is_empty() { 1000 } else { 2 });
                    match tokio::time::timeout(wait, source.next()).await {
                        Ok(message) => found.push(message?),
                        Err(_) => break,
                    }
                }
                return Ok(found.into());
            }
            ("settle", Self::Consumer(it, kept)) => {
                for &token in &request.tokens {
                    let message = kept.get(token).ok_or("no such token")?;
                    match (request.how.as_str(), transaction) {
                        ("cumulative", _) => it.ack_cumulative(message).await,
                        ("nack", _) => it.nack(message).await,
                        ("later", _) => {
                            it.reconsume_later(message, Duration::from_millis(100))
                                .await
                        }
                        (_, Some(transaction)) => transaction.ack(it, message).await,
                        (_, None) => it.ack(message).await,
                    }?;
                }
            }
            ("seek", Self::Consumer(it, _)) => it.seek(StartPosition::Time(1)).await?,
            ("seek", Self::Reader(it)) => it.seek(StartPosition::Time(1)).await?,
            ("unsubscribe", Self::Consumer(it, _)) => it.unsubscribe().await?,
            ("close", Self::Consumer(it, _)) => it.close().await?,
            ("close", Self::Reader(it)) => it.close().await?,
            (other, _) => return Err(format!("there is no request {other}").into()),
        }
        Ok(Value::Null)
    }
}

async fn serve(
    handles: &Mutex<HashMap<u64, DriverHandle>>,
    request: &DriverRequest,
) -> Result<Value> {
    fn cast<T: 'static>(handle: &Option<DriverHandle>) -> Result<&T> {
        Ok(handle
            .as_ref()
            .and_then(|it| it.downcast_ref())
            .ok_or("no such handle")?)
    }
    let mut table = handles.lock().await;
    let [target, client, transaction] =
        [request.handle, request.client, request.transaction].map(|it| table.get(&it).cloned());
    if ["close", "commit", "abort"].contains(&request.op.as_str()) {
        table.remove(&request.handle);
    }
    drop(table);
    let transaction = cast(&transaction).ok();
    if let Ok(source) = cast::<Mutex<ConsumerOrReader>>(&target) {
        return source.lock().await.serve(request, transaction).await;
    }
    let mut created: Option<DriverHandle> = None;
    match request.op.as_str() {
        "connect" => created = Some(Arc::new(Client::builder(&request.url).build().await?)),
        "open" => created = Some(open(cast(&client)?, request).await?),
        "begin" => {
            let begun =
                cast::<Client>(&client)?.begin_transaction(Duration::from_secs(request.timeout));
            created = Some(Arc::new(begun.await?));
        }
        "send" => return send(cast(&target)?, request, transaction).await,
        "commit" => cast::<Transaction>(&target)?.commit().await?,
        "abort" => cast::<Transaction>(&target)?.abort().await?,
        "close" => match cast::<Client>(&target) {
            Ok(client) => client.close(),
            Err(_) => cast::<Producer<Bytes>>(&target)?.close().await?,
        },
        other => return Err(format!("there is no request {other}").into()),
    }
    handles
        .lock()
        .await
        .extend(created.map(|it| (request.handle, it)));
    Ok(Value::Null)
}

fn main() -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let handles = Arc::new(Mutex::default());
    for line in std::io::stdin().lines() {
        let request: DriverRequest = serde_json::from_str(&line?)?;
        let handles = Arc::clone(&handles);
        runtime.spawn(async move {
            let answer = match serve(&handles, &request).await {
                Ok(value) => json!({ "id": request.id, "value": value }),
                Err(error) => json!({ "id": request.id, "error": format!("{error:?}") }),
            };
            println!("{answer}");
        });
    }
    Ok(())
}
