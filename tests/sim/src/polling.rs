//! Polls a quorum queue through several nodes, and checks that neither a passive declaration nor an
//! empty `basic.get` hides a confirmed message.

use std::cell::Cell;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use serde_json::json;

use crate::client::amqp::Client;
use crate::entropy::{one_in, sleep_up_to};
use crate::operator::{Operator, QueueKind};
use crate::trace;
use crate::workload::repeat;

const QUEUE: &str = "polled";

pub(crate) struct PollingFlow<'a> {
    operator: &'a Operator,
    confirmed: Cell<u32>,
    /// The gets that have been sent, except those that found the queue empty.
    taken: Cell<u32>,
}

impl<'a> PollingFlow<'a> {
    pub(crate) async fn declare(operator: &'a Operator) -> Self {
        operator.declare_queue(QUEUE, QueueKind::Quorum, json!({})).await;
        let (confirmed, taken) = Default::default();
        Self { operator, confirmed, taken }
    }

    /// Runs three clients forever.
    pub(crate) async fn run(&self, is_polling: &Cell<bool>) {
        let clients = (0..3).map(|_| {
            repeat(self.operator, is_polling, async |node| self.poll(node, is_polling).await)
        });
        join_all(clients).await;
    }

    async fn poll(&self, node: usize, is_polling: &Cell<bool>) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        client.select_confirms().await?;
        while is_polling.get() {
            let confirmed = self.confirmed.get();
            if one_in(4) {
                client.publish("", QUEUE, vec![0]).await?;
                ensure!(client.next_confirm().await?.is_ack, "a publish to {QUEUE} was nacked");
                self.confirmed.set(self.confirmed.get() + 1);
            } else if one_in(2) {
                let ready = client.count(QUEUE).await?;
                self.check(confirmed, ready);
            } else {
                self.taken.set(self.taken.get() + 1);
                if client.take(QUEUE).await?.is_none() {
                    self.taken.set(self.taken.get() - 1);
                    self.check(confirmed, 0);
                }
            }
            sleep_up_to(1000).await;
        }
        Ok(())
    }

    /// Checks a reply against the number of messages that were `confirmed` before its request.
    fn check(&self, confirmed: u32, ready: u32) {
        trace::count("polls checked");
        let taken = self.taken.get();
        assert!(
            ready + taken >= confirmed,
            "{QUEUE} reported {ready} messages after {confirmed} confirms and at most {taken} gets"
        );
    }
}
