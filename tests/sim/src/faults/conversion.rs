//! Converts classic queues with one copy into Raft groups.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::{join, join_all};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::exhaustion::{body, consume};
use super::{Fault, inject_local};
use crate::client::amqp::Client;
use crate::client::http;
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::operator::{Operator, QueueKind, eventually, health_check};
use crate::oracle::{MessageId, Oracle, Order, Subscription};
use crate::trace;
use crate::world::{self, host};

const FAULTS: [Fault; 5] =
    [Fault::Crash, Fault::PowerLoss, Fault::TornWrite, Fault::Isolation, Fault::ConnectionReset];
const MESSAGE_BYTES: u64 = 16 << 10;

pub(super) async fn mirror_all(operator: &Operator) {
    let policy = json!({"pattern": "", "priority": -1, "apply-to": "classic_queues", "definition": {"ha-mode": "all"}});
    operator.apply("PUT", "policies/%2F/mirror", policy).await;
}

/// Returns as soon as the API reports two synchronised copies besides the leader.
pub(crate) async fn await_copies(operator: &Operator, name: &str) {
    let (node, path) = (operator.intact_node(), format!("queues/%2F/{name}"));
    // The plan has the leader's view, whereas members learn of their promotion one by one.
    let plan_path = format!("queues/quorum/%2F/{name}/plan");
    eventually("give a queue three copies", async || {
        loop {
            if let Ok(plan) = http::get(node, &plan_path).await {
                let members = plan["members"].as_array().into_iter().flatten();
                let voters = members
                    .filter(|it| it["state"] != "learner" && it["state"] != "unstarted")
                    .count();
                assert!(voters != 2, "{name} depends on both of two members: {plan}");
            }
            let queue = http::get(node, &path).await?;
            if queue["synchronised_slave_nodes"].as_array().is_some_and(|it| it.len() >= 2) {
                return Ok(());
            }
            sleep(Duration::from_millis(30)).await;
        }
    })
    .await;
}

async fn declare_single(operator: &Operator, home: usize) -> String {
    let name = format!("converted{}", world::now());
    operator.set_copies(&name, 1).await;
    let (path, declaration) =
        (format!("queues/%2F/{name}"), QueueKind::Classic.declaration(json!({})));
    eventually("declare a queue", async || http::request(home, "PUT", &path, &declaration).await)
        .await;
    name
}

async fn remove(operator: &Operator, name: &str) {
    operator.delete(&format!("queues/%2F/{name}")).await;
    operator.delete(&format!("policies/%2F/{name}")).await;
}

async fn fill(operator: &Operator, name: &str, count: u64) {
    for number in 0..count {
        eventually("fill a queue", async || {
            let mut client = Client::connect(operator.intact_node(), "guest").await?;
            client.select_confirms().await?;
            client.publish("", name, body(number, MESSAGE_BYTES)).await?;
            ensure!(client.next_confirm().await?.is_ack, "a publish was nacked");
            Ok(())
        })
        .await;
    }
}

pub(super) async fn then_wipe(operator: &Operator) {
    const COUNT: u64 = 20;
    let victim = host(operator.plan.victim);
    let name = declare_single(operator, victim.index).await;
    fill(operator, &name, COUNT).await;
    // The victim's journal may be damaged, and everything else must be as healthy as for any wipe.
    operator.wait_until_healthy().await;
    operator.set_copies(&name, 3).await;
    await_copies(operator, &name).await;
    victim.cut_power().await;
    victim.wipe();
    consume(operator, &name, false, MESSAGE_BYTES, (0..COUNT).collect()).await;
    operator.start(victim.index);
    remove(operator, &name).await;
}

/// The copies must wait for space instead of raising an alarm.
pub(super) async fn with_small_disk(operator: &Operator) {
    const COUNT: u64 = 200;
    let name = declare_single(operator, operator.intact_node()).await;
    fill(operator, &name, COUNT).await;
    let small = pick(&operator.nodes());
    let disk = host(small).disk.borrow().clone();
    let capacity = disk.used_bytes() + operator.plan.disk_free_limit + COUNT * MESSAGE_BYTES / 2;
    disk.set_capacity(capacity);
    // The nodes measure their disks periodically.
    sleep(Duration::from_secs(12)).await;
    operator.set_copies(&name, 3).await;
    for _ in 0..100 {
        sleep(Duration::from_millis(200)).await;
        let free = capacity - disk.used_bytes();
        assert!(free >= operator.plan.disk_free_limit, "a copy has filled a disk");
        health_check(small, "alarms").await.expect("a copy has raised an alarm");
    }
    disk.set_capacity(u64::MAX);
    await_copies(operator, &name).await;
    consume(operator, &name, false, MESSAGE_BYTES, (0..COUNT).collect()).await;
}

/// A queue with a publisher and a consumer on every node.
struct Load {
    name: String,
    has_fault: bool,
    oracle: RefCell<Oracle>,
    is_publishing: Cell<bool>,
}

pub(super) async fn under_load(operator: &Operator) {
    let home = operator.intact_node();
    let load = &Load {
        name: declare_single(operator, home).await,
        // A damaged node may exit at any time.
        has_fault: one_in(2) || operator.is_victim_damaged.get(),
        oracle: RefCell::default(),
        is_publishing: Cell::new(true),
    };
    operator.wait_until_healthy().await;
    let publishers = operator.nodes().into_iter().map(async |node| {
        while load.is_publishing.get() {
            load.run_session(load.publish(node)).await;
        }
    });
    let consumers = operator.nodes().into_iter().map(async |node| {
        loop {
            load.run_session(load.consume(node)).await;
        }
    });
    let fault = async {
        if load.has_fault {
            // The converter looks for work once a second.
            sleep_up_to(1200).await;
            Box::pin(inject_local(operator, pick(&FAULTS), home)).await;
        }
    };
    let script = async {
        sleep(Duration::from_secs(1)).await;
        operator.set_copies(&load.name, 3).await;
        join(fault, await_copies(operator, &load.name)).await;
        sleep_up_to(1000).await;
        load.is_publishing.set(false);
    };
    let drain = async {
        join(script, join_all(publishers)).await;
        eventually("drain a converted queue", async || {
            let missing = &load.oracle.borrow().outstanding;
            ensure!(missing.is_empty(), "{} lost confirmed messages: {missing:?}", load.name);
            Ok(())
        })
        .await;
    };
    tokio::select! {
        _ = Box::pin(join_all(consumers)) => unreachable!("consumers run forever"),
        () = Box::pin(drain) => {}
    }
    trace::count(if load.has_fault {
        "conversions with a fault"
    } else {
        "conversions without a fault"
    });
    remove(operator, &load.name).await;
}

impl Load {
    async fn run_session(&self, session: impl Future<Output = Result<()>>) {
        if self.has_fault {
            drop(timeout(Duration::from_secs(12), session).await);
            sleep_up_to(400).await;
        } else {
            session.await.expect("a conversion has disturbed a client");
        }
    }

    async fn publish(&self, node: usize) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        let (publisher, is_transactional) = (rand::random(), one_in(3));
        if is_transactional {
            client.select_transactions().await?;
        } else {
            client.select_confirms().await?;
        }
        for id in (1..).map(|number| MessageId { publisher, number }) {
            if !self.is_publishing.get() {
                break;
            }
            self.oracle.borrow_mut().on_publish(id);
            client.publish("", &self.name, id.body()).await?;
            if is_transactional {
                client.commit().await?;
            } else {
                ensure!(client.next_confirm().await?.is_ack, "a publish was nacked");
            }
            self.oracle.borrow_mut().on_confirm(id);
            sleep_up_to(100).await;
        }
        Ok(())
    }

    async fn consume(&self, node: usize) -> Result<()> {
        let mut subscription = Subscription::new();
        let mut client = Client::connect_with_cancel_notify(node, "guest").await?;
        client.consume(&self.name, pick(&[1, 5])).await?;
        loop {
            let delivery = client.next_delivery().await?;
            let (id, order) = (MessageId::from_body(&delivery.body), Order::FirstDeliveries);
            assert!(self.has_fault || !delivery.redelivered, "a conversion has repeated {id:?}");
            let checked = self.oracle.borrow_mut().on_delivery(
                id,
                delivery.redelivered,
                &mut subscription,
                order,
            );
            checked.unwrap_or_else(|rule| panic!("{} delivered {id:?}, but {rule}", self.name));
            // Some messages are unacknowledged and some ready when the queue is sealed.
            sleep_up_to(150).await;
            self.oracle.borrow_mut().on_ack(id);
            client.ack(delivery.tag).await?;
        }
    }
}
