//! Local transactions, which belong to one session.
//!
//! A commit applies the settlements only after every publish is confirmed, so a worker that fails can
//! cause a duplicate, but no loss.

use amqp10_codec::sections::Sections;
use amqp10_codec::value::Value;
use client_api::request::{Publish, Reply, Request, Unsettled};
use fe2o3_amqp_types::definitions::AmqpError;
use fe2o3_amqp_types::messaging::{Accepted, Outcome};
use fe2o3_amqp_types::transaction::{Declared, TransactionError, TransactionalState};
use model::id::ConsumerId;

use super::{Held, Session};
use crate::context::{Context, Pending, encode};
use crate::failure::{Failure, Scope};
use crate::link::{Incoming, size_of};
use crate::outcome::{Verdict, transaction_id};

const MAX_TRANSACTIONS: usize = 16;
const DECLARE: u64 = 0x31;
const DISCHARGE: u64 = 0x32;

/// An outcome that waits for the commit.
#[derive(Debug)]
struct Settlement {
    id: u32,
    held: Held,
    verdict: Verdict,
    /// Whether the client has forgotten the delivery.
    is_settled: bool,
}

#[derive(Debug, Default)]
pub(super) struct Transaction {
    /// The handle of the link that has declared it.
    coordinator: u32,
    publishes: Vec<Publish>,
    bytes: u64,
    settlements: Vec<Settlement>,
    /// Why it can no longer be committed.
    problem: Option<String>,
}

/// A transaction whose publishes are with the broker, and the `discharge` that asks for it.
#[derive(Debug)]
pub(crate) struct Commit(Transaction, Incoming);

impl Transaction {
    pub(super) fn publish_count(&self) -> usize {
        self.publishes.len()
    }

    pub(super) fn settlement_count(&self) -> usize {
        self.settlements.len()
    }

    fn fail(&mut self, problem: &str) {
        self.problem.get_or_insert_with(|| problem.to_owned());
    }

    /// The consumer's messages are requeued, so a commit could no longer settle them.
    pub(super) fn on_consumer_lost(&mut self, consumer: ConsumerId) {
        if self.settlements.extract_if(.., |it| it.held.message.consumer == Some(consumer)).count()
            > 0
        {
            self.fail(
                "a link was detached, and the messages that the transaction settles were requeued",
            );
        }
    }

    /// Drops the publishes, and returns the deliveries.
    pub(super) fn abandon(self, cx: &mut Context) -> impl Iterator<Item = Unsettled> + use<> {
        cx.usage.replace(self.bytes, 0);
        self.settlements.into_iter().map(|it| it.held.message)
    }
}

impl Commit {
    /// For a session that has ended meanwhile.
    pub(crate) fn abandon(self, cx: &mut Context, channel: u16) {
        let deliveries = self.0.abandon(cx);
        cx.core
            .requests
            .settle_batch(channel + 1, client_api::request::Outcome::Return)
            .extend(deliveries);
    }
}

fn unknown_id() -> Failure {
    Failure::link(TransactionError::UnknownId, "this session has no open transaction with that ID")
}

impl Session {
    /// Handles a `declare` or a `discharge` on the link `handle`.
    pub(super) fn on_control(
        &mut self,
        cx: &mut Context,
        handle: u32,
        incoming: &Incoming,
        sections: &Sections<'_>,
    ) -> Result<(), Failure> {
        let request = sections.value.and_then(Value::as_described);
        let code = request
            .and_then(|it| it.0.resolve(DECLARE, &["amqp:declare:list", "amqp:discharge:list"]));
        match code.zip(request.map(|it| it.1.fields())) {
            Some((DECLARE, [global_id, _])) if !global_id.is_null() => {
                Err(Failure::not_implemented("distributed transactions"))
            }
            Some((DECLARE, _)) if self.transactions.len() >= MAX_TRANSACTIONS => {
                let text = format!(
                    "a session may have {MAX_TRANSACTIONS} open transactions; discharge one first"
                );
                Err(Failure::link(AmqpError::ResourceLimitExceeded, text))
            }
            Some((DECLARE, _)) => {
                let id = cx.core.next_random().max(1);
                cx.send_outcome(
                    self.channel,
                    incoming.id,
                    &encode(&Declared { txn_id: id.to_be_bytes().to_vec().into() }),
                );
                self.transactions
                    .insert(id, Transaction { coordinator: handle, ..Transaction::default() });
                Ok(())
            }
            Some((DISCHARGE, [id, fail])) => {
                let mut transaction =
                    self.transactions.remove(&transaction_id(id)).ok_or_else(unknown_id)?;
                if fail.as_bool() == Some(true) {
                    self.roll_back(cx, transaction);
                    cx.accept(self.channel, incoming.id);
                } else if let Some(problem) = transaction.problem.take() {
                    self.roll_back(cx, transaction);
                    return Err(Failure::link(TransactionError::Rollback, problem));
                } else {
                    let publishes = std::mem::take(&mut transaction.publishes);
                    let commit =
                        Request::Commit { channel: self.id(), publishes, settlements: Vec::new() };
                    let pending = Box::new(Commit(transaction, *incoming));
                    cx.call(commit, Pending::Commit(self.link_id(handle), pending));
                }
                Ok(())
            }
            _ => Err(Failure::link(
                AmqpError::DecodeError,
                "a coordinator accepts only declare and discharge",
            )),
        }
    }

    /// Keeps a transaction from committing without a message that the client has sent in it.
    pub(super) fn fail_transaction(&mut self, id: Option<u64>, problem: &str) {
        if let Some(transaction) = id.and_then(|id| self.transactions.get_mut(&id)) {
            transaction.fail(problem);
        }
    }

    pub(super) fn enlist(
        &mut self,
        cx: &mut Context,
        id: u64,
        incoming: &Incoming,
        publish: Publish,
    ) -> Result<(), Failure> {
        let transaction = self.transactions.get_mut(&id).ok_or_else(unknown_id)?;
        transaction.bytes += size_of(&publish);
        cx.usage.replace(0, size_of(&publish));
        transaction.publishes.push(publish);
        if !incoming.is_settled {
            let state = TransactionalState {
                txn_id: id.to_be_bytes().to_vec().into(),
                outcome: Some(Outcome::Accepted(Accepted {})),
            };
            cx.send_outcome(self.channel, incoming.id, &encode(&state));
        }
        Ok(())
    }

    pub(super) fn enlist_settlement(
        &mut self,
        transaction: u64,
        id: u32,
        held: Held,
        verdict: Verdict,
        is_settled: bool,
    ) -> Result<(), Failure> {
        let Some(transaction) = self.transactions.get_mut(&transaction) else {
            self.unsettled.insert(id, held);
            return Err(Failure { scope: Scope::Session, ..unknown_id() });
        };
        transaction.settlements.push(Settlement { id, held, verdict, is_settled });
        Ok(())
    }

    pub(crate) fn on_commit_reply(
        &mut self,
        cx: &mut Context,
        handle: u32,
        commit: Commit,
        reply: Reply,
    ) -> Result<(), Failure> {
        let Commit(transaction, discharge) = commit;
        if let Reply::Refused(error) = reply {
            self.roll_back(cx, transaction);
            let failure = match Failure::from(&error) {
                failure @ Failure { scope: Scope::Connection, .. } => failure,
                _ => Failure::link(TransactionError::Rollback, error.text),
            };
            return self.refuse_transfer(cx, handle, &discharge, failure);
        }
        cx.usage.replace(transaction.bytes, 0);
        for Settlement { id, held, verdict, is_settled } in transaction.settlements {
            self.settle(cx, held, &verdict);
            if !is_settled {
                cx.send_disposition(self.channel, false, (id, id), None);
            }
        }
        cx.accept(self.channel, discharge.id);
        Ok(())
    }

    /// Drops the publishes. A delivery stays with the client unless that has forgotten it, or its link.
    fn roll_back(&mut self, cx: &mut Context, transaction: Transaction) {
        cx.usage.replace(transaction.bytes, 0);
        for Settlement { id, held, is_settled, .. } in transaction.settlements {
            if is_settled
                || held.message.consumer.is_none_or(|it| !self.by_consumer.contains_key(&it))
            {
                self.settle_by_default(cx, held);
            } else {
                self.unsettled.insert(id, held);
            }
        }
    }

    /// Rolls back the transactions that a link has declared.
    pub(super) fn roll_back_all(&mut self, cx: &mut Context, handle: u32) {
        let declared: Vec<_> =
            self.transactions.extract_if(.., |_, it| it.coordinator == handle).collect();
        for (_, transaction) in declared {
            self.roll_back(cx, transaction);
        }
    }
}
