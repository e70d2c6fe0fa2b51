//! Checks that a classic queue behaves the same with one copy, with three, and across its conversion.

use std::time::Duration;

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::FieldTable;
use anyhow::Result;
use serde_json::json;
use tokio::time::sleep;

use crate::client::amqp::Client;
use crate::client::http;
use crate::entropy::{one_in, pick};
use crate::faults::conversion::await_copies;
use crate::operator::{Operator, QueueKind, eventually};
use crate::trace;

const STEPS: u8 = 40;
/// The lifetime of some messages, which ends during the pause before the last steps.
const TTL: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy)]
enum Step {
    Publish { priority: u8, expires: bool },
    Take,
    Requeue,
    Reject,
    Count,
}

/// What a client sees of a step.
#[derive(Debug, PartialEq)]
enum Seen {
    Confirm(bool),
    Message(Option<(Vec<u8>, bool, FieldTable)>),
    Count(u32),
}

struct Twin {
    name: &'static str,
    client: Client,
}

pub(crate) async fn compare(operator: &Operator) {
    let mut arguments = json!({"x-max-priority": 2});
    if one_in(2) {
        arguments["x-max-length"] = 8.into();
        arguments["x-overflow"] = pick(&["drop-head", "reject-publish"]).into();
    }
    let mut twins = Vec::new();
    for (name, copies) in [("twin.single", 1), ("twin.group", 3), ("twin.converted", 1)] {
        operator.set_copies(name, copies).await;
        operator.declare_queue(name, QueueKind::Classic, arguments.clone()).await;
        let client = eventually("connect", async || {
            let mut client = Client::connect(pick(&operator.nodes()), "guest").await?;
            client.count(name).await?;
            client.select_confirms().await.map(|()| client)
        });
        twins.push(Twin { name, client: client.await });
    }
    let has_expiry = one_in(3);
    for number in 0..STEPS {
        if number == STEPS / 2 {
            operator.set_copies("twin.converted", 3).await;
            await_copies(operator, "twin.converted").await;
            if has_expiry {
                sleep(TTL + Duration::from_secs(1)).await;
            }
        }
        let expires = has_expiry && number < STEPS / 2 && one_in(3);
        let publish = Step::Publish { priority: pick(&[0, 1, 2]), expires };
        let others = [Step::Take, Step::Requeue, Step::Requeue, Step::Reject, Step::Count];
        let step = if number < 8 || one_in(2) { publish } else { pick(&others) };
        compare_step(&mut twins, step, number).await;
    }
    while compare_step(&mut twins, Step::Take, 0).await != Seen::Message(None) {}
    for Twin { name, .. } in twins {
        let path = format!("queues/%2F/{name}");
        // The request checks the balance.
        eventually("read a balance", async || http::get(operator.intact_node(), &path).await).await;
        operator.delete(&path).await;
        operator.delete(&format!("policies/%2F/{name}")).await;
    }
    trace::count("twins compared");
}

async fn compare_step(twins: &mut [Twin], step: Step, number: u8) -> Seen {
    let mut seen = Vec::new();
    for twin in twins {
        seen.push(twin.run(step, number).await.expect("a client failed without a fault"));
    }
    assert!(seen.iter().all(|it| *it == seen[0]), "the twins differ in {step:?}: {seen:?}");
    seen.swap_remove(0)
}

impl Twin {
    async fn run(&mut self, step: Step, number: u8) -> Result<Seen> {
        let Self { name, client } = self;
        Ok(match step {
            Step::Publish { priority, expires } => {
                let mut properties = BasicProperties::default().with_priority(priority);
                if expires {
                    properties = properties.with_expiration(TTL.as_millis().to_string().into());
                }
                client.publish_with("", name, vec![number], properties).await?;
                Seen::Confirm(client.next_confirm().await?.is_ack)
            }
            Step::Count => Seen::Count(client.count(name).await?),
            Step::Take | Step::Requeue | Step::Reject => {
                let is_taken = matches!(step, Step::Take);
                let delivery = client.get(name, is_taken).await?;
                if let Some(delivery) = delivery.as_ref().filter(|_| !is_taken) {
                    client.reject(delivery.tag, matches!(step, Step::Requeue)).await?;
                }
                Seen::Message(delivery.map(|it| (it.body, it.redelivered, it.headers)))
            }
        })
    }
}
