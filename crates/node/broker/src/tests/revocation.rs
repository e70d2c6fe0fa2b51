//! Forced closes, and deleted users and vhosts on a node that catches up by snapshot.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use admin_api::AdminApi;
use admin_api::view::message::{GetMode, GetRequest};
use client_api::request::{Error, Event, Publish, Reply, Request};
use client_api::session::ClientSession;
use metadata::command::Command;
use metadata::objects::user::User;
use metadata::objects::vhost::Vhost;
use model::address::ClientAddress;
use model::message::Message;

use super::fixture::{Fixture, queue};
use crate::admin::AdminBackend;

const LOOPBACK: ClientAddress =
    ClientAddress { ip: IpAddr::V4(Ipv4Addr::LOCALHOST), is_proxied: false };

/// Connects `guest` to one node, changes another, and installs its snapshot on the first.
async fn check_closed_by_snapshot(delete: Command, recreate: bool, reason: &str) {
    let (leader, follower) = (Fixture::start().await, Fixture::start().await);
    let mut client = follower.client().await;
    let metadata_store = &leader.running.node.metadata_store;
    let before = metadata_store.state();
    metadata_store.submit(delete).await.unwrap();
    if recreate {
        for command in [
            Command::PutUser(User::clone(before.user("guest").unwrap())),
            Command::PutVhost(Vhost::clone(before.vhost("/").unwrap())),
            Command::PutPermission(before.permission("/", "guest").unwrap().clone()),
        ] {
            metadata_store.submit(command).await.unwrap();
        }
    }
    let node = &follower.running.node;
    node.metadata_store.install_snapshot(100, metadata_store.snapshot()()).unwrap();

    let reply = client.gateway.call(Request::QueueDeclare(queue("q"))).await;
    let code = if node.router.state().vhost("/").is_some() { 403 } else { 404 };
    assert!(matches!(&reply, Reply::Refused(error) if error.code == code), "{reply:?}");
    let mailbox = node.gateway.connections.all()[0].handle.sink.mailbox().unwrap().clone();
    let events = tokio::time::timeout(Duration::from_secs(30), mailbox.recv()).await.unwrap();
    let expected = Error::new(320, reason);
    assert!(matches!(events.last(), Some(Event::Close(error)) if *error == expected), "{events:?}");
}

#[tokio::test]
async fn a_snapshot_closes_connections_of_a_deleted_or_recreated_user() {
    for recreate in [false, true] {
        let delete = Command::DeleteUser { name: "guest".into() };
        check_closed_by_snapshot(delete, recreate, "user 'guest' is deleted").await;
    }
}

#[tokio::test]
async fn a_snapshot_closes_connections_to_a_deleted_or_recreated_vhost() {
    for recreate in [false, true] {
        let delete = Command::DeleteVhost { name: "/".into() };
        check_closed_by_snapshot(delete, recreate, "vhost '/' is deleted").await;
    }
}

#[tokio::test]
async fn a_forced_close_rolls_back_a_commit() {
    let fixture = Fixture::start().await;
    let mut client = fixture.client().await;
    client.declare(queue("q")).await;
    fixture.running.node.gateway.connections.all()[0].close("credential expired");
    let message = Message::from_parts("", "q", &[0, 0], b"body");
    let publishes =
        vec![Publish { channel: 1, confirm: None, mandatory: false, message, options: None }];
    let commit = Request::Commit { channel: 1, publishes, settlements: Vec::new() };
    let reply = client.gateway.call(commit).await;
    assert!(matches!(&reply, Reply::Refused(error) if error.code == 320), "{reply:?}");
    assert_eq!(fixture.view("q").await.ready, 0);
}

#[tokio::test]
async fn an_http_get_returns_the_messages_that_it_took_before_a_revocation() {
    const COUNT: u32 = 3000;
    let fixture = Fixture::start().await;
    let (mut client, node) = (fixture.client().await, &fixture.running.node);
    client.declare(queue("q")).await;
    for _ in 0..COUNT {
        client.publish("q", false, b"");
    }
    let backend = AdminBackend::new(Arc::clone(node));
    let user = backend.authenticate("guest", Some(b"guest"), Some(LOOPBACK)).await.unwrap();
    let (vhost, queue) = ("/".into(), "q".into());
    let request =
        GetRequest { user, vhost, queue, count: COUNT, max_bytes: usize::MAX, mode: GetMode::Ack };
    let mut memory = node.memory.http.charge(1 << 20);
    let revoke = async {
        while fixture.view("q").await.ready == u64::from(COUNT) {}
        node.metadata_store.submit(Command::DeleteUser { name: "guest".into() }).await.unwrap();
    };
    let (messages, ()) = tokio::join!(backend.get(request, &mut memory), revoke);
    let left = fixture.view("q").await.ready;
    assert!(left > 0, "the revocation came too late");
    assert_eq!(messages.unwrap().len() as u64 + left, u64::from(COUNT));
}
