//! Shovels as clients of the node: their connections, their owners and their limits.

use std::sync::Arc;

use admin_api::AdminApi;
use admin_api::links::{LinkProgress, LinkState, Owner, StoredShovel};
use admin_api::request::{CloseConnection, NodesExt as _};
use admin_api::stats_query::StatsQuery;
use amq_protocol_types::AMQPValue;
use metadata::access::password;
use metadata::command::Command;
use metadata::limits::Limits;
use metadata::objects::limit::{UserLimit, VhostLimit};
use metadata::objects::permission::Permission;
use metadata::objects::user::{HashingAlgorithm, User};
use serde_json::{Value, json};

use super::fixture::{Fixture, queue, until, with_argument};
use crate::admin::AdminBackend;

const AS_USER: &str = "amqp://u:secret@";
const SOURCE: &str = "source of shovel 's' in vhost '/'";
const DESTINATION: &str = "destination of shovel 's' in vhost '/'";

fn backend(fixture: &Fixture) -> AdminBackend {
    AdminBackend::new(Arc::clone(&fixture.running.node))
}

async fn submit(fixture: &Fixture, command: Command) {
    backend(fixture).submit(command, "test").await.unwrap();
}

/// Creates or changes the user `u`, who may read the queues that match `read`.
async fn put_user(fixture: &Fixture, secret: &str, tag: &str, read: &str) {
    let hashing_algorithm = HashingAlgorithm::Sha256;
    let password_hash = password::hash(hashing_algorithm, [0; 4], secret.as_bytes());
    let (name, tags) = ("u".into(), vec![tag.to_owned()]);
    let user =
        User { name, password_hash, hashing_algorithm, tags, incarnation: 0, password_changes: 0 };
    submit(fixture, Command::PutUser(user)).await;
    let (configure, write, read) = (".*".into(), ".*".into(), read.into());
    let permission = Permission { vhost: "/".into(), user: "u".into(), configure, write, read };
    submit(fixture, Command::PutPermission(permission)).await;
}

/// A shovel from the queue `q` to an exchange without bindings, so it keeps what it receives. It
/// does not reconnect, so the reason of a failure stays in its status.
fn shovel(name: &str, uri: &str, owner: Option<&str>) -> Command {
    let definition: Value = json!({
        "src-uri": uri, "src-queue": "q", "dest-uri": uri, "dest-exchange": "amq.fanout",
        "reconnect-delay": 0,
    });
    let owner = owner.map(|name| Owner::Named(name.to_owned()));
    let shovel = StoredShovel::new(definition, owner, None, 0);
    Command::PutParameter(shovel.into_parameter("/", name))
}

async fn await_progress(fixture: &Fixture, predicate: impl Fn(&LinkProgress) -> bool) {
    let list = || fixture.running.node.links.list();
    let is_met = until(async || list().iter().any(|status| predicate(&status.progress))).await;
    assert!(is_met, "{:?}", list());
}

async fn await_running(fixture: &Fixture) {
    await_progress(fixture, |progress| progress.state == LinkState::Running).await;
}

async fn await_reason(fixture: &Fixture, text: &str) {
    let has_text = |reason: &String| reason.contains(text);
    await_progress(fixture, |progress| progress.reason.as_ref().is_some_and(has_text)).await;
}

fn restart(fixture: &Fixture) {
    assert!(fixture.running.node.links.restart("/", "s"));
}

#[tokio::test]
async fn closed_end_counts_no_failed_delivery_and_logs_in_again() {
    let fixture = Fixture::start().await;
    let (backend, mut client) = (backend(&fixture), fixture.client().await);
    // A single failed delivery would drop the message.
    let mut declare = with_argument(queue("q"), "x-delivery-limit", 0);
    declare.arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
    client.declare(declare).await;
    client.publish("q", true, b"kept");
    drop(client);
    put_user(&fixture, "secret", "", ".*").await;
    submit(&fixture, shovel("s", AS_USER, None)).await;

    for name in [DESTINATION, SOURCE] {
        await_progress(&fixture, |now| now.state == LinkState::Running && now.pending == 1).await;
        let connections = backend.cluster_stats(StatsQuery::CONNECTIONS).await.connections;
        let listed = connections.iter().find(|connection| connection.name == name).unwrap();
        assert_eq!((&*listed.user, &*listed.vhost, listed.channels), ("u", "/", 1));
        let close = CloseConnection { name: name.into(), reason: "by the test".into() };
        assert_eq!(backend.collect(close).await, [true]);
        await_reason(&fixture, "CONNECTION_FORCED - by the test").await;
        if name == SOURCE {
            put_user(&fixture, "changed", "", ".*").await;
        }
        restart(&fixture);
    }
    await_reason(&fixture, "Login was refused").await;
    let connections = &fixture.running.node.gateway.connections;
    assert!(until(async || connections.count() == 0).await);
    assert!(fixture.client().await.get("q").await.is_some());
}

#[tokio::test]
async fn revocation_cancels_the_consumer_and_closes_the_connections() {
    let fixture = Fixture::start().await;
    put_user(&fixture, "secret", "", ".*").await;
    submit(&fixture, shovel("s", AS_USER, None)).await;
    await_running(&fixture).await;
    let has_consumer = async || {
        let channels = backend(&fixture).cluster_stats(StatsQuery::CHANNELS).await.channels;
        channels.iter().any(|channel| channel.consumers == 1)
    };
    assert!(until(has_consumer).await);
    put_user(&fixture, "secret", "", "^$").await;
    await_reason(&fixture, "may no longer read").await;

    put_user(&fixture, "secret", "", ".*").await;
    restart(&fixture);
    assert!(until(has_consumer).await);
    submit(&fixture, Command::DeleteUser { name: "u".into() }).await;
    await_reason(&fixture, "user 'u' is deleted").await;
}

#[tokio::test]
async fn ends_count_against_connection_and_channel_limits() {
    let fixture = Fixture::start().await;
    put_user(&fixture, "secret", "", ".*").await;
    let limits = |[vhost, connections, channels]: [i64; 3]| {
        let user = |limit, value| Command::PutUserLimit { user: "u".into(), limit, value };
        let limit = VhostLimit::MaxConnections;
        [
            Command::PutVhostLimit { vhost: "/".into(), limit, value: vhost },
            user(UserLimit::MaxConnections, connections),
            user(UserLimit::MaxChannels, channels),
        ]
    };
    submit(&fixture, shovel("s", AS_USER, None)).await;
    await_running(&fixture).await;
    for (values, reason) in [
        ([1, 2, 2], "user 'u': connection limit (1)"),
        ([2, 1, 2], "user connection limit (1)"),
        ([2, 2, 1], "user limit of 1"),
    ] {
        for command in limits(values) {
            submit(&fixture, command).await;
        }
        restart(&fixture);
        await_reason(&fixture, reason).await;
    }
}

#[tokio::test]
async fn shovel_stops_with_its_owner_and_a_new_user_of_that_name_does_not_revive_it() {
    // A policymaker may not connect to loopback, so the remote ends fail without a server.
    for uri in ["amqp://", "amqp://127.0.0.1:1"] {
        let fixture = Fixture::start().await;
        put_user(&fixture, "secret", "policymaker", ".*").await;
        submit(&fixture, shovel("s", uri, Some("u"))).await;
        await_progress(&fixture, |progress| progress.state != LinkState::Starting).await;
        put_user(&fixture, "secret", "management", ".*").await;
        await_reason(&fixture, "no longer has the policymaker tag").await;
        assert!(until(async || fixture.running.node.gateway.connections.count() == 0).await);

        put_user(&fixture, "secret", "policymaker", ".*").await;
        await_progress(&fixture, |now| {
            now.reason.as_ref().is_none_or(|text| !text.contains("tag"))
        })
        .await;
        submit(&fixture, Command::DeleteUser { name: "u".into() }).await;
        put_user(&fixture, "secret", "policymaker", ".*").await;
        let fixture = fixture.restart().await;
        await_reason(&fixture, "user 'u', who owns the shovel, is deleted").await;
    }
}

#[tokio::test]
async fn limit_refuses_a_new_shovel() {
    let fixture = Fixture::start_with(|config| config.limits.shovels_per_vhost = Some(1)).await;
    submit(&fixture, shovel("s", "amqp://", None)).await;
    let (backend, excess) = (backend(&fixture), shovel("t", "amqp://", None));
    let mut draft = (*backend.state()).clone();
    assert!(backend.dry_run(&mut draft, excess.clone(), Limits::Import).is_err());
    let refusal = backend.submit(excess.clone(), "test").await.unwrap_err();
    assert!(refusal.text.contains("limits.shovels_per_vhost"), "{refusal}");

    // A concurrent request can pass the check.
    fixture.running.node.metadata_store.submit(excess).await.unwrap();
    await_reason(&fixture, "more than 1 shovels").await;
    await_running(&fixture).await;
}
