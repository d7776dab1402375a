//! Vela as the target of Apache Pulsar's replicators: nothing is lost, doubled or overtaken, also across a crash.

use serde_json::json;
use vela_config::{self as config, CommaList};
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::authorization::Authorizer;
use vela_engine::lapses::DroppedGuaranteeReason;
use vela_log::Position;
use vela_proto::{self as proto, MessageMetadata, ServerError, base_command::Type};
use vela_test_support::memory::TornWrite;

use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::scenario::{NAMESPACE, policies_key};
use vela_simulator::{SimulatedBrokerConfig, World};

pub const NAME: &str = "pulsar.repl.a-->b";
const NONE: u64 = u64::MAX;

/// A message of an original producer, with these source positions among its properties.
pub fn message(producer: &str, sequence_id: u64, positions: &[&str]) -> MessageMetadata {
    let property = |position: &&str| proto::KeyValue {
        key: "__MSG_PROP_REPL_SOURCE_POSITION".into(),
        value: (*position).into(),
    };
    MessageMetadata {
        producer_name: producer.into(),
        sequence_id,
        replicated_from: Some("a".into()),
        properties: positions.iter().map(property).collect(),
        ..Default::default()
    }
}

fn marker() -> MessageMetadata {
    MessageMetadata {
        marker_type: Some(10),
        ..message("pulsar.marker", 0, &[])
    }
}

struct Source {
    world: World,
    topic: String,
    client: ScriptedClient,
    by_position: bool,
}

impl Source {
    fn new(config: SimulatedBrokerConfig, by_position: bool) -> Source {
        let home = config.cores - 1;
        let (mut world, topic, mut client) = World::new(config).with_client(home);
        client.subscribe(&mut world, &topic, "keep", false, 1);
        let mut source = Source {
            world,
            topic,
            client,
            by_position,
        };
        source.reconnect();
        source
    }

    fn reconnect(&mut self) {
        self.world.cut(self.client.peer);
        self.world.run_until_idle();
        let mut command = say::connect();
        let connect = command.connect.as_mut().unwrap();
        let flags = connect.feature_flags.get_or_insert_default();
        flags.supports_repl_dedup_by_lid_and_eid = Some(self.by_position);
        self.client = ScriptedClient::open(&mut self.world, 0);
        self.client.say(&mut self.world, &command);
        let connected = self.client.expect(&mut self.world, Type::Connected);
        let flags = connected.command.connected.unwrap().feature_flags.unwrap();
        assert!(flags.supports_repl_dedup_by_lid_and_eid());
        self.open();
    }

    fn open(&mut self) {
        let last = crate::dedup::open(&mut self.world, &mut self.client, &self.topic, 1, NAME);
        assert_eq!(last, -1);
    }

    fn send(&mut self, metadata: MessageMetadata, text: &str) {
        let frame = say::send_metadata(1, metadata, text.as_bytes());
        self.world.feed(self.client.peer, &frame);
    }

    /// Publishes an entry. Returns the receipt's sequence id and highest sequence id, and whether
    /// the entry was stored.
    fn publish(&mut self, metadata: MessageMetadata, text: &str) -> (u64, u64, bool) {
        self.send(metadata, text);
        let answer = self.client.next(&mut self.world).command;
        let receipt = answer.send_receipt.expect("a receipt");
        let stored = receipt.message_id.as_ref().unwrap().entry_id != NONE;
        (receipt.sequence_id, receipt.highest_sequence_id(), stored)
    }

    fn at(&mut self, position: &str) -> (u64, u64, bool) {
        self.publish(message("p", 0, &[position]), position)
    }

    fn stored(&mut self) -> Vec<String> {
        crate::dedup::stored(&mut self.world, &self.topic)
    }

    fn policy(&mut self, key: &str, document: &serde_json::Value) {
        self.world.apply_metadata(key, document.to_string());
    }

    /// The entry that GET_LAST_MESSAGE_ID names, which the admin API must name too.
    fn last_entry(&mut self) -> u64 {
        let mut client = ScriptedClient::connect(&mut self.world, 0);
        client.subscribe(&mut self.world, &self.topic, "keep", true, 1);
        let answer = client.last_message_id(&mut self.world, 1, 9);
        let id = answer.last_message_id;
        let Some(AdminResponse::Id { position, .. }) =
            self.world.ask(&self.topic, TopicRequest::LastMessageId)
        else {
            panic!("the admin API names no id");
        };
        match id.entry_id {
            NONE => assert_eq!(position.entry, -1),
            entry => assert_eq!(position, Position::new(id.ledger_id as i64, entry as i64)),
        }
        self.world.cut(client.peer);
        id.entry_id
    }
}

#[test]
fn receipts_name_the_source_position_and_only_deduplication_drops_repeats() {
    for dedup in [false, true] {
        let mut config = SimulatedBrokerConfig::default();
        config.settings.policies.deduplication = dedup;
        let mut source = Source::new(config, true);
        assert_eq!(source.at("9:5"), (9, 5, true));
        assert_eq!(source.at("9:5"), (9, 5, !dedup));
        assert_eq!(source.at("8:7"), (8, 7, !dedup));
        assert_eq!(source.at("5000000000000:0"), (5_000_000_000_000, 0, true));
        for _ in 0..2 {
            assert_eq!(source.publish(marker(), ""), (0, 1 << 63, true));
        }
        assert_eq!(source.stored().len(), if dedup { 2 } else { 4 });
    }
}

/// The source cluster matches receipts by the first source position property, but appends the true
/// position as the last one.
#[test]
fn a_republished_message_is_deduplicated_by_its_last_position() {
    let mut source = Source::new(crate::dedup::config(), true);
    source.at("9:0");
    let old = message("p", 1, &["0:0", "9:1"]);
    assert_eq!(source.publish(old.clone(), "low"), (0, 0, true));
    assert_eq!(source.publish(old, "low"), (0, 0, false));
    source.publish(message("p", 2, &["77:7", "9:2"]), "high");
    source.at("9:3");
    assert_eq!(source.stored(), ["9:0", "low", "high", "9:3"]);
}

#[test]
fn deduplication_refuses_an_entry_without_a_valid_position() {
    let mut source = Source::new(crate::dedup::config(), true);
    for positions in [&[][..], &["7"], &["1:-1"], &["1:2:3"], &["1:1", "x:1"]] {
        source.send(message("p", 0, positions), "none");
        let error = source.client.next(&mut source.world).command.send_error;
        assert_eq!(error.unwrap().error(), ServerError::PersistenceError);
    }
    assert_eq!(source.at("0:0"), (0, 0, true));
}

#[test]
fn an_older_source_is_deduplicated_by_each_original_producer() {
    let mut config = crate::dedup::config();
    config.settings.broker_deduplication_max_number_of_producers = 4;
    let mut source = Source::new(config, false);
    let mut local = ScriptedClient::connect(&mut source.world, 0);
    crate::dedup::open(&mut source.world, &mut local, &source.topic, 1, "p");
    crate::dedup::one(&mut source.world, &local, 1, 100);
    local.receipt(&mut source.world);
    for new in [true, false] {
        for (producer, id) in [("p", 0), ("p", 1), ("q", 0), ("q", 1)] {
            let answer = source.publish(message(producer, id, &["1:1"]), producer);
            assert_eq!(answer, (id, NONE, new));
        }
        assert_eq!(source.publish(marker(), ""), (0, NONE, true));
    }
    assert_eq!(source.stored(), ["m100", "p", "p", "q", "q"]);
    // Producers beyond the limit evict the least recent ones.
    for number in 0..10 {
        assert!(
            source
                .publish(message(&format!("r{number}"), 0, &[]), "r")
                .2
        );
    }
    assert!(!source.publish(message("r9", 0, &[]), "r").2);
}

#[test]
fn an_original_producer_is_forgotten_while_its_replicator_stays() {
    let mut config = crate::dedup::config();
    config
        .settings
        .broker_deduplication_producer_inactivity_timeout_ms = 1000;
    config.settings.keep_alive_interval_seconds = 3600;
    let mut source = Source::new(config, false);
    for _ in 0..2 {
        source.world.pass(300_000, 10_000);
        assert!(source.publish(message("p", 0, &[]), "p").2);
    }
}

#[test]
fn an_original_producer_whose_name_is_too_long_is_reported() {
    let mut source = Source::new(crate::dedup::config(), false);
    for (length, lapses) in [(4096, 0), (4097, 2)] {
        let name = "p".repeat(length);
        let stored = [0, 0].map(|id| source.publish(message(&name, id, &[]), "p").2);
        assert_eq!(stored, [true, lapses > 0]);
        assert_eq!(
            source
                .world
                .lapses(DroppedGuaranteeReason::DeduplicationOrigin),
            lapses
        );
    }
}

/// The source resends everything for which it has no receipt, and sometimes more.
#[test]
fn every_entry_is_stored_once_across_reconnects_unloads_restarts_and_crashes() {
    const ENTRIES: u64 = 120;
    for seed in seeds(12) {
        let mut rng = Rng::new(seed);
        let mut config = crate::dedup::config();
        config.settings.managed_ledger_max_entries_per_ledger = 17;
        let mut source = Source::new(config, seed % 2 == 0);
        let mut confirmed = 0;
        while confirmed < ENTRIES {
            let from = confirmed.saturating_sub(rng.below(4));
            let end = ENTRIES.min(confirmed + 1 + rng.below(12));
            for number in from..end {
                let position = format!("{}:{}", 3 + number / 5, number % 5);
                let producer = format!("p{}", number % 3);
                let metadata = message(&producer, number / 3, &[&position]);
                source.send(metadata, &number.to_string());
            }
            source.world.run_steps(rng.below(12));
            let torn = TornWrite::Prefix(rng.below(1200) as usize);
            match rng.below(6) {
                0 => source.world.crash(|_, _| TornWrite::All),
                1 | 2 => source.world.crash(|_, _| torn),
                3 => source.world.restart(),
                4 => drop(source.world.ask(&source.topic, TopicRequest::Unload)),
                _ => source.world.run_until_idle(),
            }
            source.client.listen(&mut source.world);
            let kinds = source.client.kinds().into_iter();
            let receipts = kinds.filter(|kind| *kind == Type::SendReceipt).count();
            confirmed = confirmed.max(from + rng.below(receipts as u64 + 1));
            source.reconnect();
        }
        let expected: Vec<_> = (0..ENTRIES).map(|number| number.to_string()).collect();
        assert_eq!(source.stored(), expected, "seed {seed}");
    }
}

/// After any other code, Vela's replicator would skip a marker that the disk has lost.
#[test]
fn an_entry_on_a_broken_disk_gets_the_replicators_error() {
    let mut source = Source::new(crate::dedup::config(), true);
    source.publish(message("p", 0, &["1:0"]), "kept");
    let (_, shard) = source.world.home(&source.topic);
    source.world.break_disk(shard);
    source.send(message("p", 1, &["1:1"]), "lost");
    let error = source.client.send_error(&mut source.world);
    assert_eq!(error.error(), ServerError::PersistenceError);
}

#[test]
fn a_refused_entry_is_not_overtaken() {
    for by_position in [true, false] {
        let mut source = Source::new(crate::dedup::config(), by_position);
        let key = policies_key(&source.topic);
        source.policy(&key, &json!({ "maxMessageSize": 500 }));
        let large = "L".repeat(1000);
        source.send(message("p", 0, &["1:0"]), "first");
        // Test first with the first entry still being written, and then with an idle log.
        for answers in [&[Type::SendReceipt][..], &[]] {
            source.send(message("p", 1, &["1:1"]), &large);
            source.send(message("p", 2, &["1:2"]), "later");
            source.client.settle(&mut source.world);
            let refused = [Type::SendError, Type::SendError, Type::CloseProducer];
            assert_eq!(source.client.kinds(), [answers, &refused].concat());
            let inbox = source.client.inbox.drain(..);
            for error in inbox.filter_map(|frame| frame.command.send_error) {
                assert_eq!(error.error(), ServerError::PersistenceError);
            }
            // A SEND that races with CLOSE_PRODUCER is dropped. The Java client reopens the
            // producer on the same connection.
            source.send(message("p", 3, &["1:3"]), "crossing");
            source.open();
        }
        assert_eq!(source.stored(), ["first"]);
        source.policy(&key, &json!({}));
        source.publish(message("p", 1, &["1:1"]), &large);
        source.publish(message("p", 2, &["1:2"]), "later");
        assert_eq!(source.stored(), ["first", &large, "later"]);
    }
}

#[test]
fn a_marker_is_never_the_last_message() {
    let mut config = crate::merging::config();
    config.settings.managed_ledger_max_entries_per_ledger = 4;
    let mut source = Source::new(config, true);
    source.publish(marker(), "");
    assert_eq!(source.last_entry(), NONE);
    source.at("1:0");
    // The markers fill several ledgers, and more blocks than the cache holds.
    for _ in 0..3 {
        for _ in 0..7 {
            source.publish(marker(), &"x".repeat(3000));
        }
        assert_eq!(source.last_entry(), 1);
    }
    source.world.crash(|_, _| TornWrite::Nothing);
    assert_eq!(source.last_entry(), 1);
    source.reconnect();
    source.at("1:1");
    source.publish(marker(), "");
    assert_eq!(source.last_entry(), 0);
    assert_eq!(source.stored(), ["1:0", "1:1"]);
}

#[test]
fn the_last_message_is_found_before_more_markers_than_one_turn_reads() {
    let mut source = Source::new(crate::dedup::config(), true);
    source.at("1:0");
    for _ in 0..1100 {
        source.publish(marker(), "");
    }
    assert_eq!(source.last_entry(), 0);
}

#[test]
fn a_replicator_is_no_publisher() {
    let mut source = Source::new(SimulatedBrokerConfig::default(), true);
    source.policy(NAMESPACE, &json!({ "max_producers_per_topic": 1 }));
    let mut local = ScriptedClient::connect(&mut source.world, 0);
    let name = local.producer(&mut source.world, &source.topic, 1);
    source.reconnect();
    source.at("1:0");
    let stats = source.world.stats(&source.topic);
    let names: Vec<_> = stats.publishers.iter().map(|each| &each.name).collect();
    assert_eq!(names, [&name]);
    assert_eq!(stats.replicators["a"].messages_in, 1);
}

#[test]
fn required_encryption_admits_a_replicator_and_checks_its_messages() {
    let mut source = Source::new(SimulatedBrokerConfig::default(), true);
    source.policy(NAMESPACE, &json!({ "encryption_required": true }));
    source.reconnect();
    assert!(source.publish(marker(), "").2);
    let mut encrypted = message("p", 0, &["1:0"]);
    encrypted.encryption_keys.push(Default::default());
    assert!(source.publish(encrypted, "secret").2);
    source.send(message("p", 1, &["1:1"]), "plain");
    source.client.expect(&mut source.world, Type::SendError);
}

/// The error of GET_OR_CREATE_SCHEMA, if it has one.
fn add_schema(
    world: &mut World,
    client: &mut ScriptedClient,
    topic: &str,
    producer: &str,
    kind: proto::schema::Type,
) -> Option<ServerError> {
    let schema = proto::Schema {
        r#type: kind as i32,
        ..Default::default()
    };
    let command = say::get_or_create_schema(topic, client.request(), schema, Some(producer));
    client.say(world, &command);
    let answer = client.expect(world, Type::GetOrCreateSchemaResponse);
    let answer = answer.command.get_or_create_schema_response.unwrap();
    answer.error_code.map(|_| answer.error_code())
}

#[test]
fn a_ban_on_schema_updates_stops_a_replicator_only_if_the_namespace_says_so() {
    use proto::schema::Type::{Int32, String};
    let mut source = Source::new(SimulatedBrokerConfig::default(), true);
    let refused = Some(ServerError::IncompatibleSchema);
    for (with_replicator, producer, kind, expected) in [
        (true, "p", String, refused),
        (false, NAME, String, refused),
        (true, NAME, String, None),
        (true, NAME, Int32, refused),
    ] {
        let policies = json!({
            "is_allow_auto_update_schema": false,
            "is_allow_auto_update_schema_with_replicator": with_replicator,
            "schema_validation_enforced": true,
        });
        source.policy(NAMESPACE, &policies);
        let (world, client) = (&mut source.world, &mut source.client);
        let answer = add_schema(world, client, &source.topic, producer, kind);
        assert_eq!(answer, expected, "{producer} with {kind:?}");
    }
    // The replicator's own PRODUCER has no schema.
    source.reconnect();
}

#[test]
fn with_authorization_only_a_tenant_admin_is_a_replicator() {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.authentication_enabled = true;
    config.settings.authorizer = Authorizer::of(&config::Settings {
        authorization_enabled: true,
        super_user_roles: CommaList(vec!["root".into()]),
        ..Default::default()
    });
    let mut world = World::new(config);
    let topic = world.topic_on(1, "t");
    let grants = json!({ "auth_policies": { "namespace_auth": { "app": ["produce"] } } });
    world.put_metadata(NAMESPACE, grants.to_string().as_bytes());
    let mut app = ScriptedClient::connect_with(&mut world, 0, &say::connect_with("app"));
    app.producer(&mut world, &topic, 1);
    let replica = proto::MessageMetadata {
        marker_type: None,
        replicated_from: Some("west".into()),
        ..marker()
    };
    for metadata in [marker(), replica] {
        app.send_metadata(&mut world, metadata, b"\n\x01x");
        let error = app.send_error(&mut world);
        assert!(error.message.contains("only replicators may send markers"));
    }

    app.say(&mut world, &say::producer(&topic, 2, 50, Some(NAME)));
    let text = app.expect_error(&mut world, 50, ServerError::AuthorizationError);
    assert!(text.contains("as a replicator: it needs 'tenant admin'"));
    let kind = proto::schema::Type::String;
    let error = add_schema(&mut world, &mut app, &topic, NAME, kind);
    assert_eq!(error, Some(ServerError::AuthorizationError));

    world.apply_metadata("tenant/public", br#"{"adminRoles": ["app"]}"#);
    crate::dedup::open(&mut world, &mut app, &topic, 2, NAME);
    world.feed(app.peer, &say::send_metadata(2, marker(), b"\n\x01x"));
    app.receipt(&mut world);
    world.put_metadata("tenant/public", br#"{"adminRoles": []}"#);
    let closed = app.expect(&mut world, Type::CloseProducer).command;
    assert_eq!(closed.close_producer.unwrap().producer_id, 2);
    app.expect_silence(&mut world);
}
