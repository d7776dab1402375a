//! One-off requests to brokers (lookups, partition counts, schemas, topic lists), and topic list
//! watchers.

use bytes::Bytes;
use vela_proto as proto;
use vela_proto::base_command::Type;
use vela_proto::command_get_topics_of_namespace::Mode;
use vela_proto::command_partitioned_topic_metadata_response::LookupType;
use vela_proto::{BaseCommand, ServerError};

use super::super::connection::base;
use super::super::event::{Answer, Event, TopicsChanged};
use super::super::lookup::{BrokerConnectStage, BrokerConnectState, ConnectionRequester};
use super::super::requests::PendingRequestKind;
use super::super::{CallKey, ConnKey, Nanos, Ticket, TransactionRequest, WatchKey};
use super::Machine;
use crate::error::{Error, Result};

/// A one-off request to a broker, such as a lookup or a schema request, that has not completed.
pub(super) struct PendingOneOffBrokerRequest {
    pub(super) way: BrokerConnectState,
    question: OneOffBrokerRequest,
}

impl PendingOneOffBrokerRequest {
    pub(super) fn lookup_topic(&self) -> Option<&str> {
        match &self.question {
            OneOffBrokerRequest::Broker { topic }
            | OneOffBrokerRequest::Coordinator { topic, .. } => Some(topic),
            _ => None,
        }
    }

    pub(super) fn coordinator(&self) -> Option<u64> {
        match &self.question {
            OneOffBrokerRequest::Coordinator { request, .. } => Some(request.coordinator()),
            _ => None,
        }
    }
}

pub(super) enum OneOffBrokerRequest {
    Partitions {
        topic: String,
        create: bool,
    },
    Topics(proto::CommandGetTopicsOfNamespace),
    Schema {
        topic: String,
        version: Option<Bytes>,
    },
    Register {
        topic: String,
        schema: proto::Schema,
    },
    Broker {
        topic: String,
    },
    Coordinator {
        topic: String,
        request: TransactionRequest,
    },
}

/// A watcher of the topics in a namespace that match a pattern.
pub(super) struct ClientTopicListWatcher {
    pub(super) way: BrokerConnectState,
    namespace: String,
    pattern: String,
    hash: Option<String>,
}

impl<S: Ticket> Machine<S> {
    /// Requests a topic's number of partitions, which is reported as [`Answer::Partitions`]. With
    /// `create`, the broker may auto-create the topic.
    pub fn partitions(&mut self, now: Nanos, topic: impl Into<String>, create: bool) -> CallKey {
        let topic = topic.into();
        self.call(now, OneOffBrokerRequest::Partitions { topic, create })
    }

    /// Requests the topics of a namespace (`tenant/namespace`), which are reported as
    /// [`Answer::Topics`].
    pub fn topics_of_namespace(
        &mut self,
        now: Nanos,
        namespace: impl Into<String>,
        mode: Mode,
        pattern: Option<String>,
        hash: Option<String>,
    ) -> CallKey {
        let question = proto::CommandGetTopicsOfNamespace {
            namespace: namespace.into(),
            mode: Some(mode as i32),
            topics_pattern: pattern,
            topics_hash: hash,
            ..Default::default()
        };
        self.call(now, OneOffBrokerRequest::Topics(question))
    }

    /// Requests a topic's schema, which is reported as [`Answer::Schema`]. Without `version`,
    /// requests the latest schema.
    pub fn get_schema(
        &mut self,
        now: Nanos,
        topic: impl Into<String>,
        version: Option<Bytes>,
    ) -> CallKey {
        let topic = topic.into();
        self.call(now, OneOffBrokerRequest::Schema { topic, version })
    }

    /// Registers a schema for a topic unless the broker has it. The version is reported as
    /// [`Answer::SchemaVersion`].
    pub fn get_or_create_schema(
        &mut self,
        now: Nanos,
        topic: impl Into<String>,
        schema: proto::Schema,
    ) -> CallKey {
        let topic = topic.into();
        self.call(now, OneOffBrokerRequest::Register { topic, schema })
    }

    /// Looks up the broker that serves a topic, which is reported as [`Answer::Broker`].
    pub fn lookup(&mut self, now: Nanos, topic: impl Into<String>) -> CallKey {
        let topic = topic.into();
        self.call(now, OneOffBrokerRequest::Broker { topic })
    }

    /// Watches the topics of a namespace whose names match `pattern` (PIP-145). [`Event::Topics`]
    /// first reports the full list, then the changes. `hash` is the hash of a list that the caller
    /// already has.
    pub fn watch_topics(
        &mut self,
        now: Nanos,
        namespace: impl Into<String>,
        pattern: impl Into<String>,
        hash: Option<String>,
    ) -> WatchKey {
        let key = WatchKey(self.next_key());
        let watch = ClientTopicListWatcher {
            way: BrokerConnectState::new(self.config.backoff, now, self.config.operation_timeout),
            namespace: namespace.into(),
            pattern: pattern.into(),
            hash,
        };
        self.watches.insert(key, watch);
        self.start_attach(now, ConnectionRequester::Watch(key));
        self.arm_way(ConnectionRequester::Watch(key));
        key
    }

    /// Closes a topic list watcher.
    pub fn close_watch(&mut self, now: Nanos, key: WatchKey) {
        let owner = ConnectionRequester::Watch(key);
        let Some(watch) = self.watches.remove(&key) else {
            return;
        };
        self.requests
            .forget(|request| request == PendingRequestKind::Open(owner));
        if let Some(conn) = watch.way.attached() {
            let close = proto::CommandWatchTopicListClose {
                request_id: self.requests.add(now, conn, PendingRequestKind::Ignored),
                watcher_id: key.0,
            };
            self.send_command(
                conn,
                &BaseCommand {
                    watch_topic_list_close: Some(close),
                    ..base(Type::WatchTopicListClose)
                },
            );
            self.notify_output(conn);
        }
    }

    pub(super) fn call(&mut self, now: Nanos, question: OneOffBrokerRequest) -> CallKey {
        let key = CallKey(self.next_key());
        let way = BrokerConnectState::new(self.config.backoff, now, self.config.operation_timeout);
        self.calls
            .insert(key, PendingOneOffBrokerRequest { way, question });
        self.start_attach(now, ConnectionRequester::Call(key));
        self.arm_way(ConnectionRequester::Call(key));
        key
    }

    /// Sends a request's command once its connection is ready.
    pub(super) fn ask(&mut self, now: Nanos, conn: ConnKey, key: CallKey) {
        let Some(call) = self.calls.get(&key) else {
            return;
        };
        let owner = ConnectionRequester::Call(key);
        let request_id = self
            .requests
            .add(now, conn, PendingRequestKind::Open(owner));
        let command = match &call.question {
            OneOffBrokerRequest::Partitions { topic, create } => BaseCommand {
                partition_metadata: Some(proto::CommandPartitionedTopicMetadata {
                    topic: topic.clone(),
                    request_id,
                    metadata_auto_creation_enabled: Some(*create),
                    ..Default::default()
                }),
                ..base(Type::PartitionedMetadata)
            },
            OneOffBrokerRequest::Topics(question) => BaseCommand {
                get_topics_of_namespace: Some(proto::CommandGetTopicsOfNamespace {
                    request_id,
                    ..question.clone()
                }),
                ..base(Type::GetTopicsOfNamespace)
            },
            OneOffBrokerRequest::Schema { topic, version } => BaseCommand {
                get_schema: Some(proto::CommandGetSchema {
                    request_id,
                    topic: topic.clone(),
                    schema_version: version.clone(),
                }),
                ..base(Type::GetSchema)
            },
            OneOffBrokerRequest::Register { topic, schema } => BaseCommand {
                get_or_create_schema: Some(proto::CommandGetOrCreateSchema {
                    request_id,
                    topic: topic.clone(),
                    schema: schema.clone(),
                    ..Default::default()
                }),
                ..base(Type::GetOrCreateSchema)
            },
            OneOffBrokerRequest::Coordinator { request, .. } => {
                self.coordinator_command(conn, request, request_id)
            }
            OneOffBrokerRequest::Broker { .. } => return,
        };
        self.send_command(conn, &command);
        self.place(owner, BrokerConnectStage::Opening { conn });
    }

    /// Completes a request and emits its result as an event.
    pub(super) fn answer(&mut self, key: CallKey, result: Result<Answer>) {
        if self.calls.remove(&key).is_some() {
            let owner = ConnectionRequester::Call(key);
            self.requests.forget(|r| {
                r == PendingRequestKind::Open(owner) || r == PendingRequestKind::Lookup(owner)
            });
            self.events.push_back(Event::Answer { call: key, result });
        }
    }

    pub(super) fn fail_watch(&mut self, key: WatchKey, error: Error) {
        if self.watches.remove(&key).is_some() {
            self.events
                .push_back(Event::WatchFailed { watch: key, error });
        }
    }

    pub(super) fn say_watch(&mut self, now: Nanos, conn: ConnKey, key: WatchKey) {
        let Some(watch) = self.watches.get(&key) else {
            return;
        };
        let offered = self
            .conns
            .get(&conn)
            .is_some_and(|c| c.features.supports_topic_watchers());
        let owner = ConnectionRequester::Watch(key);
        if !offered {
            let error = Error::Broker {
                code: ServerError::NotAllowedError,
                message: "the broker does not support topic list watchers".into(),
            };
            return self.fail_watch(key, error);
        }
        let command = proto::CommandWatchTopicList {
            request_id: self
                .requests
                .add(now, conn, PendingRequestKind::Open(owner)),
            watcher_id: key.0,
            namespace: watch.namespace.clone(),
            topics_pattern: watch.pattern.clone(),
            topics_hash: watch.hash.clone(),
        };
        self.send_command(
            conn,
            &BaseCommand {
                watch_topic_list: Some(command),
                ..base(Type::WatchTopicList)
            },
        );
        self.place(owner, BrokerConnectStage::Opening { conn });
    }

    /// Handles the broker's responses to one-off requests and its topic list watcher updates.
    pub(super) fn on_answer(
        &mut self,
        now: Nanos,
        conn: ConnKey,
        kind: Type,
        command: BaseCommand,
    ) {
        match kind {
            Type::PartitionedMetadataResponse => {
                let Some(answer) = command.partition_metadata_response else {
                    return;
                };
                let failed = answer.response() == LookupType::Failed;
                let result = if failed {
                    Err((answer.error(), answer.message.unwrap_or_default()))
                } else {
                    Ok(Answer::Partitions(answer.partitions.unwrap_or(0)))
                };
                self.answered(now, conn, answer.request_id, result);
            }
            Type::GetTopicsOfNamespaceResponse => {
                let Some(answer) = command.get_topics_of_namespace_response else {
                    return;
                };
                let (filtered, changed) = (answer.filtered(), answer.changed());
                let result = Answer::Topics {
                    topics: answer.topics,
                    filtered,
                    hash: answer.topics_hash,
                    changed,
                };
                self.answered(now, conn, answer.request_id, Ok(result));
            }
            Type::GetSchemaResponse => {
                let Some(answer) = command.get_schema_response else {
                    return;
                };
                let result = match (answer.error_code, answer.schema.clone()) {
                    (None, Some(schema)) => Ok(Answer::Schema {
                        schema,
                        version: answer.schema_version.unwrap_or_default(),
                    }),
                    (None, None) => Err((ServerError::UnknownError, "no schema in it".into())),
                    (Some(_), _) => {
                        let message = answer.error_message.clone().unwrap_or_default();
                        Err((answer.error_code(), message))
                    }
                };
                self.answered(now, conn, answer.request_id, result);
            }
            Type::GetOrCreateSchemaResponse => {
                let Some(answer) = command.get_or_create_schema_response else {
                    return;
                };
                let result = if answer.error_code.is_some() {
                    let message = answer.error_message.clone().unwrap_or_default();
                    Err((answer.error_code(), message))
                } else {
                    Ok(Answer::SchemaVersion(
                        answer.schema_version.unwrap_or_default(),
                    ))
                };
                self.answered(now, conn, answer.request_id, result);
            }
            Type::WatchTopicListSuccess => {
                if let Some(answer) = command.watch_topic_list_success
                    && let Some(PendingRequestKind::Open(ConnectionRequester::Watch(key))) =
                        self.requests.take(conn, answer.request_id)
                    && let Some(watch) = self.watches.get_mut(&key)
                {
                    watch.way.succeeded(conn);
                    let known = watch.hash.as_ref() == Some(&answer.topics_hash);
                    watch.hash = Some(answer.topics_hash);
                    if !known {
                        self.events.push_back(Event::Topics {
                            watch: key,
                            change: TopicsChanged::All(answer.topic),
                        });
                    }
                }
            }
            Type::WatchTopicUpdate => {
                if let Some(update) = command.watch_topic_update {
                    let key = WatchKey(update.watcher_id);
                    if let Some(watch) = self.watches.get_mut(&key)
                        && watch.way.attached() == Some(conn)
                    {
                        watch.hash = Some(update.topics_hash);
                        self.events.push_back(Event::Topics {
                            watch: key,
                            change: TopicsChanged::Some {
                                added: update.new_topics,
                                removed: update.deleted_topics,
                            },
                        });
                    }
                }
            }
            _ => {}
        }
    }

    fn answered(
        &mut self,
        now: Nanos,
        conn: ConnKey,
        request_id: u64,
        result: Result<Answer, (ServerError, String)>,
    ) {
        let Some(PendingRequestKind::Open(ConnectionRequester::Call(key))) =
            self.requests.take(conn, request_id)
        else {
            return;
        };
        match result {
            Ok(answer) => self.answer(key, Ok(answer)),
            Err((code, message)) => {
                let error = Error::Broker { code, message };
                self.attach_failed(now, ConnectionRequester::Call(key), error);
            }
        }
    }
}
