//! A session before it has authenticated, and when its token expires.

use vela_engine::PerCoreBrokerEngine as _;
use vela_engine::authentication::ProxyRoles;
use vela_proto::ServerError::{AuthenticationError, AuthorizationError, ServiceNotReady};
use vela_proto::{self as proto, BaseCommand, base_command::Type};

use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::{SimulatedBrokerConfig, World};

const TOPIC: &str = "persistent://public/default/t";

fn world(verifies_original: bool) -> World {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.authentication_enabled = true;
    config.settings.authenticate_original_auth_data = verifies_original;
    config.settings.keep_alive_interval_seconds = 0;
    config.settings.proxy_roles = ProxyRoles {
        roles: vec!["proxy".to_owned()],
        enforced: true,
    };
    World::new(config)
}

fn expiring(world: &World, role: &str, in_ms: u64) -> String {
    format!("{role}@{}", world.now.wall_ms + in_ms)
}

fn response(token: &str) -> BaseCommand {
    BaseCommand {
        auth_response: Some(proto::CommandAuthResponse {
            response: Some(proto::AuthData {
                auth_method_name: Some("token".to_owned()),
                auth_data: Some(token.to_owned().into()),
            }),
            ..Default::default()
        }),
        ..say::base(Type::AuthResponse)
    }
}

fn by_proxy(token: &str, principal: &str, forwarded: &str) -> BaseCommand {
    let mut command = say::connect_with(token);
    let connect = command.connect.as_mut().unwrap();
    connect.original_principal = Some(principal.to_owned());
    connect.original_auth_method = Some("token".to_owned());
    connect.original_auth_data = Some(forwarded.to_owned());
    command
}

/// Asserts that the connection stays open until just before `ms` have passed, and is then closed.
fn closes_after(world: &mut World, client: &ScriptedClient, ms: u64) {
    world.pass(ms - 1, ms - 1);
    assert!(world.is_open(client.peer));
    world.pass(1, 1);
    assert!(!world.is_open(client.peer));
}

#[test]
fn commands_behind_connect_wait_for_the_verdict() {
    for (token, expected) in [
        ("app", vec![Type::Connected, Type::ProducerSuccess]),
        ("wrong", vec![Type::Error]),
    ] {
        let mut world = world(true);
        world.verifier_paused = true;
        let mut client = ScriptedClient::open(&mut world, 0);
        client.say(&mut world, &say::connect_with(token));
        client.say(&mut world, &say::producer(TOPIC, 1, 1, None));
        client.expect_silence(&mut world);
        world.verify_credentials();
        assert_eq!(client.settled_kinds(&mut world), expected);
    }
}

#[test]
fn the_handshake_has_ten_seconds_and_a_late_verdict_is_not_the_next_clients() {
    let mut world = world(true);
    world.verifier_paused = true;
    let client = ScriptedClient::open(&mut world, 0);
    client.say(&mut world, &say::connect_with("app"));
    closes_after(&mut world, &client, 10_000);
    let mut next = ScriptedClient::open(&mut world, 0);
    world.verify_credentials();
    next.expect_silence(&mut world);
    closes_after(&mut world, &next, 10_000);
}

#[test]
fn a_stranger_gets_eight_pongs() {
    let mut world = world(true);
    let mut client = ScriptedClient::open(&mut world, 0);
    for _ in 0..300 {
        client.say(&mut world, &say::ping());
    }
    assert_eq!(client.settled_kinds(&mut world), [Type::Pong; 8]);
    assert!(!world.is_open(client.peer));
}

#[test]
fn connect_is_refused_with_the_protocols_error() {
    let mut claims_proxy = say::connect_with("app");
    claims_proxy.connect.as_mut().unwrap().proxy_version = Some("5".to_owned());
    for (verifies_original, connect, expected) in [
        (true, say::connect(), AuthenticationError),
        (true, say::connect_with("unavailable"), ServiceNotReady),
        (
            true,
            say::connect_with(&"x".repeat(32 * 1024 + 1)),
            AuthenticationError,
        ),
        (true, claims_proxy, AuthorizationError),
        (true, say::connect_with("proxy"), AuthorizationError),
        (true, by_proxy("proxy", "app", ""), AuthenticationError),
        (true, by_proxy("wrong", "app", "app"), AuthenticationError),
        (true, by_proxy("proxy", "app", "proxy"), AuthorizationError),
        (true, by_proxy("app", "admin", "admin"), AuthorizationError),
        (false, by_proxy("proxy", "", ""), AuthorizationError),
        (false, by_proxy("proxy", "proxy", ""), AuthorizationError),
        (false, by_proxy("app", "app", ""), AuthorizationError),
    ] {
        let mut world = world(verifies_original);
        let mut client = ScriptedClient::open(&mut world, 0);
        client.say(&mut world, &connect);
        assert_eq!(
            client.error(&mut world, u64::MAX).0,
            expected,
            "{connect:?}"
        );
        assert!(!world.is_open(client.peer));
    }
}

#[test]
fn an_expired_token_is_refreshed_while_messages_flow() {
    for proxied in [false, true] {
        let mut world = world(true);
        let token = expiring(&world, "app", 100_000);
        let connect = if proxied {
            by_proxy("proxy", "app", &token)
        } else {
            say::connect_with(&token)
        };
        let mut client = ScriptedClient::connect_with(&mut world, 0, &connect);
        client.producer(&mut world, TOPIC, 1);
        for round in 0..3 {
            world.pass(101_000, 1000);
            client.expect_silence(&mut world);
            world.pass(1000, 1000);
            client.expect(&mut world, Type::AuthChallenge);
            client.publish(&mut world, 1, round, "meanwhile");
            let fresh = response(&expiring(&world, "app", 100_000));
            client.say(&mut world, &fresh);
        }
        client.expect_silence(&mut world);
    }
}

#[test]
fn a_fresh_token_passes_the_publishes_that_a_rate_holds() {
    let mut world = World::with_settings(|settings| {
        settings.authentication_enabled = true;
        settings.keep_alive_interval_seconds = 0;
        settings.policies.publish_rate.messages = 1;
    });
    let connect = say::connect_with(&expiring(&world, "app", 1000));
    let mut client = ScriptedClient::connect_with(&mut world, 0, &connect);
    client.producer(&mut world, TOPIC, 1);
    world.pass(3000, 1000);
    client.expect(&mut world, Type::AuthChallenge);
    client.send_many(&mut world, 0..5, "x");
    world.run_until_idle();
    client.send_many(&mut world, 5..200, "x");
    client.say(&mut world, &response("app"));
    world.pass(90_000, 1000);
    assert!(world.is_open(client.peer));
}

#[test]
fn a_connection_that_has_moved_is_challenged_and_gets_its_verdict() {
    for (token, stays) in [("app", true), ("wrong", false)] {
        let mut world = world(true);
        let connect = say::connect_with(&expiring(&world, "app", 1000));
        let mut client = ScriptedClient::connect_with(&mut world, 0, &connect);
        assert!(world.move_connection(client.peer, 1));
        world.pass(3000, 1000);
        client.expect(&mut world, Type::AuthChallenge);
        client.say(&mut world, &response(token));
        world.run_until_idle();
        assert_eq!(world.is_open(client.peer), stays, "{token}");
        world.pass(120_000, 10_000);
        assert_eq!(world.is_open(client.peer), stays, "{token}");
    }
}

#[test]
fn a_challenge_needs_a_valid_token_of_the_same_role_in_time() {
    for answer in [
        None,
        Some("other"),
        Some("wrong"),
        Some("app@1"),
        Some("unavailable"),
    ] {
        let mut world = world(true);
        let connect = say::connect_with(&expiring(&world, "app", 1000));
        let mut client = ScriptedClient::connect_with(&mut world, 0, &connect);
        world.pass(3000, 1000);
        client.expect(&mut world, Type::AuthChallenge);
        match answer {
            Some(token) => client.say(&mut world, &response(token)),
            None => closes_after(&mut world, &client, 60_000),
        }
        world.run_until_idle();
        assert!(!world.is_open(client.peer), "{answer:?}");
    }
}

#[test]
fn credentials_that_cannot_be_refreshed_end_the_connection() {
    for verifies_original in [false, true] {
        let mut world = world(verifies_original);
        let connect = by_proxy(&expiring(&world, "proxy", 5000), "app", "app");
        let proxy = ScriptedClient::connect_with(&mut world, 0, &connect);
        closes_after(&mut world, &proxy, 5000);

        let mut connect = say::connect_with(&expiring(&world, "app", 5000));
        connect.connect.as_mut().unwrap().feature_flags = None;
        let old_client = ScriptedClient::connect_with(&mut world, 0, &connect);
        closes_after(&mut world, &old_client, 7000);
    }
}

#[test]
fn expiry_is_noticed_after_the_wall_clock_has_jumped() {
    let mut world = world(true);
    let connect = say::connect_with(&expiring(&world, "app", 3_600_000));
    let mut client = ScriptedClient::connect_with(&mut world, 0, &connect);
    world.now.wall_ms += 3_600_000;
    world.pass(60_000, 60_000);
    client.expect(&mut world, Type::AuthChallenge);
}

/// For any order of commands, authentication results and timeouts, a connection is served only if
/// its first request is a valid CONNECT.
#[test]
fn nothing_is_served_before_authentication() {
    let requests = [
        say::connect_with("app"),
        say::connect_with("wrong"),
        say::connect(),
        by_proxy("proxy", "app", "wrong"),
        response("app"),
        say::producer(TOPIC, 1, 1, None),
        say::flow(1, 1),
        say::last_message_id(1, 2),
    ];
    for seed in seeds(300) {
        let (mut rng, mut world) = (Rng::new(seed), world(true));
        world.verifier_paused = true;
        let mut client = ScriptedClient::open(&mut world, 0);
        let (mut first, mut admitted, mut elapsed) = (None, false, 0);
        for _ in 0..16 {
            match rng.below(4) {
                0 => {
                    let at = if rng.one_in(3) {
                        0
                    } else {
                        rng.below(requests.len() as u64)
                    };
                    first.get_or_insert(at);
                    client.say(&mut world, &requests[at as usize]);
                }
                1 => client.say(&mut world, &say::pong()),
                2 => {
                    admitted |= first == Some(0) && world.is_open(client.peer);
                    world.verify_credentials();
                }
                _ => {
                    let ms = rng.below(6000);
                    elapsed += ms;
                    world.advance(ms);
                }
            }
            client.settle(&mut world);
            let (kinds, id) = (client.kinds(), world.conns[0].id);
            assert!(world.authentications.len() <= 1, "seed {seed}");
            assert_eq!(
                kinds.first() == Some(&Type::Connected),
                admitted,
                "seed {seed}"
            );
            if world.is_open(client.peer) {
                assert_eq!(
                    world.engine_mut(0).is_authenticated(id),
                    admitted,
                    "seed {seed}"
                );
                assert!(admitted || elapsed < 10_000, "seed {seed}");
            }
            if !admitted {
                assert!(
                    kinds.is_empty() || kinds == [Type::Error],
                    "seed {seed}: {kinds:?}"
                );
                assert_eq!(world.totals().topics, 0, "seed {seed}");
            }
        }
    }
}
