//! The broker without sockets, disks or clocks: plain behaviour tests, and a simulation from a seed.

#![allow(
    unreachable_pub,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

mod access;
mod ack_runs;
mod ack_writes;
mod actor;
mod actor_responses;
mod authentication;
mod authorization;
mod backlog_sizes;
mod backup;
mod brokers;
mod captured;
mod catalogs;
mod checkpoints;
mod chunks;
mod client_workarounds;
mod clocks;
mod cluster;
mod compaction;
mod connection_moves;
mod consume;
mod counters;
mod dedup;
mod dedup_batches;
mod deep_backlog;
mod delayed;
mod diagnosis;
mod discards;
mod dispatch_rates;
mod entry_metadata;
mod expiry;
mod failover;
mod fairness;
mod full_disk;
mod gauges;
mod hidden_entries;
mod holes;
mod idle_topics;
mod inactive;
mod inactive_empty;
mod jobs;
mod keep_alive;
mod keepers;
mod key_shared;
mod lapses;
mod last_message;
mod layouts;
mod limits;
mod marks;
mod memory;
mod merging;
mod metrics;
mod migration;
mod model;
mod moving;
mod names;
mod non_persistent;
mod non_persistent_runs;
mod offload;
mod output;
mod pacing;
mod permits;
mod policies;
mod pressure;
mod producer_runs;
mod publish;
mod purging;
mod quotas;
mod races;
mod rates;
mod readers;
mod regions;
mod replicated_subscriptions;
mod replicator_cursors;
mod replicators;
mod resends;
mod restart;
mod retention;
mod retention_runs;
mod round_robin;
mod runs;
mod schemas;
mod segments;
mod selectors;
mod shards;
mod sim;
mod start_positions;
mod storm;
mod strings;
mod subscription_expiry;
mod terminate;
mod topic_model;
mod transactions;
mod truncate;
mod unclaimed;
mod unreadable;
mod uploads;
mod watching;
