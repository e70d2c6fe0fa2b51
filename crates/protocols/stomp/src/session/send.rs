//! `SEND` and transactions.

use client_api::request::{Outcome, Publish, PublishOptions, QueueDeclare, Request};
use connection_driver::protocol::CHANNEL;

use super::subscribe::Acknowledgement;
use super::{Action, Pending, Response, Session};
use crate::destination::{self, Destination, TEMP_QUEUE_PREFIX};
use crate::frame::{Failure, Frame};
use crate::headers;

/// Estimated memory of a transaction, and of each of its frames, besides their text.
const OVERHEAD_BYTES: usize = 256;

/// The frames that wait for a `COMMIT`.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    publishes: Vec<Publish>,
    settlements: Vec<(Acknowledgement, Outcome)>,
    /// The receipts of these frames, which follow the commit.
    receipts: Vec<String>,
    /// The `/queue/` destination that was last found to exist.
    checked_queue: String,
    bytes: u64,
}

impl Transaction {
    pub(super) fn has_publishes(&self) -> bool {
        !self.publishes.is_empty()
    }

    pub(super) fn publish_count(&self) -> usize {
        self.publishes.len()
    }
}

impl Session {
    pub(super) fn on_send(&mut self, frame: &Frame<'_>) -> Result<(), Failure> {
        let destination = Destination::of(frame, &self.config.topic_exchange)?;
        let mut reply_to = frame.header("reply-to");
        if let Some(address) = reply_to.filter(|address| address.starts_with(TEMP_QUEUE_PREFIX)) {
            reply_to = self.subscriptions.queue_of(address);
            if reply_to.is_none() {
                self.check_new_subscription(address)?;
                let declare = QueueDeclare {
                    channel: CHANNEL,
                    exclusive: true,
                    auto_delete: true,
                    ..QueueDeclare::default()
                };
                self.call(Request::QueueDeclare(declare), Pending::TempQueue(address.to_owned()));
                self.actions.push_back(Action::RepeatFrame);
                return Ok(());
            }
        }
        let route = match &destination {
            Destination::Queue(queue) | Destination::ExistingQueue(queue) => ("", queue.as_str()),
            Destination::Exchange { exchange, key } => (exchange.as_str(), key.as_str()),
        };
        let message = headers::to_message(frame, route, reply_to, &self.core.limits)?;
        // Without a receipt, a message to a missing `/amq/queue/` is dropped, as a late reply must be.
        let requires_queue =
            matches!(destination, Destination::ExistingQueue(_)) && self.receipt.is_some();
        let declare = match destination {
            Destination::Queue(queue) => Some(destination::declaration(frame, queue, true)?),
            _ => None,
        };
        let options = (requires_queue || declare.is_some()).then(|| {
            Box::new(PublishOptions { requires_queue: true, ..PublishOptions::default() })
        });
        let mut publish =
            Publish { channel: CHANNEL, confirm: None, mandatory: false, message, options };
        self.counts.published += 1;
        if let Some(transaction) = self.join_transaction(frame, publish.message.encoded_len())? {
            transaction.publishes.push(publish);
            if let Some(declare) =
                declare.filter(|declare| declare.queue != transaction.checked_queue)
            {
                transaction.checked_queue.clone_from(&declare.queue);
                self.declare_if_missing(declare);
            }
            return Ok(());
        }
        publish.confirm = self.receipt.take().map(|receipt| {
            let bytes = receipt.len();
            self.responses.push(Response { receipt: Some(receipt), failure: None }, bytes)
        });
        // The queue is declared only if the publish does not find it, which needs no cache.
        self.retry = declare.map(|declare| (declare, publish.clone()));
        self.actions.push_back(Action::Publish(publish));
        Ok(())
    }

    pub(super) fn declare_if_missing(&mut self, declare: QueueDeclare) {
        let queue = declare.queue.clone();
        let check =
            QueueDeclare { channel: CHANNEL, queue, passive: true, ..QueueDeclare::default() };
        self.call(Request::QueueDeclare(check), Pending::QueueCheck(declare));
    }

    pub(super) fn refuse_publish(&mut self, confirm: Option<u64>, failure: Failure) {
        self.actions.clear();
        match confirm {
            Some(number) => self.resolve(number, Some(failure)),
            None => self.fail(failure),
        }
    }

    /// Returns the transaction that a frame of `bytes` belongs to, which takes over its receipt.
    fn join_transaction(
        &mut self,
        frame: &Frame<'_>,
        bytes: usize,
    ) -> Result<Option<&mut Transaction>, Failure> {
        let Some(name) = frame.header("transaction") else { return Ok(None) };
        let transaction =
            self.transactions.get_mut(name).ok_or_else(|| unknown_transaction(name))?;
        let bytes = (OVERHEAD_BYTES + bytes + self.receipt.as_ref().map_or(0, String::len)) as u64;
        transaction.receipts.extend(self.receipt.take());
        transaction.bytes += bytes;
        // In one step, so that the transaction keeps the reservation of the frame.
        self.usage.replace(std::mem::take(&mut self.partial_bytes), bytes);
        Ok(Some(transaction))
    }

    /// Handles `ACK` and `NACK`.
    pub(super) fn on_settlement(&mut self, frame: &Frame<'_>) -> Result<(), Failure> {
        let acknowledgement = self.subscriptions.find(frame, self.version)?;
        let outcome = match frame.command {
            "ACK" => Outcome::Accept,
            _ if frame.value("requeue")?.unwrap_or(self.config.nack_requeue) => Outcome::Nack,
            _ => Outcome::Discard,
        };
        if let Some(transaction) = self.join_transaction(frame, 0)? {
            transaction.settlements.push((acknowledgement, outcome));
        } else {
            let count = self
                .subscriptions
                .take(acknowledgement, self.core.requests.settle_batch(CHANNEL, outcome));
            self.counts.acked += if outcome == Outcome::Accept { count } else { 0 };
        }
        Ok(())
    }

    pub(super) fn on_begin(&mut self, frame: &Frame<'_>) -> Result<(), Failure> {
        let name = frame.required("transaction")?;
        if self.transactions.contains_key(name) {
            return Err(Failure::new(
                "Bad transaction",
                format!("Transaction {name:?} has already begun.\n"),
            ));
        }
        let bytes = (2 * OVERHEAD_BYTES + name.len()) as u64;
        self.usage.replace(0, bytes);
        self.transactions.insert(name.to_owned(), Transaction { bytes, ..Transaction::default() });
        Ok(())
    }

    /// Handles `COMMIT` and `ABORT`.
    pub(super) fn on_transaction_end(&mut self, frame: &Frame<'_>) -> Result<(), Failure> {
        let name = frame.required("transaction")?;
        let Transaction { publishes, settlements, receipts, bytes, .. } =
            self.transactions.remove(name).ok_or_else(|| unknown_transaction(name))?;
        self.usage.replace(bytes, 0);
        if frame.command == "ABORT" {
            return Ok(());
        }
        let settlements = settlements.into_iter().map(|(acknowledgement, outcome)| {
            let mut unsettled = Vec::new();
            let count = self.subscriptions.take(acknowledgement, &mut unsettled);
            self.counts.acked += if outcome == Outcome::Accept { count } else { 0 };
            (unsettled, outcome)
        });
        let commit =
            Request::Commit { channel: CHANNEL, publishes, settlements: settlements.collect() };
        self.call(commit, Pending::Commit);
        self.actions.extend(receipts.into_iter().map(Action::Receipt));
        Ok(())
    }
}

fn unknown_transaction(name: &str) -> Failure {
    Failure::new("Bad transaction", format!("Invalid transaction identifier: {name:?}\n"))
}
