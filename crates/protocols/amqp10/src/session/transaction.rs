//! Local transactions, which belong to one session.
//!
//! A commit applies the settlements only after every publish is confirmed, so a worker that fails can
//! cause a duplicate, but no loss.

use amqp10_codec::sections::Sections;
use amqp10_codec::value::Value;
use client_api::request::{Error, Publish, Reply, Request, Unsettled};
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

/// A transaction, and the `discharge` that asks for its commit.
#[derive(Debug)]
pub(super) struct Commit(pub(super) Transaction, Incoming);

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

pub(super) fn unknown_id() -> Failure {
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
            Some((DECLARE, _))
                if self.transactions.len() + self.commits.len() >= MAX_TRANSACTIONS =>
            {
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
                let id = transaction_id(id);
                if self.links.values().any(|link| link.has_partial_message(id)) {
                    self.fail_transaction(Some(id), "one of its messages is incomplete");
                }
                let transaction = self.transactions.remove(&id).ok_or_else(unknown_id)?;
                if fail.as_bool() == Some(true) {
                    self.roll_back(cx, transaction);
                    cx.accept(self.channel, incoming.id);
                    return Ok(());
                }
                self.commits.push_back(Commit(transaction, *incoming));
                if self.commits.len() == 1 { self.start_commit(cx) } else { Ok(()) }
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
    ) {
        if let Some(transaction) = self.transactions.get_mut(&transaction) {
            transaction.settlements.push(Settlement { id, held, verdict, is_settled });
        }
    }

    /// Offers the oldest commit to the broker, if there is one.
    pub(crate) fn start_commit(&mut self, cx: &mut Context) -> Result<(), Failure> {
        let Some(Commit(transaction, _)) = self.commits.front_mut() else { return Ok(()) };
        if let Some(problem) = transaction.problem.take() {
            return self.on_commit_reply(cx, Reply::Refused(Error::precondition(problem)));
        }
        let publishes = std::mem::take(&mut transaction.publishes);
        let commit = Request::Commit { channel: self.id(), publishes, settlements: Vec::new() };
        cx.call(commit, Pending::Commit(self.channel));
        Ok(())
    }

    pub(crate) fn on_commit_reply(
        &mut self,
        cx: &mut Context,
        reply: Reply,
    ) -> Result<(), Failure> {
        let Some(Commit(mut transaction, discharge)) = self.commits.pop_front() else {
            return Ok(());
        };
        if let Reply::Held(publishes) = reply {
            transaction.publishes = publishes;
            self.commits.push_front(Commit(transaction, discharge));
            cx.parked_commits.insert(self.channel);
            return Ok(());
        }
        if let Reply::Refused(error) = reply {
            let handle = transaction.coordinator;
            self.roll_back(cx, transaction);
            let failure = match Failure::from(&error) {
                failure @ Failure { scope: Scope::Connection, .. } => failure,
                _ => Failure::link(TransactionError::Rollback, error.text),
            };
            self.refuse_transfer(cx, handle, &discharge, failure)?;
            return self.start_commit(cx);
        }
        cx.usage.replace(transaction.bytes, 0);
        for Settlement { id, held, verdict, is_settled } in transaction.settlements {
            self.settle(cx, held, &verdict);
            if !is_settled {
                cx.send_disposition(self.channel, false, (id, id), None);
            }
        }
        cx.accept(self.channel, discharge.id);
        self.start_commit(cx)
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
