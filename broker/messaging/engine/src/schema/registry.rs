//! The schema registry of one core: it answers requests for the schema ids that the core coordinates.
//!
//! Versions are read from the metadata store on demand and cached while there is room. One new version of an id is stored at
//! a time, so that two producers with the same new schema get one version. Requests that the stored versions can answer do not
//! wait for that. A new version is returned only when the store has it.

mod pending;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use vela_limiter::{Charge, FixedShares, Kind, Owner};
use vela_proto::ServerError;

use self::pending::{
    NewSchemaVersion, PendingSchemaRead, PendingSchemaWrite, SchemaReadState, SchemaRequestQueue,
};
pub(crate) use super::answers::{asked_version, got, got_or_created};
use super::cache::SchemaCache;
use super::decision::{SchemaRequestAction, check_deleted, decide};
use super::request::{SchemaCheckResult, SchemaQuery, SchemaRequest, SchemaRequester};
use super::{SchemaCheck, SchemaCheckStep, SchemaId, SchemaPolicy, SchemaRecord, StoredSchema};
use crate::base::cost;
use crate::base::error_code;
use crate::base::time::Now;
use crate::context::{EngineContext, MetadataRequest, MetadataWriteError, MetadataWriteRequester};
use crate::message::{SessionMessage, ShardMessage};
use vela_base::invariant::broken;

/// Maximum number of pending schema requests per core. Further requests are rejected.
const MAX_WAITING: usize = 4096;
/// Maximum total size of the schemas in pending requests, in bytes.
const MAX_WAITING_BYTES: usize = 64 << 20;
/// Maximum bytes of cached schema versions per core. All cores together keep at most a sixteenth of the memory that the broker aims to stay
/// within.
const MAX_KEPT: usize = 32 << 20;
/// Maximum attempts at a metadata compare-and-set that conflicts with other changes of the schema.
const MAX_TRIES: u32 = 8;
/// Maximum number of version numbers searched backward for the last version of a deleted schema.
const REPEATED_DELETIONS: u64 = 16;

/// The schema registry of one core, which serves the schema ids that the core coordinates.
#[derive(Debug, Default)]
pub(crate) struct PerCoreSchemaRegistry {
    cache: SchemaCache,
    busy: BTreeMap<SchemaId, PendingSchemaRead>,
    writes: BTreeMap<SchemaId, PendingSchemaWrite>,
    tokens: BTreeMap<u64, SchemaId>,
    next_token: u64,
    /// The memory charge for the cached schema versions.
    charge: Charge,
    waiting: FixedShares<MAX_WAITING>,
    waiting_bytes: FixedShares<MAX_WAITING_BYTES>,
}

impl PerCoreSchemaRegistry {
    pub(crate) fn ask(&mut self, cx: &mut EngineContext, request: SchemaRequest, now: Now) {
        let (owner, bytes) = (cost::owner_of(request.id.as_str()), request.bytes());
        if !self.waiting.allows(owner, 1) || !self.waiting_bytes.allows(owner, bytes) {
            let text = format!(
                "{} schema requests are pending, with {} bytes of schemas; the limits are {MAX_WAITING} requests and {MAX_WAITING_BYTES} bytes. Try again",
                self.waiting.total(),
                self.waiting_bytes.total()
            );
            return answer(cx, &request, Err((error_code::TEMPORARY, text)));
        }
        let asker = asker(&request.id);
        if let Err(cause) = cx
            .account
            .admit(Kind::Consumers, asker, request.parsed_bytes())
        {
            return answer(cx, &request, Err(cost::refusal(cause)));
        }
        self.waiting.take(owner, 1);
        self.waiting_bytes.take(owner, bytes);
        let charge = cx.account.charge(Kind::Schemas, asker, bytes as u64);
        let id = request.id.clone();
        self.work(cx, id, VecDeque::from([(request, charge)]), 0, now);
    }

    /// Hands the next step of a check to another thread, and makes the requests for that schema wait for it.
    fn check(
        &mut self,
        cx: &mut EngineContext,
        id: SchemaId,
        check: SchemaCheck,
        waiting: SchemaRequestQueue,
        tries: u32,
    ) {
        let Some(known) = self.cache.get(&id) else {
            return self.read(cx, id, Vec::new(), waiting, tries);
        };
        let (edition, versions) = (known.edition, known.record.versions().clone());
        let bytes = versions.size() as u64;
        cx.effects.schema_steps.push(SchemaCheckStep {
            tenant: cost::owner_of(id.as_str()),
            _charge: cx.account.charge(Kind::Schemas, asker(&id), bytes),
            token: self.wait(id, SchemaReadState::Checking, waiting, tries),
            edition,
            check,
            versions,
        });
    }

    /// Continues after a step. The check starts again if the versions have changed meanwhile.
    pub(crate) fn checked(&mut self, cx: &mut EngineContext, step: SchemaCheckStep, now: Now) {
        let Some((id, busy)) = self.take(step.token) else {
            return broken!("schema check {} is unknown", step.token);
        };
        self.cache.with(&id, |known| {
            if known.edition == step.edition {
                known.remember(step.check);
            }
        });
        self.work(cx, id, busy.waiting, busy.tries, now);
    }

    /// Answers the requests for one schema in order, until one has to wait for the metadata store or for a check.
    fn work(
        &mut self,
        cx: &mut EngineContext,
        id: SchemaId,
        mut waiting: SchemaRequestQueue,
        mut tries: u32,
        now: Now,
    ) {
        if let Some(busy) = self.busy.get_mut(&id) {
            return busy.waiting.append(&mut waiting);
        }
        while let Some((request, _)) = waiting.front() {
            let policy = policy_for(cx, request);
            let decide = |it: &mut _| decide(&cx.account, policy, request, it, now);
            let Some(decision) = self.cache.with(&id, decide) else {
                return self.read(cx, id, Vec::new(), waiting, tries);
            };
            match decision {
                decision
                    if let Some(write) =
                        self.writes.get_mut(&id).filter(|it| it.delays(&decision)) =>
                {
                    write.waiting.extend(waiting.pop_front());
                    continue;
                }
                SchemaRequestAction::Store(versions, version) => {
                    let known = self.cache.get(&id);
                    let Some((known, expected)) = known.zip(known.and_then(|it| it.stored)) else {
                        // Read the schema's record first, because a compare-and-set needs its version in the metadata store.
                        return self.read(cx, id, Vec::new(), waiting, tries);
                    };
                    if tries < MAX_TRIES {
                        let change = known.record.change(&versions, expected);
                        let new = NewSchemaVersion {
                            version,
                            change,
                            copied: 0,
                            expected,
                        };
                        let first = SchemaRequestQueue::from_iter(waiting.pop_front());
                        self.store(cx, id.clone(), new, first, tries + 1);
                        continue;
                    }
                    let text = "The topic's schema keeps changing; try again".to_owned();
                    answer(cx, request, Err((error_code::TEMPORARY, text)));
                }
                SchemaRequestAction::Fetch(version, key) => {
                    self.fetch(cx, id, (version, key), waiting, tries);
                    break;
                }
                SchemaRequestAction::Schema(found) => answer_schema(cx, request, found),
                SchemaRequestAction::Answer(decided) => answer(cx, request, decided),
                SchemaRequestAction::Check(check) => {
                    self.check(cx, id, check, waiting, tries);
                    break;
                }
            }
            self.done(waiting.pop_front());
            tries = 0;
        }
        self.shrink(cx);
    }

    /// Starts reading an earlier schema version from the metadata store, and makes the requests for
    /// that schema wait for it.
    fn fetch(
        &mut self,
        cx: &mut EngineContext,
        id: SchemaId,
        (version, key): (u64, String),
        waiting: SchemaRequestQueue,
        tries: u32,
    ) {
        let state = SchemaReadState::Fetching(version, key.clone());
        let token = self.wait(id, state, waiting, tries);
        cx.effects.metadata_reads.push((token, key));
    }

    fn done(&mut self, request: Option<(SchemaRequest, Charge)>) {
        if let Some((request, _)) = request {
            let owner = cost::owner_of(request.id.as_str());
            self.waiting.give_back(owner, 1);
            self.waiting_bytes.give_back(owner, request.bytes());
        }
    }

    /// Makes the requests for one schema wait for the metadata store. Returns the token of the metadata request.
    fn wait(
        &mut self,
        id: SchemaId,
        state: SchemaReadState,
        waiting: SchemaRequestQueue,
        tries: u32,
    ) -> u64 {
        self.next_token += 1;
        self.tokens.insert(self.next_token, id.clone());
        let busy = PendingSchemaRead {
            state,
            tries,
            waiting,
        };
        self.busy.insert(id, busy);
        self.next_token
    }

    fn read(
        &mut self,
        cx: &mut EngineContext,
        id: SchemaId,
        copied: Vec<String>,
        waiting: SchemaRequestQueue,
        tries: u32,
    ) {
        if let Some(busy) = self.busy.get_mut(&id) {
            // A schema write conflicted while a metadata read was in flight, so wait for that read.
            busy.waiting.extend(waiting);
            if let SchemaReadState::Reading { stale, copied: all } = &mut busy.state {
                *stale = true;
                all.extend(copied);
            }
            return;
        }
        let (key, stale) = (id.key(), false);
        let token = self.wait(
            id,
            SchemaReadState::Reading { stale, copied },
            waiting,
            tries,
        );
        cx.effects.metadata_reads.push((token, key));
    }

    /// Makes the next metadata write for storing a new schema version.
    fn store(
        &mut self,
        cx: &mut EngineContext,
        id: SchemaId,
        new: NewSchemaVersion,
        waiting: SchemaRequestQueue,
        tries: u32,
    ) {
        let ((key, value), expected) = match new.change.copies.get(new.copied) {
            Some(copy) => (copy.clone(), None),
            None => ((id.key(), new.change.record.clone()), Some(new.expected)),
        };
        self.next_token += 1;
        let token = self.next_token;
        self.tokens.insert(token, id.clone());
        self.writes.insert(
            id,
            PendingSchemaWrite {
                new,
                tries,
                waiting,
            },
        );
        cx.effects.metadata.push(MetadataRequest {
            token: MetadataWriteRequester::Schema(token),
            key,
            value: Some(value),
            expected,
        });
    }

    /// Handles an earlier schema version that was read for the first waiting request.
    fn fetched(
        &mut self,
        cx: &mut EngineContext,
        (id, key): (&SchemaId, &str),
        found: Option<StoredSchema>,
        waiting: &mut SchemaRequestQueue,
    ) {
        match waiting.front() {
            Some((request, _))
                if matches!(request.query, SchemaQuery::Get(_) | SchemaQuery::GetLive(_)) =>
            {
                answer_schema(cx, request, found);
                self.done(waiting.pop_front());
            }
            Some((
                request @ SchemaRequest {
                    query: SchemaQuery::Consume { schema, .. },
                    ..
                },
                _,
            )) if self.deleted(id, key).is_some() => {
                answer(cx, request, check_deleted(policy(cx, id), schema, found));
                self.done(waiting.pop_front());
            }
            _ => self.cache.fill(id, key, found),
        }
    }

    /// Returns the cached schema record if the schema is deleted, unless metadata key `key` is being read to fill in the record's missing
    /// versions.
    fn deleted(&mut self, id: &SchemaId, key: &str) -> Option<&SchemaRecord> {
        let record = &self.cache.get(id)?.record;
        (record.last_deleted().is_some() && record.missing().is_none_or(|it| it.1 != key))
            .then_some(record)
    }

    /// Returns the next earlier version number, and its metadata key, at which to look for the last version of a deleted schema. Each
    /// repeated deletion has used up a version number.
    fn before_deletion(&mut self, id: &SchemaId, version: u64, key: &str) -> Option<(u64, String)> {
        let record = self.deleted(id, key)?;
        let earlier = version
            .checked_sub(1)
            .filter(|it| it + REPEATED_DELETIONS >= record.versions().next())?;
        Some((earlier, record.key_of(earlier)?))
    }

    /// Removes and returns the pending read that belongs to a metadata request's `token`.
    fn take(&mut self, token: u64) -> Option<(SchemaId, PendingSchemaRead)> {
        self.busy.remove_entry(&self.tokens.remove(&token)?)
    }

    /// Handles the result of a metadata read: the value and its version, or `None` if the key is
    /// missing.
    pub(crate) fn read_done(
        &mut self,
        cx: &mut EngineContext,
        token: u64,
        result: Result<Option<(Bytes, u64)>, String>,
        now: Now,
    ) {
        let Some((id, busy)) = self.take(token) else {
            return broken!("the metadata store answers schema request {token}, which is unknown");
        };
        let (mut waiting, tries) = (busy.waiting, busy.tries);
        let read = match (busy.state, result) {
            (_, Err(text)) => return self.fail(cx, waiting, error_code::TEMPORARY, &text),
            (SchemaReadState::Checking, _) => {
                broken!("schema request {token} reads nothing");
                Ok(())
            }
            (SchemaReadState::Reading { stale, copied }, _) if stale => {
                return self.read(cx, id, copied, waiting, tries);
            }
            (SchemaReadState::Reading { copied, .. }, Ok(found)) => {
                let (value, stored) = found.unwrap_or_default();
                SchemaRecord::read(id.clone(), value).map(|record| {
                    let leftovers = copied
                        .into_iter()
                        .filter(|it| record.is_leftover(it, stored));
                    let delete =
                        |key| MetadataRequest::deletion(MetadataWriteRequester::Leftover, key);
                    cx.effects.metadata.extend(leftovers.map(delete));
                    self.cache.keep(record, Some(stored));
                })
            }
            (SchemaReadState::Fetching(version, key), Ok(None))
                if waiting
                    .front()
                    .is_some_and(|it| matches!(it.0.query, SchemaQuery::Consume { .. }))
                    && let Some((earlier, key)) = self.before_deletion(&id, version, &key) =>
            {
                return self.fetch(cx, id, (earlier, key), waiting, tries);
            }
            (SchemaReadState::Fetching(version, key), Ok(found)) => {
                let found = found.map(|(value, _)| SchemaRecord::read_version(version, value));
                found
                    .transpose()
                    .map(|found| self.fetched(cx, (&id, &key), found, &mut waiting))
            }
        };
        if let Err(error) = read {
            tracing::error!(schema = %id, %error, "a schema of the metadata store cannot be read");
            return self.fail(
                cx,
                waiting,
                ServerError::IncompatibleSchema,
                &error.to_string(),
            );
        }
        self.work(cx, id, waiting, tries, now);
    }

    /// Handles the result of a metadata write. `Ok(false)` means that a concurrent change won the
    /// compare-and-set.
    pub(crate) fn store_done(
        &mut self,
        cx: &mut EngineContext,
        token: u64,
        result: Result<bool, MetadataWriteError>,
        now: Now,
    ) {
        let Some((id, write)) = self
            .tokens
            .remove(&token)
            .and_then(|id| self.writes.remove_entry(&id))
        else {
            return broken!("the metadata store answers schema write {token}, which is unknown");
        };
        let PendingSchemaWrite {
            mut new,
            tries,
            mut waiting,
        } = write;
        let decided = match result {
            Ok(true) if new.copied < new.change.copies.len() => {
                new.copied += 1;
                return self.store(cx, id, new, waiting, tries);
            }
            Ok(true) => {
                // If the metadata change notification has already arrived, the cache has the schema record that was just written, or a
                // newer one.
                if self.cache.get(&id).is_some_and(|it| it.stored.is_some()) {
                    self.cache.remove(&id);
                }
                Ok(Some(new.version))
            }
            Ok(false) => {
                let copied = new.change.copies.into_iter().map(|(key, _)| key);
                return self.read(cx, id, copied.collect(), waiting, tries);
            }
            Err(MetadataWriteError::Refused(text)) => {
                let text = format!("The schema cannot be stored: {text}");
                Err((ServerError::IncompatibleSchema, text))
            }
            Err(MetadataWriteError::NotMade(text) | MetadataWriteError::Failed(text)) => {
                self.cache.remove(&id);
                return self.fail(cx, waiting, error_code::TEMPORARY, &text);
            }
        };
        if let Some((request, _)) = waiting.front() {
            answer(cx, request, decided);
        }
        self.done(waiting.pop_front());
        self.work(cx, id, waiting, 0, now);
    }

    fn fail(
        &mut self,
        cx: &mut EngineContext,
        waiting: SchemaRequestQueue,
        code: ServerError,
        text: &str,
    ) {
        for request in waiting {
            answer(cx, &request.0, Err((code, text.into())));
            self.done(Some(request));
        }
    }

    /// Updates the schema cache after a key of the metadata store was changed, by this core or any other writer.
    pub(crate) fn changed(&mut self, key: &str, value: Option<&Bytes>) {
        if let (Some(id), None) = (SchemaId::from_version_key(key), value) {
            // Drop the cached schema, because no producer may get a schema version that has been erased from the metadata store.
            self.cache.remove(&id);
        }
        let Some(id) = SchemaId::from_key(key) else {
            return;
        };
        if let Some(busy) = self.busy.get_mut(&id)
            && let SchemaReadState::Reading { stale, .. } = &mut busy.state
        {
            *stale = true;
        }
        if self.cache.get(&id).is_some() {
            match SchemaRecord::read(id.clone(), value.cloned().unwrap_or_default()) {
                Ok(record) => self.cache.keep(record, None),
                Err(_) => drop(self.cache.remove(&id)),
            }
        }
    }

    /// Evicts cached schemas down to the cache limit, which shrinks under memory pressure, and
    /// updates the memory charge. Schemas with a pending read or write stay cached, because their
    /// changes must be noticed.
    pub(crate) fn shrink(&mut self, cx: &EngineContext) {
        if self.cache.bytes() > 0 {
            let limit = cx.account.part(16 * u64::from(cx.cores), MAX_KEPT as u64);
            let limit = cx.account.left_for_buffers(limit) as usize;
            self.cache.evict(limit, |id| {
                self.busy.contains_key(id) || self.writes.contains_key(id)
            });
        }
        let bytes = self.cache.bytes() as u64;
        if self.charge.bytes() != bytes {
            self.charge = cx.account.charge(Kind::Schemas, Owner::BROKER, bytes);
        }
    }
}

/// Returns the memory budget against which a schema request counts. This is the budget reserved for
/// the tenant's consumers, because consumers need schemas even when the tenant is otherwise out of
/// memory.
pub(super) fn asker(id: &SchemaId) -> Owner {
    Owner::consumers_of(cost::tenant_of(id.as_str()))
}

fn policy_for(cx: &EngineContext, request: &SchemaRequest) -> SchemaPolicy {
    let mut policy = policy(cx, &request.id);
    if let SchemaQuery::Replicate(_) = request.query {
        let policies = cx
            .metadata
            .schema_policies(&request.id, &cx.settings.policies);
        policy.auto_update |= policies.replicator_schemas;
    }
    policy
}

/// Returns the effective schema policy for the topic with this schema id.
pub(crate) fn policy(cx: &EngineContext, id: &SchemaId) -> SchemaPolicy {
    let policies = cx.metadata.schema_policies(id, &cx.settings.policies);
    SchemaPolicy {
        strategy: policies.schema_strategy,
        auto_update: policies.schema_updates,
        enforced: policies.schema_enforced,
    }
}

/// Posts a request to the core that coordinates its schema id.
pub(crate) fn post_request(cx: &mut EngineContext, request: Box<SchemaRequest>) {
    let core = cx
        .routing
        .coordinator(request.id.shard(cx.routing.shards()));
    cx.post(core, crate::message::CpuCoreMessage::Schema(request));
}

/// Rejects a schema request that has not reached the schema registry.
pub(crate) fn refuse_request(
    cx: &mut EngineContext,
    request: &SchemaRequest,
    error: (ServerError, String),
) {
    answer(cx, request, Err(error));
}

/// Sends the result of a schema request to the requester.
fn answer(cx: &mut EngineContext, request: &SchemaRequest, decided: SchemaCheckResult) {
    match request.requester {
        SchemaRequester::Opening { route, client } => {
            cx.post_to_shard(route, ShardMessage::SchemaDecided { client, decided });
        }
        SchemaRequester::Session {
            session,
            request_id,
        } => {
            let command = match &request.query {
                SchemaQuery::Get(_) | SchemaQuery::GetLive(_) => {
                    got(request_id, None, decided.err())
                }
                _ => got_or_created(request_id, decided),
            };
            let command = Box::new(command);
            cx.post_to_session(session, SessionMessage::SchemaAnswer { session, command });
        }
    }
}

fn answer_schema(cx: &mut EngineContext, request: &SchemaRequest, found: Option<StoredSchema>) {
    let Some(found) = found else {
        let which = match request.query {
            SchemaQuery::Get(Some(version)) => format!(" of version {}", version as i64),
            _ => String::new(),
        };
        let text = format!("Topic {} has no schema{which}", request.id);
        return answer(cx, request, Err((ServerError::TopicNotFound, text)));
    };
    let (schema, version) = (found.schema.to_wire(&request.id), found.version);
    let SchemaRequester::Session {
        session,
        request_id,
    } = request.requester
    else {
        return broken!("{:?} is no session and gets a schema", request.requester);
    };
    let command = Box::new(got(request_id, Some((schema, version)), None));
    cx.post_to_session(session, SessionMessage::SchemaAnswer { session, command });
}
