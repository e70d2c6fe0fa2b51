//! The will of an MQTT claim, when another connection asks for its client ID.

use std::sync::Arc;

use client_api::mqtt::{OpenSession, SessionExpiry};
use client_api::request::Request;
use client_api::session::ClientSession as _;
use futures_util::FutureExt as _;
use metadata::command::Command;
use metadata::objects::client_claim::{ClientClaim, StoredLogin, StoredWill};
use model::id::ConnectionId;

use super::fixture::{Client, Fixture};

fn will(keep_alive_secs: Option<u16>) -> Arc<StoredWill> {
    let (message, login) = ("gone".to_owned(), StoredLogin::default());
    Arc::new(StoredWill { message, retain: false, delay_secs: 60, keep_alive_secs, login })
}

fn old_claim(will: Option<Arc<StoredWill>>) -> ClientClaim {
    let (vhost, client_id, user) = ("/".into(), "c".into(), "guest".into());
    ClientClaim { vhost, client_id, owner: ConnectionId(0), user, user_backend: None, will }
}

/// Starts a node on which an open connection holds the client ID, with a will.
async fn start() -> (Fixture, Client) {
    let fixture = Fixture::start().await;
    let claim = Command::ClaimClientId(old_claim(Some(will(Some(600)))));
    fixture.running.node.metadata_store.submit(claim).await.unwrap();
    let client = fixture.client().await;
    (fixture, client)
}

/// Submits the release that follows a `DISCONNECT`. It is not applied until the test yields.
fn disconnect_old_client(fixture: &Fixture) {
    let release = Command::ReleaseClientId { claim: old_claim(None), state: Vec::new() };
    fixture.running.node.metadata_store.submit_detached(release);
}

fn connect() -> Request {
    let (client_id, expiry) = ("c".to_owned(), SessionExpiry::AT_CLOSE);
    Request::OpenSession(Box::new(OpenSession { client_id, clean_start: true, expiry, will: None }))
}

/// Submits a claim and stops waiting for its outcome, as after a timeout.
fn abandon_connect(client: &mut Client) {
    assert!(client.gateway.call(connect()).now_or_never().is_none());
}

/// Returns the claim once the commands that were submitted so far are applied.
async fn current_claim(fixture: &Fixture) -> Option<Arc<ClientClaim>> {
    let store = &fixture.running.node.metadata_store;
    store.submit(Command::barrier()).await.unwrap();
    store.state().client_claim("/", "c").cloned()
}

#[tokio::test]
async fn claim_with_unknown_outcome_leaves_the_replaced_will_pending() {
    let (fixture, mut client) = start().await;
    abandon_connect(&mut client);
    let claim = current_claim(&fixture).await.expect("the will is kept");
    assert_ne!(claim.owner, ConnectionId(0), "the claim has taken effect");
    assert_eq!(claim.will, Some(will(None)));
}

#[tokio::test]
async fn claim_with_unknown_outcome_does_not_revive_a_cancelled_will() {
    let (fixture, mut client) = start().await;
    disconnect_old_client(&fixture);
    abandon_connect(&mut client);
    assert_eq!(current_claim(&fixture).await, None);
}

#[tokio::test]
async fn claim_succeeds_if_the_previous_one_is_released_meanwhile() {
    let (fixture, mut client) = start().await;
    disconnect_old_client(&fixture);
    client.call(connect()).await;
    assert_eq!(current_claim(&fixture).await.expect("the client ID is held").will, None);
}

#[tokio::test]
async fn replaced_will_stays_stored_until_the_connection_is_accepted() {
    let (fixture, mut client) = start().await;
    client.call(connect()).await;
    let claim = current_claim(&fixture).await.expect("the client ID is held");
    assert_ne!(claim.owner, ConnectionId(0));
    assert_eq!(claim.will, Some(will(Some(600))), "a crash now would lose the will");
    client.call(Request::AcceptSession).await;
    assert_eq!(current_claim(&fixture).await.expect("the client ID is held").will, None);
}

#[tokio::test]
async fn claim_with_unknown_outcome_keeps_a_will_that_its_node_has_not_seen() {
    let fixture = Fixture::start().await;
    let mut client = fixture.client().await;
    let unseen = old_claim(Some(will(Some(600))));
    fixture.running.node.metadata_store.submit_detached(Command::ClaimClientId(unseen.clone()));
    abandon_connect(&mut client);
    assert_eq!(current_claim(&fixture).await.as_deref(), Some(&unseen));
}
