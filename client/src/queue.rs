//! Consumes a scalable topic as a queue, with a Shared subscription on each of its segments
//! (internal topics), including the sealed ones that no longer get new messages.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use vela_proto::ServerError;

use crate::client::Client;
use crate::core::WatchKey;
use crate::core::consumer::{ConsumerConfig, SubscriptionType};
use crate::driver::TopicWatchUpdate;
use crate::error::{Error, Result};
use crate::multi::PartitionConsumerSet;
use crate::part::PartitionConsumer;
use crate::topic::TopicName;

/// Interval between checks for failed consumers of a scalable topic's segments.
const RETRY_PERIOD: Duration = Duration::from_secs(1);

/// Maximum number of queued notifications that a scalable topic's layout has changed. Further ones
/// are dropped, because any notification makes the consumer read the latest layout.
const MAX_NOTICES: usize = 16;

/// Keeps a consumer's internal consumers in sync with the segments of one scalable topic.
struct SegmentLayoutWatcher {
    client: Client,
    session: WatchKey,
    notices: mpsc::Receiver<TopicWatchUpdate>,
    /// The names of the scalable topic's segments for which a consumer is open.
    open: BTreeSet<String>,
    /// The highest epoch (version number) of the scalable topic's layout seen so far.
    epoch: u64,
}

/// Subscribes to a topic's partitions, or to a scalable topic's segments, and waits until they are
/// ready. For a scalable topic, returns the task that follows changes of its layout.
pub(crate) async fn add_topic(
    client: &Client,
    parts: &Arc<PartitionConsumerSet>,
    topic: &TopicName,
) -> Result<Option<AbortHandle>> {
    if !topic.is_scalable() {
        return parts.add(topic, true, false).await.map(|()| None);
    }
    check(parts.config(), topic)?;
    if !parts.add_scalable(topic) {
        return Ok(None);
    }
    let mut follower = SegmentLayoutWatcher::start(client, topic)?;
    follower.changed().await?;
    for part in follower.update(parts, false)? {
        match part.ready().await {
            // A sealed segment of the scalable topic may have been deleted just now.
            Ok(())
            | Err(Error::Broker {
                code: ServerError::TopicNotFound,
                ..
            }) => {}
            Err(error) => return Err(error),
        }
    }
    let task = follower.run(Arc::downgrade(parts));
    Ok(Some(client.shared().runtime.spawn(task).abort_handle()))
}

fn check(config: &ConsumerConfig, topic: &TopicName) -> Result<()> {
    let wanted = match config.subscription_type {
        _ if !config.durable => "a reader or a non-durable subscription".to_owned(),
        SubscriptionType::Shared => return Ok(()),
        other => format!("the type {other:?}"),
    };
    Err(Error::Config {
        setting: "topic",
        value: topic.to_string(),
        reason: format!(
            "this client consumes a scalable topic only as a queue: use a durable Shared subscription, not {wanted}"
        ),
    })
}

impl SegmentLayoutWatcher {
    fn start(client: &Client, topic: &TopicName) -> Result<Self> {
        let (shared, (sender, notices)) = (client.shared(), mpsc::channel(MAX_NOTICES));
        let session = shared.with(|inner, now| {
            if shared.is_closed() {
                return Err(Error::Closed("the client"));
            }
            let session = inner.machine.follow_layout(now, topic.as_str(), None)?;
            inner.watches.insert(session, sender);
            Ok(session)
        })?;
        Ok(Self {
            client: client.clone(),
            session,
            notices,
            open: BTreeSet::new(),
            epoch: 0,
        })
    }

    async fn changed(&mut self) -> Result<()> {
        let notice = self.notices.recv().await;
        notice.ok_or(Error::Closed("the scalable topic"))?.map(drop)
    }

    async fn run(mut self, parts: Weak<PartitionConsumerSet>) {
        loop {
            let notice = tokio::time::timeout(RETRY_PERIOD, self.changed()).await;
            let Some(parts) = parts.upgrade() else {
                return;
            };
            let notice = notice.unwrap_or_else(|_| {
                self.forget_ended(&parts);
                Ok(())
            });
            if let Err(error) = notice.and_then(|()| self.update(&parts, true)) {
                self.open.iter().for_each(|name| parts.remove_part(name));
                return parts.inbox().end(error);
            }
        }
    }

    /// Removes the failed consumers of a scalable topic's segments so that the next update reopens
    /// them, and requests the layout again to check that the topic still exists.
    fn forget_ended(&mut self, parts: &PartitionConsumerSet) {
        for part in parts.all() {
            if let Some(error) = part.ended()
                && self.open.remove(&*part.topic)
            {
                tracing::warn!(topic = %part.topic, %error, "the consumer of a segment has ended");
                parts.remove_part(&part.topic);
                self.client
                    .shared()
                    .with(|inner, now| inner.machine.refresh_layout(now, self.session));
            }
        }
    }

    /// Applies a scalable topic's latest layout and returns the consumers opened for its new
    /// segments. If `later` is set, they start at the earliest message.
    fn update(
        &mut self,
        parts: &PartitionConsumerSet,
        later: bool,
    ) -> Result<Vec<Arc<PartitionConsumer>>> {
        let Some(layout) = self
            .client
            .shared()
            .look(|machine| machine.layout(self.session))
        else {
            return Ok(Vec::new()); // The session has ended, and the next notice says why.
        };
        // Close the consumers of unlisted segments only if the layout is not outdated, because a
        // lagging broker does not know the scalable topic's newest segments.
        if layout.epoch >= self.epoch {
            self.epoch = layout.epoch;
            let listed: BTreeSet<&String> = layout.segments().map(|it| &it.topic).collect();
            for name in self.open.iter().filter(|name| !listed.contains(name)) {
                parts.remove_part(name);
            }
            self.open.retain(|name| listed.contains(name));
        }
        let new = Vec::from_iter(
            layout
                .segments()
                .filter(|it| !self.open.contains(&it.topic)),
        );
        if new.is_empty() {
            return Ok(Vec::new());
        }
        self.open.extend(new.iter().map(|it| it.topic.clone()));
        parts.add_segments(&new, later)
    }
}

impl Drop for SegmentLayoutWatcher {
    fn drop(&mut self) {
        self.client.shared().with(|inner, _| {
            inner.watches.remove(&self.session);
            inner.machine.close_layout(self.session);
        });
    }
}
