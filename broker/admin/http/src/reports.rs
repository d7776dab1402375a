//! Fetches topic responses whose size grows with the number of subscriptions and clients, such as
//! stats, and accounts for their memory.

use crate::ApiState;
use crate::pool::HttpMemoryReservation;
use crate::response::ApiError;
use futures_util::{StreamExt, stream};
use vela_control::ControlPlaneError;
use vela_engine::admin::{AdminResponse, ConsumerStats, InternalStats, TopicRequest, TopicStats};
use vela_engine::name::TopicName;

/// Maximum number of concurrent requests to the cores (engine threads) per admin call.
const AT_ONCE: usize = 64;
/// Approximate memory of a client's address and version, including their map entry.
const PEER_BYTES: usize = 192;

/// Sends each request to each topic, and returns the responses ordered by topic and then by
/// request. The responses count toward the memory limit until the returned reservation is dropped.
///
/// The responses' size is known only after they arrive. If there is no memory for them, they are
/// dropped, so that the call holds no memory while it waits, and are then requested again.
pub(super) async fn ask(
    api: &ApiState,
    names: &[TopicName],
    requests: &[TopicRequest],
) -> Result<(Vec<AdminResponse>, HttpMemoryReservation), ApiError> {
    let (pool, count) = (&api.answers, names.len() * requests.len());
    let (mut lease, mut has_waited) = (pool.empty(api.owner()), false);
    'again: loop {
        let mut coming = answers(api, names, requests);
        let (mut all, mut bytes) = (Vec::new(), 0);
        while let Some((index, answer)) = coming.next().await {
            let answer = answer?;
            bytes += size(&answer) as u64;
            all.push((index, answer));
            if has_waited {
                lease.grow_to(bytes)?;
            } else if !lease.try_grow_to(bytes) {
                let expected = (bytes / all.len() as u64 * count as u64).min(pool.size());
                drop((all, coming, lease));
                (lease, has_waited) = (pool.reserve(api.owner(), expected.max(bytes)).await?, true);
                continue 'again;
            }
        }
        lease.set(bytes);
        all.sort_unstable_by_key(|(index, _)| *index);
        return Ok((all.into_iter().map(|(_, answer)| answer).collect(), lease));
    }
}

/// Like [`ask`], for one request to one topic.
pub(super) async fn ask_one(
    api: &ApiState,
    name: &TopicName,
    request: TopicRequest,
) -> Result<(AdminResponse, HttpMemoryReservation), ApiError> {
    let (mut answers, lease) = ask(api, std::slice::from_ref(name), &[request]).await?;
    let missing = || AdminResponse::Failed("the topic has not answered".into());
    Ok((answers.pop().unwrap_or_else(missing), lease))
}

/// Returns a stream of the responses in arrival order, each with its request's index.
fn answers<'a>(
    api: &'a ApiState,
    names: &'a [TopicName],
    requests: &'a [TopicRequest],
) -> stream::BoxStream<'a, (usize, Result<AdminResponse, ControlPlaneError>)> {
    let asked = names
        .iter()
        .flat_map(move |name| requests.iter().map(move |request| (name, request)));
    let asked = asked
        .enumerate()
        .map(move |(index, (name, request))| async move {
            (index, api.cores.ask(name, request.clone()).await)
        });
    stream::iter(asked).buffer_unordered(AT_ONCE).boxed()
}

fn size(answer: &AdminResponse) -> usize {
    size_of::<AdminResponse>()
        + match answer {
            AdminResponse::Stats(stats) => stats_size(stats),
            AdminResponse::Internal(stats) => internal_size(stats),
            AdminResponse::Names(names) => names.iter().map(|name| entry(name, &())).sum(),
            _ => 0,
        }
}

/// Estimates the memory of one map entry, assuming that the map's nodes may be half empty.
fn entry<T>(name: &str, _: &T) -> usize {
    name.len() + 2 * size_of::<(String, T)>()
}

fn pairs(pairs: &[(String, String)]) -> usize {
    size_of_val(pairs)
        + pairs
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum::<usize>()
}

fn consumer_size(stats: &ConsumerStats) -> usize {
    let ranges = stats.key_ranges.as_deref().map_or(0, size_of_val);
    size_of_val(stats)
        + PEER_BYTES
        + stats.name.len()
        + pairs(&stats.metadata)
        + ranges
        + size_of_val(&*stats.draining)
}

/// Returns the approximate memory size of a topic's stats, in bytes.
pub(super) fn stats_size(stats: &TopicStats) -> usize {
    let publishers = stats
        .publishers
        .iter()
        .map(|it| size_of_val(it) + PEER_BYTES + it.name.len() + pairs(&it.metadata));
    let replicators = stats.replicators.iter().map(|(name, it)| entry(name, it));
    let subscriptions = stats.subscriptions.iter().map(|(name, it)| {
        entry(name, it)
            + pairs(&it.properties)
            + it.consumers.iter().map(consumer_size).sum::<usize>()
    });
    size_of_val(stats)
        + publishers
            .chain(replicators)
            .chain(subscriptions)
            .sum::<usize>()
}

fn internal_size(stats: &InternalStats) -> usize {
    let cursors = stats
        .cursors
        .iter()
        .map(|(name, it)| entry(name, it) + size_of_val(&*it.ranges));
    let properties = stats
        .properties
        .iter()
        .map(|(name, it)| entry(name, it) + it.len());
    size_of_val(stats) + size_of_val(&*stats.ledgers) + cursors.chain(properties).sum::<usize>()
}
