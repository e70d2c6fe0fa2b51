//! Adds and deletes bindings, queues and users during faults, and compares the nodes with a model of
//! the completed changes.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::{join, join_all};
use rand::seq::IndexedRandom;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::client::amqp::Client;
use crate::client::http;
use crate::entropy::{pick, sleep_up_to};
use crate::faults::Fault;
use crate::operator::{Operator, QueueKind, health_check};
use crate::trace;
use crate::workload::repeat;
use crate::world::{self, host};

/// The destination of the bindings.
const QUEUE: &str = "bound";
/// Nodes that do not respond in this time are skipped.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// The oldest object is deleted once this many exist.
const MAX_OBJECTS: usize = 3;
/// A node that returns is most likely to have missed one of this many latest changes.
const RECENT_CHANGES: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Binding,
    Queue(QueueKind),
    User,
}

/// A completed creation or deletion. Names are never reused.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Change {
    kind: Kind,
    name: String,
    exists: bool,
}

pub(crate) struct Definitions<'a> {
    operator: &'a Operator,
    /// The last change of each object, oldest first. An object is left out while it is being changed,
    /// and for good if that fails, because the change may still take effect.
    model: RefCell<Vec<Change>>,
    pub(crate) is_changing: Cell<bool>,
}

impl<'a> Definitions<'a> {
    pub(crate) async fn declare(operator: &'a Operator) -> Self {
        operator.declare_queue(QUEUE, QueueKind::Classic, json!({"x-max-length": 1})).await;
        Self { operator, model: RefCell::default(), is_changing: Cell::new(true) }
    }

    /// Runs an administrator forever, and a client that checks earlier changes.
    pub(crate) async fn run(&self) {
        let recheck = async |node| {
            sleep_up_to(500).await;
            let recent: Vec<_> =
                self.model.borrow().iter().rev().take(RECENT_CHANGES).cloned().collect();
            let Some(change) = recent.choose(&mut rand::rng()) else { return Ok(()) };
            let check =
                async { self.check(node, Client::connect(node, "guest").await?, change).await };
            timeout(CHECK_TIMEOUT, check).await?
        };
        join(
            repeat(self.operator, &self.is_changing, async |node| self.change(node).await),
            repeat(self.operator, &self.is_changing, recheck),
        )
        .await;
    }

    /// Makes one change through `admin`, and at once checks every node.
    async fn change(&self, admin: usize) -> Result<()> {
        // A node that misses the change refuses logins, but still serves open connections.
        let connect = async |node| {
            Some((node, timeout(CHECK_TIMEOUT, Client::connect(node, "guest")).await.ok()?.ok()?))
        };
        let clients = join_all(self.operator.nodes().into_iter().map(connect));
        let (clients, ()) = join(clients, sleep_up_to(1000)).await;
        let change = match self.take_surplus_object() {
            Some(object) => delete(admin, object).await?,
            None => self.create(admin).await?,
        };
        trace::count("definitions changed");
        self.model.borrow_mut().push(change.clone());
        let check = |(node, client)| timeout(CHECK_TIMEOUT, self.check(node, client, &change));
        join_all(clients.into_iter().flatten().map(check)).await;
        Ok(())
    }

    fn take_surplus_object(&self) -> Option<Change> {
        let mut model = self.model.borrow_mut();
        let oldest = model.iter().position(|change| change.exists)?;
        let count = model.iter().filter(|change| change.exists).count();
        (count >= MAX_OBJECTS).then(|| model.remove(oldest))
    }

    async fn create(&self, admin: usize) -> Result<Change> {
        let name = format!("model{}", world::now());
        // A drain of the intact node can put a queue on the victim, whose removal is then refused.
        let may_forget = self.operator.plan.faults.contains(&Fault::Forget);
        let queue_kind = Some(self.operator.random_kind())
            .filter(|kind| !(may_forget && self.operator.has_one_copy(*kind)))
            .unwrap_or(QueueKind::Quorum);
        let kind = pick(&[Kind::Binding, Kind::Queue(queue_kind), Kind::User]);
        match kind {
            Kind::Binding => {
                let path = format!("bindings/%2F/e/amq.direct/q/{QUEUE}");
                http::request(admin, "POST", &path, &json!({"routing_key": name})).await?;
            }
            Kind::Queue(kind) => {
                // An unreplicated queue on the victim would be lost.
                let node =
                    if kind == QueueKind::Classic { self.operator.intact_node() } else { admin };
                let body = kind.declaration(self.operator.full_size(kind));
                http::request(node, "PUT", &format!("queues/%2F/{name}"), &body).await?;
            }
            Kind::User => {
                let user = json!({"password": name, "tags": ""});
                http::request(admin, "PUT", &format!("users/{name}"), &user).await?;
                let grant = json!({"configure": "", "write": "", "read": ""});
                http::request(admin, "PUT", &format!("permissions/%2F/{name}"), &grant).await?;
            }
        }
        Ok(Change { kind, name, exists: true })
    }

    /// A node that is ready must know every completed change. Any other may nack a message for an
    /// object that exists, but must not take it for unroutable, nor admit a deleted user.
    async fn check(&self, node: usize, client: Client, change: &Change) -> Result<()> {
        if !change.exists && change.kind != Kind::User {
            health_check(node, "ready-to-serve-clients").await?;
        }
        let exists = match change.kind {
            Kind::Binding => is_routable(client, "amq.direct", &change.name).await?,
            Kind::Queue(_) => is_routable(client, "", &change.name).await?,
            // A refused login looks like any other closed connection, and proves nothing.
            Kind::User => Client::connect(node, &change.name).await.map(|_| true)?,
        };
        trace::count("definitions checked");
        let is_superseded = !self.model.borrow().contains(change);
        assert!(
            exists == change.exists || is_superseded,
            "node {} ignored the completed {change:?}",
            host(node).name
        );
        Ok(())
    }
}

async fn delete(admin: usize, Change { kind, name, .. }: Change) -> Result<Change> {
    let path = match kind {
        Kind::Binding => format!("bindings/%2F/e/amq.direct/q/{QUEUE}/{name}"),
        Kind::Queue(_) => format!("queues/%2F/{name}"),
        Kind::User => format!("users/{name}"),
    };
    http::request(admin, "DELETE", &path, &Value::Null).await?;
    Ok(Change { kind, name, exists: false })
}

/// Returns whether a message is accepted rather than returned. Fails if it is nacked.
async fn is_routable(mut client: Client, exchange: &str, key: &str) -> Result<bool> {
    client.select_confirms().await?;
    client.publish(exchange, key, vec![0]).await?;
    match client.next_confirm().await {
        Err(error) if error.to_string() == "NO_ROUTE" => Ok(false),
        confirm => {
            ensure!(confirm?.is_ack, "a publish was nacked");
            Ok(true)
        }
    }
}
