//! The reasons why a message with a receipt is not stored, or leaves a backlog without being
//! acknowledged by a consumer.

macro_rules! reasons {
    ($($reason:ident $name:literal $text:literal,)*) => {
        /// The reason why a message was discarded.
        #[derive(Copy, Clone, Eq, PartialEq, Debug)]
        pub enum Discard {
            $(#[doc = $text] $reason,)*
        }

        impl Discard {
            /// All reasons.
            pub const ALL: &[Discard] = &[$(Discard::$reason),*];

            /// Returns the reason's name in metrics and statistics.
            pub fn name(self) -> &'static str {
                match self {
                    $(Discard::$reason => $name,)*
                }
            }

            /// Returns a clause that explains the reason to the user.
            pub fn text(self) -> &'static str {
                match self {
                    $(Discard::$reason => $text,)*
                }
            }
        }
    };
}

reasons! {
    Duplicate "duplicate" "deduplication had already seen their sequence ids",
    Ttl "ttl" "they outlived the TTL",
    BacklogQuota "backlog_quota" "a backlog quota evicted them",
    Skipped "skipped" "an admin call skipped, expired or truncated them",
    Seek "seek" "a seek or a reset skipped them",
    SubscriptionDeleted "subscription_deleted" "their subscription or replicator was deleted",
    TopicDeleted "topic_deleted" "their topic was deleted",
    Selector "selector" "a selector rejected them",
    OtherCluster "other_cluster" "they were acknowledged in another cluster",
    IncompleteChunks "incomplete_chunks" "their message lacks some of its chunks",
    Unreadable "unreadable" "they were damaged, or given up",
    NonPersistent "non_persistent" "a non-persistent topic could not deliver them at once",
    Unclaimed "unclaimed" "no durable subscription claimed them in time",
    Unread "unread" "a reader did not read them in time",
    DiskSpace "disk_space" "the disk was filling up, and no durable subscription needed them",
}

impl Discard {
    /// Whether the messages were kept only for a first subscription or for a reader.
    pub(crate) fn is_of_unclaimed(self) -> bool {
        matches!(
            self,
            Discard::Unclaimed | Discard::Unread | Discard::DiskSpace
        )
    }
}

/// Counts of the messages that a topic or a core has discarded, by reason.
#[derive(Clone, Default, Debug)]
pub struct DiscardedMessageCounts([u64; Discard::ALL.len()]);

impl DiscardedMessageCounts {
    /// Returns the number of messages discarded for `reason`.
    pub fn count(&self, reason: Discard) -> u64 {
        self.0.get(reason as usize).copied().unwrap_or(0)
    }

    pub(crate) fn add(&mut self, reason: Discard, count: u64) {
        if let Some(total) = self.0.get_mut(reason as usize) {
            *total += count;
        }
    }

    /// Returns the discard reasons that have occurred, each with its count.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Discard, u64)> {
        let all = Discard::ALL.iter().copied().zip(self.0);
        all.filter(|(_, count)| *count > 0)
    }
}
