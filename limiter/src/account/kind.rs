//! The categories of memory that the broker-wide memory account distinguishes.

macro_rules! kinds {
    ($( $(#[doc = $doc:literal])+ $kind:ident = $name:literal, )+) => {
        /// A category of memory use.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind {
            $( $(#[doc = $doc])+ $kind, )+
        }

        impl Kind {
            /// All memory categories, in the order of their declaration.
            pub const ALL: [Self; [$($name),+].len()] = [$(Self::$kind),+];

            /// Returns the memory category's name in metrics.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $( Self::$kind => $name, )+
                }
            }
        }
    };
}

kinds! {
    /// All buffers that [`BufferMemory`](crate::BufferMemory) counts: inbound frames, log blocks,
    /// the read cache, socket output and TLS.
    Buffers = "buffers",
    /// Connections and their pending requests.
    Connections = "connections",
    /// Connected producers.
    Producers = "producers",
    /// Connected consumers.
    Consumers = "consumers",
    /// Topics that are loaded in memory, and their subscriptions.
    Topics = "topics",
    /// The state of unloaded topics that is kept in memory in compact encoded form.
    PackedTopics = "packed_topics",
    /// The small record that each unloaded topic keeps in memory, with its name and a summary of
    /// its state.
    IdleTopics = "idle_topics",
    /// The in-memory index that locates each topic's entries in the broker's log.
    Index = "index",
    /// Names and properties of loaded topics and subscriptions.
    Properties = "properties",
    /// The producer names and sequence ids kept for deduplication.
    ProducerNames = "producer_names",
    /// Individual acknowledgments.
    Acknowledgments = "acknowledgments",
    /// The tracking of entries that are unacknowledged, delayed or due for redelivery, and copies of
    /// non-persistent messages on their way to consumers.
    Deliveries = "deliveries",
    /// Open transactions, and the records of aborted transactions.
    Transactions = "transactions",
    /// Tenants, namespaces, policies and the other metadata.
    Metadata = "metadata",
    /// Cached schemas, and requests that wait for the schema registry.
    Schemas = "schemas",
    /// Watchers of topic lists and of scalable topic layouts.
    Watchers = "watchers",
    /// The per-key lookup tables of running topic compactions.
    Compaction = "compaction",
    /// Copies of topic and cursor state that are being written to disk as a snapshot (checkpoint).
    Checkpoints = "checkpoints",
    /// The requests, responses and sockets of the web port.
    Web = "web",
    /// Kernel memory used for the process, mostly socket buffers.
    Kernel = "kernel",
    /// The part of the process's measured memory that no other category explains.
    Other = "other",
}

impl Kind {
    /// Returns whether memory of this category holds persisted state, so that writing its on-disk
    /// snapshot (checkpoint), or a startup, needs a second copy of it.
    pub(super) const fn is_stored(self) -> bool {
        matches!(
            self,
            Self::PackedTopics
                | Self::Properties
                | Self::ProducerNames
                | Self::Acknowledgments
                | Self::Transactions
                | Self::Metadata
        )
    }

    /// Returns whether clients need memory of this kind in order to free other memory, for example
    /// by consuming a backlog.
    pub(super) const fn brings_relief(self) -> bool {
        matches!(
            self,
            Self::Connections | Self::Consumers | Self::Deliveries | Self::Web
        )
    }
}
