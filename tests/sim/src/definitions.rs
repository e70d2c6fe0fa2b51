//! Changes bindings and users during faults, and checks every node against the completed changes.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::client::amqp::Client;
use crate::client::http;
use crate::entropy::sleep_up_to;
use crate::operator::{Operator, QueueKind, health_check};
use crate::trace;
use crate::world::{self, host};

const QUEUE: &str = "bound";
/// Nodes that do not respond in this time are skipped.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn declare(operator: &Operator) {
    operator.declare_queue(QUEUE, QueueKind::Classic, json!({"x-max-length": 1})).await;
}

/// Adds a binding through `admin`, then adds and deletes a user.
pub(crate) async fn change(operator: &Operator, admin: usize) -> Result<()> {
    sleep_up_to(1000).await;
    let name = &format!("model{}", world::now());
    let path = format!("bindings/%2F/e/amq.direct/q/{QUEUE}");
    http::request(admin, "POST", &path, &json!({"routing_key": name})).await?;
    trace::count("bindings completed");
    on_all_nodes(operator, async |node| check_binding(node, name).await).await;

    let user = format!("users/{name}");
    http::request(admin, "PUT", &user, &json!({"password": name, "tags": ""})).await?;
    let permissions = json!({"configure": "", "write": "", "read": ""});
    http::request(admin, "PUT", &format!("permissions/%2F/{name}"), &permissions).await?;
    sleep_up_to(1000).await;
    http::request(admin, "DELETE", &user, &Value::Null).await?;
    on_all_nodes(operator, async |node| check_deleted_user(node, name).await).await;
    Ok(())
}

async fn on_all_nodes(operator: &Operator, check: impl AsyncFn(usize) -> Result<()>) {
    join_all(operator.nodes().into_iter().map(|node| timeout(CHECK_TIMEOUT, check(node)))).await;
}

/// A node may nack a message for a completed binding, but must not take it for unroutable.
async fn check_binding(node: usize, key: &str) -> Result<()> {
    let mut client = Client::connect(node, "guest").await?;
    client.select_confirms().await?;
    client.publish("amq.direct", key, vec![0]).await?;
    let confirm = client.next_confirm().await;
    let is_returned = confirm.as_ref().is_err_and(|error| error.to_string() == "NO_ROUTE");
    assert!(!is_returned, "node {} ignored the completed binding {key}", host(node).name);
    ensure!(confirm?.is_ack);
    Ok(())
}

async fn check_deleted_user(node: usize, user: &str) -> Result<()> {
    health_check(node, "ready-to-serve-clients").await?;
    let is_admitted = Client::connect(node, user).await.is_ok();
    assert!(!is_admitted, "node {} is ready, but admitted the deleted {user}", host(node).name);
    Ok(())
}
