//! The client's outcomes of deliveries.

use amqp10_codec::frame::Disposition;
use client_api::request::{Outcome, Request};
use model::job::Note;

use super::transaction::unknown_id;
use super::{Held, Session};
use crate::context::{Context, Pending};
use crate::failure::{Failure, Scope};
use crate::outcome::{Verdict, split_state};

impl Session {
    pub(crate) fn on_disposition(
        &mut self,
        cx: &mut Context,
        disposition: &Disposition<'_>,
    ) -> Result<(), Failure> {
        let &Disposition { is_receiver, first, last, settled, state } = disposition;
        let (transaction, outcome) = split_state(state);
        let verdict = Verdict::of(outcome, cx.core.timers.wall_time());
        // The broker settles every transfer of the client first.
        if !is_receiver || (verdict.is_none() && !settled) {
            return Ok(());
        }
        // Delivery IDs wrap around.
        let ranges = if first <= last {
            [Some(first..=last), None]
        } else {
            [Some(first..=u32::MAX), Some(0..=last)]
        };
        if transaction.is_some_and(|id| !self.transactions.contains_key(&id)) {
            return Err(Failure { scope: Scope::Session, ..unknown_id() });
        }
        // Settling needs the session, but not this map.
        let mut unsettled = std::mem::take(&mut self.unsettled);
        for range in ranges.into_iter().flatten() {
            for (id, held) in unsettled.extract_if(range, |_, _| true) {
                match (transaction, &verdict) {
                    (Some(transaction), Some(verdict)) => {
                        self.enlist_settlement(transaction, id, held, verdict.clone(), settled);
                    }
                    (None, Some(verdict)) => self.settle(cx, held, verdict),
                    (_, None) => self.settle_by_default(cx, held),
                }
            }
        }
        self.unsettled = unsettled;
        if !settled && transaction.is_none() {
            cx.send_disposition(self.channel, false, (first, last), state);
        }
        Ok(())
    }

    #[inline]
    pub(super) fn settle(&mut self, cx: &mut Context, held: Held, verdict: &Verdict) {
        if let Some(error) = verdict.error.as_ref().filter(|_| held.can_return) {
            let note = Some(Note::Error(error.clone()));
            cx.call(Request::Note { delivery: held.message, note }, Pending::Nothing);
        }
        self.counts.acked += u64::from(verdict.outcome == Outcome::Accept);
        cx.core.requests.settle_batch(self.id(), verdict.outcome).push(held.message);
    }

    /// Returns a delivery that the client has given up without an outcome.
    pub(super) fn settle_by_default(&mut self, cx: &mut Context, held: Held) {
        let receiver = self
            .receiver(held.handle)
            .filter(|it| it.consumer().map(|it| it.id) == held.message.consumer);
        let verdict = receiver.map_or(Outcome::Return.into(), |it| it.default_verdict.clone());
        self.settle(cx, held, &verdict);
    }
}
