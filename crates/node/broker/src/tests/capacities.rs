//! The capacity for connections, and the reports that name its largest holder.

use std::sync::Arc;

use auth::Principal;
use client_api::request::Error;
use gateway::in_process::{LocalConnection, LocalLogin};
use metadata::command::Command;
use metadata::objects::permission::Permission;
use metadata::objects::user::User;
use model::holders::Report;
use model::refusal::RefusalKind;

use super::fixture::Fixture;
use crate::limits::capacities;

/// Starts a node with the users `guest` and `leaky`.
async fn start() -> Fixture {
    let fixture = Fixture::start().await;
    let node = &fixture.running.node;
    let state = node.router.state();
    let user = User { name: "leaky".into(), ..User::clone(state.user("guest").unwrap()) };
    let permission =
        Permission { user: "leaky".into(), ..state.permission("/", "guest").unwrap().clone() };
    for command in [Command::PutUser(user), Command::PutPermission(permission)] {
        node.metadata_store.submit(command).await.unwrap();
    }
    fixture
}

async fn connect(fixture: &Fixture, user: &str, name: &str) -> Result<LocalConnection, Error> {
    let cx = Arc::clone(&fixture.running.node.gateway);
    let login = LocalLogin::Trusted(Principal::internal(cx.router.state().user(user).unwrap()));
    Box::pin(LocalConnection::open(cx, name.into(), login, "/")).await
}

fn causes(fixture: &Fixture) -> String {
    let reports = capacities::reports(&fixture.running.node);
    reports.iter().filter_map(Report::describe).collect()
}

#[tokio::test]
async fn user_with_the_most_connections_is_named_and_then_refused() {
    let fixture = start().await;
    let pool = fixture.running.node.memory.connections.clone();
    let mut leaked = vec![connect(&fixture, "leaky", "other").await.unwrap()];
    pool.set_capacity(20 * pool.used());
    for count in 1..18 {
        assert_eq!(causes(&fixture).is_empty(), count < 16, "{count} connections");
        leaked.push(connect(&fixture, "leaky", "billing").await.unwrap());
    }
    assert_eq!(
        causes(&fixture),
        "90% of the capacity for connections is in use, and user 'leaky' holds 90%. Its most \
         common connection name is 'billing'. Its most common address is '0.0.0.0'."
    );

    let error = connect(&fixture, "leaky", "billing").await.unwrap_err();
    assert_eq!((error.code, error.kind), (530, RefusalKind::LimitReached));
    assert!(error.text.contains("exhausted for user 'leaky', which holds 90%"), "{error}");
    drop(connect(&fixture, "guest", "app").await.unwrap());

    leaked.clear();
    assert_eq!(pool.used(), 0);
    drop(connect(&fixture, "leaky", "billing").await.unwrap());
}

#[tokio::test]
async fn connection_with_the_most_unacknowledged_messages_is_named() {
    let fixture = start().await;
    let mut connections = Vec::new();
    for (user, name) in [("leaky", "worker"), ("leaky", "idle"), ("leaky", "idle"), ("guest", "a")]
    {
        connections.push(connect(&fixture, user, name).await.unwrap());
    }
    let pool = &fixture.running.node.memory.unacknowledged;
    pool.set_capacity(1000);
    let _charge = pool.charge(800);
    connections[0].mailbox.set_unsettled_bytes(700);
    connections[3].mailbox.set_unsettled_bytes(100);

    let cause = causes(&fixture);
    let expected = "unacknowledged messages is in use, and user 'leaky' holds 70%. Its most common \
                    connection name is 'worker'.";
    assert!(cause.contains(expected), "{cause}");
}
