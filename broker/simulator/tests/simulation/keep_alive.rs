//! Keep-alive: a silent peer is disconnected, unless it seems silent only because the broker does not read its socket.

use vela_limiter::Reason;
use vela_proto::{ServerError, base_command::Type};

use super::rates::held;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, SimulatedConnectionHandle, World};

/// A topic, a client with the producer `me` on it, and a second client that competes for the name.
fn held_name(config: SimulatedBrokerConfig) -> (World, String, ScriptedClient, ScriptedClient) {
    let (mut world, topic, mut holder) = World::new(config).with_client(1);
    let newcomer = ScriptedClient::connect(&mut world, 1);
    holder.say(&mut world, &say::producer(&topic, 1, 10, Some("me")));
    holder.expect(&mut world, Type::ProducerSuccess);
    (world, topic, holder, newcomer)
}

/// Advances the clock second by second, while the runtime reports that it does not read the peer's socket.
fn pass_unread(world: &mut World, peer: SimulatedConnectionHandle, seconds: u32) {
    for _ in 0..seconds {
        world.excuse(peer);
        world.elapse(1_000);
    }
}

/// If the runtime is not reading the socket of the producer that holds a name, its PONG cannot
/// arrive, so that producer counts as alive.
#[test]
fn a_holder_that_is_not_read_is_not_taken_for_dead() {
    let (mut world, topic, mut holder, mut newcomer) = held_name(SimulatedBrokerConfig::default());
    for request in 11..14 {
        newcomer.say(&mut world, &say::producer(&topic, 1, request, Some("me")));
        holder.expect(&mut world, Type::Ping);
        match request {
            // The socket is unread until the deadline, in the middle of the wait, or only before the PING.
            11 => pass_unread(&mut world, holder.peer, 4),
            12 => {
                world.advance(2_000);
                pass_unread(&mut world, holder.peer, 1);
                world.advance(1_000);
            }
            _ => {
                world.elapse(4_000);
            }
        }
        newcomer.expect_silence(&mut world);
        world.elapse(1_000);
        if request < 13 {
            newcomer.expect_error(&mut world, request, ServerError::ProducerBusy);
            assert!(world.is_open(holder.peer));
            // Keeps this round apart from the next liveness check.
            world.advance(1_000);
        }
    }
    newcomer.expect(&mut world, Type::ProducerSuccess);
    assert!(!world.is_open(holder.peer), "nothing excused it any more");
}

/// A producer that disconnects frees its name immediately, whether or not its socket is being read.
#[test]
fn a_holder_that_leaves_while_it_is_not_read_makes_room() {
    let (mut world, topic, mut holder, mut newcomer) = held_name(SimulatedBrokerConfig::default());
    newcomer.say(&mut world, &say::producer(&topic, 1, 11, Some("me")));
    holder.expect(&mut world, Type::Ping);
    pass_unread(&mut world, holder.peer, 2);
    newcomer.expect_silence(&mut world);
    world.cut(holder.peer);
    newcomer.expect(&mut world, Type::ProducerSuccess);
}

/// A producer whose publishes wait for the disk is not read either. Its PONG is processed when
/// reading resumes.
#[test]
fn a_holder_whose_publishes_wait_is_asked_and_heard_later() {
    for alive in [true, false] {
        let mut config = SimulatedBrokerConfig::default();
        config.settings.max_pending_publish_requests_per_connection = 1;
        let (mut world, topic, mut holder, mut newcomer) = held_name(config);
        world.disk_paused = true;
        holder.send(&mut world, 1, 0, "x");
        world.run_until_idle();
        newcomer.say(&mut world, &say::producer(&topic, 1, 11, Some("me")));
        holder.expect(&mut world, Type::Ping);
        newcomer.expect_silence(&mut world);
        if alive {
            world.elapse(5_000);
            newcomer.expect_error(&mut world, 11, ServerError::ProducerBusy);
        } else {
            world.cut(holder.peer);
            world.disk_paused = false;
            newcomer.expect(&mut world, Type::ProducerSuccess);
        }
    }
}

/// A connection paused for lack of memory is not at fault, so it is exempt from the keep-alive
/// timeout for the whole pause. A pause for a publish rate results from what the client sent and
/// may last for years, so its exemption is limited in time.
#[test]
fn a_rate_excuses_silence_for_ten_intervals_and_memory_for_ever() {
    for by_rate in [false, true] {
        let mut world = World::with_settings(|s| s.policies.publish_rate.messages = 1);
        let mut client = ScriptedClient::connect(&mut world, 0);
        if by_rate {
            client.producer(&mut world, "t", 1);
            client.send_batch(&mut world, 1, 0, i32::MAX, "x");
            client.receipt(&mut world);
            assert_eq!(held(&world, 0, Reason::TopicRate), 1);
        }
        pass_unread(&mut world, client.peer, 300);
        assert!(world.is_open(client.peer), "by_rate: {by_rate}");
        pass_unread(&mut world, client.peer, 700);
        assert_eq!(world.is_open(client.peer), !by_rate);
    }
}

/// Only silence is limited: a client that occasionally sends a frame may stay paused for as long as
/// its publish rate requires.
#[test]
fn whoever_is_heard_while_a_rate_holds_it_stays() {
    let mut world = World::with_settings(|s| s.policies.publish_rate.messages = 1);
    let client = ScriptedClient::producing(&mut world, 0, "t");
    client.send_batch(&mut world, 1, 0, i32::MAX, "x");
    for _ in 0..10 {
        pass_unread(&mut world, client.peer, 280);
        client.say(&mut world, &say::pong());
        world.run_until_idle();
    }
    assert!(world.is_open(client.peer));
}

/// A client that does not read its output gets its requests paused. That is its own fault, so the
/// keep-alive timeout still applies. A client that reads slowly counts as alive.
#[test]
fn a_peer_that_does_not_read_its_output_is_silent() {
    for reads in [true, false] {
        let mut world = World::new(SimulatedBrokerConfig {
            settings: vela_engine::Settings {
                pause_receiving_if_unwritable: true,
                write_buffer_high_water_mark: 4 << 10,
                write_buffer_low_water_mark: 1 << 10,
                ..Default::default()
            },
            ..SimulatedBrokerConfig::default()
        });
        let mut feeder = ScriptedClient::connect(&mut world, 0);
        let mut client = ScriptedClient::connect(&mut world, 0);
        feeder.producer(&mut world, "t", 1);
        client.subscribe(&mut world, "t", "s", true, 7);
        world.conns[client.peer.0].stuck = true;
        client.flow(&mut world, 7, 1000);
        feeder.send_many(&mut world, 0..100, &"z".repeat(1000));
        world.run_until_idle();
        let full = |world: &World| held(world, 0, Reason::OutboundFull);
        assert_eq!(full(&world), 1);
        for _ in 0..100 {
            if reads {
                world.apply(vela_simulator::SimulationStep::Output(client.peer), 100);
                world.run_until_idle();
            }
            pass_unread(&mut world, client.peer, 1);
        }
        assert_eq!(world.is_open(client.peer), reads);
        assert_eq!(full(&world), u64::from(reads));
    }
}

/// Two liveness probes for producer names start at different times and are evaluated together,
/// late. The first result applies to both.
#[test]
fn a_holder_found_dead_is_dead_for_all_who_ask() {
    let (mut world, topic, mut holder, mut newcomer) = held_name(SimulatedBrokerConfig::default());
    let other = world.topic_on(1, "u");
    holder.say(&mut world, &say::producer(&other, 2, 20, Some("me")));
    holder.expect(&mut world, Type::ProducerSuccess);
    newcomer.say(&mut world, &say::producer(&topic, 1, 11, Some("me")));
    holder.expect(&mut world, Type::Ping);
    world.advance(1_000);
    newcomer.say(&mut world, &say::producer(&other, 2, 12, Some("me")));
    holder.expect(&mut world, Type::Ping);
    world.advance(20_000);
    newcomer.expect(&mut world, Type::ProducerSuccess);
    newcomer.expect(&mut world, Type::ProducerSuccess);
    assert!(!world.is_open(holder.peer));
}
