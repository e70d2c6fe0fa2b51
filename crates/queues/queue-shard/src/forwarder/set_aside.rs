//! Sends the letters that have nowhere else to go to the [store](model::set_aside) of their virtual
//! host.

use message::set_aside::Label;
use metadata::objects::exchange::SCHEDULE_EXCHANGE;
use model::message::Message;
use model::set_aside::{EXCLUSIVE_OWNER, Reason};
use model::settings::{DeadLetterFallback, Safeguards};
use queue_core::effect::DeadLetterReason;

use super::route::RoutedLetter;
use super::{Cause, Forwarder, PendingLetter, SourceQueue};
use crate::command::Content;
use crate::context::{ReaperRequest, ShardContext};
use crate::dead_letter::{self, DeathInfo};
use crate::discards::DiscardReason;
use crate::router::DeliveryOptions;
use crate::rpc::command::Admission;
use crate::settings::TypeSettings;
use crate::spec::QueueSpec;

impl SourceQueue<'_> {
    /// The log of a replicated queue can be ahead of this node's metadata, or behind it.
    fn safeguards(self) -> Option<Safeguards> {
        self.spec.settings.safeguards().or_else(|| self.backlog.safeguards())
    }

    /// Whether a letter that cannot be delivered is set aside instead of dropped.
    pub(super) fn sets_aside(self, cx: &ShardContext) -> bool {
        match self.safeguards() {
            Some(safeguards) => safeguards.dead_letters != DeadLetterFallback::Discard,
            None => cx.router.state().has_safeguards(),
        }
    }

    /// `routed` is `None` if the queue has no dead letter exchange.
    pub(super) fn reason_to_set_aside(
        self,
        cause: Cause,
        routed: Option<&RoutedLetter>,
        is_refused: bool,
    ) -> Reason {
        let safeguards = self.safeguards().unwrap_or_default();
        let Cause::DeadLetter(death) = cause else { return Reason::DelayedUnroutable };
        match (routed.map(|routed| routed.discard_reason), death) {
            _ if is_refused => Reason::DeadLetterRefused,
            (Some(DiscardReason::DeadLetterCycle), _) => Reason::DeadLetterCycle,
            (Some(_), _) => Reason::DeadLetterUnroutable,
            _ if safeguards.dead_letters == DeadLetterFallback::PolicySkipped => {
                Reason::PolicySkipped
            }
            (_, DeadLetterReason::DeliveryLimit) => Reason::DeliveryLimit,
            (_, DeadLetterReason::Rejected) => Reason::Failed,
            (_, DeadLetterReason::Expired) if safeguards.is_expiry_imposed => {
                Reason::SessionExpired
            }
            (_, DeadLetterReason::Expired) if safeguards.unverified_downtime.is_some() => {
                Reason::UnverifiedExpiry
            }
            // The exchange was removed while the letter was pending.
            _ => Reason::DeadLetterUnroutable,
        }
    }
}

impl Forwarder {
    /// Ends the forwarding of a letter to its own targets, and returns it for routing to the store.
    pub(super) fn redirect(&mut self, letter: PendingLetter, reason: Reason) -> PendingLetter {
        if let Some(fanout) = self.fanouts.remove(&letter.seq) {
            self.redirected.insert(letter.seq, fanout.unrefused_targets());
        }
        PendingLetter { set_aside: Some(reason), ..letter }
    }

    /// Keeps a letter until the declaration of the store changes the routes.
    pub(super) fn wait_for_store(
        &mut self,
        cx: &ShardContext,
        source: SourceQueue<'_>,
        letter: PendingLetter,
    ) {
        if self.unroutable.last().is_none_or(|last| last.set_aside.is_none()) {
            cx.ask_reaper(source.spec.id, ReaperRequest::NeedsStore);
        }
        self.unroutable.push(letter);
    }
}

impl RoutedLetter {
    /// The letter keeps its exchange and routing key. It has no target while the store is missing.
    pub(super) fn for_store(
        cx: &ShardContext,
        spec: &QueueSpec,
        letter: PendingLetter,
        reason: Reason,
        message: &Message,
    ) -> Self {
        let built = match letter.cause {
            Cause::Due => dead_letter::build_due_message(message),
            Cause::DeadLetter(reason) => {
                let time = runtime::clock::to_wall_time(cx.now.0) / 1000;
                let death = DeathInfo { queue: &spec.name, reason, time, routing_key: None };
                dead_letter::build_dead_letter(message, message.exchange(), death)
            }
        };
        // The source decides who may read the letter, so a scheduled one names its own address.
        let (reason, source) = match (&spec.settings, message.exchange()) {
            (TypeSettings::Delay(it), _) if &*it.exchange != SCHEDULE_EXCHANGE => {
                (reason, &*it.exchange)
            }
            (TypeSettings::Delay(_), "") => (Reason::NoQueue, message.routing_key()),
            (TypeSettings::Delay(_), exchange) => (reason, exchange),
            _ => (reason, &*spec.name),
        };
        let state = cx.router.state();
        let session = model::mqtt::parse_session_queue(&spec.name);
        let owner = session.and_then(|(client_id, _)| state.session_owner(&spec.vhost, client_id));
        let is_exclusive = !spec.durable
            && state.queue_by_id(spec.id).is_none_or(|queue| queue.exclusive_owner.is_some());
        let owner = owner.as_deref().or(is_exclusive.then_some(EXCLUSIVE_OWNER));
        let labelled = Label { reason, source, owner }.attach(&built.message);
        Self {
            letter,
            routing_steps: 0,
            // The expiration of a delayed message starts only in its target.
            options: DeliveryOptions { persistent: true, ..DeliveryOptions::default() },
            admission: Admission::Normal,
            content: Content::Owned(labelled),
            targets: state.set_aside_store(&spec.vhost).map(|store| store.id).into_iter().collect(),
            exchanges: None,
            discard_reason: DiscardReason::DeadLetterUnroutable,
        }
    }
}
