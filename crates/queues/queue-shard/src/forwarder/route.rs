//! Builds a dead letter or a due message, and finds its target queues.

use std::sync::{Arc, Weak};

use message::delay::DelayRequest;
use message::properties::MessageExt as _;
use metadata::effective::QueueSettings;
use metadata::objects::Name;
use metadata::objects::exchange::SCHEDULE_EXCHANGE;
use metadata::routes::VhostRoutes;
use metadata::routes::targets::RouteSet;
use model::id::QueueId;
use model::message::Message;
use model::set_aside::Reason;
use queue_core::effect::DeadLetterReason;

use super::{Cause, ForwardMode, PendingLetter, SourceQueue};
use crate::command::{Content, Enqueue};
use crate::context::ShardContext;
use crate::dead_letter::{self, DeathInfo};
use crate::discards::DiscardReason;
use crate::router::{DeliveryOptions, Router};
use crate::rpc::command::Admission;
use crate::spec::{DeadLetterTarget, QueueSpec};

/// Maximum copies of one message in one round of a fan-out loop; see [`exceeds_loop_copy_limit`].
const MAX_LOOP_COPIES: usize = 1_000;

/// Whether a letter from `source` may reach `target` only as fast as the consumers of that queue take
/// it. An alarm does not stop a letter that needs no further space on the nodes that have one.
pub(super) fn needs_pacing(
    cx: &ShardContext,
    source: &QueueSpec,
    target: QueueId,
    is_copy: bool,
) -> bool {
    cx.cluster.hold_of(target).is_some_and(|reason| {
        is_copy || reason.is_shortage() || cx.cluster.hold_of(source.id).is_none()
    })
}

/// A dead letter that is ready to be published.
#[derive(Debug)]
pub(super) struct RoutedLetter {
    pub(super) letter: PendingLetter,
    pub(super) routing_steps: usize,
    pub(super) content: Content,
    pub(super) options: DeliveryOptions,
    pub(super) admission: Admission,
    pub(super) targets: Vec<QueueId>,
    /// The exchanges that have routed it, if its virtual host has a [tap](crate::taps).
    pub(super) exchanges: Option<Vec<Name>>,
    /// The reason to count if `targets` is empty.
    pub(super) discard_reason: DiscardReason,
}

impl RoutedLetter {
    pub(super) fn new(
        cx: &ShardContext,
        spec: &QueueSpec,
        exchange: &str,
        letter: PendingLetter,
        message: &Message,
    ) -> Self {
        if let Some(reason) = letter.set_aside {
            return Self::for_store(cx, spec, letter, reason, message);
        }
        let mut set = RouteSet::new();
        set.exchanges = cx.totals.taps.is_watched(&spec.vhost).then(Vec::new);
        let reason = match letter.cause {
            Cause::DeadLetter(reason) => reason,
            Cause::Due => return Self::for_due_message(cx, spec, exchange, letter, message, set),
        };
        let routing_key =
            spec.dead_letter.as_ref().and_then(|target| target.routing_key.as_deref());
        let time = runtime::clock::to_wall_time(cx.now.0) / 1000;
        let death = DeathInfo { queue: &spec.name, reason, time, routing_key };
        let dead = dead_letter::build_dead_letter(message, exchange, death);
        let (matched, routing_steps) =
            cx.router.dead_letter_targets(&spec.vhost, exchange, &dead, &mut set);
        let acyclic =
            matched.iter().filter(|(_, name)| !dead_letter::is_cycle(&dead.message, name));
        let mut targets: Vec<QueueId> = acyclic.map(|(id, _)| *id).collect();
        let visited = matched.len() - targets.len();
        if exceeds_loop_copy_limit(visited, targets.len()) {
            let mut terminal = targets.clone();
            terminal.retain(|id| target_settings(cx, *id).dead_letter_exchange.is_none());
            if exceeds_loop_copy_limit(visited, targets.len() - terminal.len()) {
                targets = terminal;
            }
        }
        Self {
            letter,
            routing_steps,
            exchanges: set.exchanges,
            options: Router::delivery_options(&dead.message),
            admission: Admission::Normal,
            content: Content::for_targets(dead.message, targets.len()),
            discard_reason: if visited > 0 {
                DiscardReason::DeadLetterCycle
            } else {
                DiscardReason::DeadLetterUnroutable
            },
            targets,
        }
    }

    /// Whether the letter multiplies, and must therefore wait: for the storage limit of its virtual
    /// host if that `pauses_copies`, or for the consumers of its targets if one of them has an alarm.
    pub(super) fn is_restricted(&self, cx: &ShardContext, pauses_copies: bool) -> bool {
        /// Room for a retry loop of about a dozen queues.
        const FREE_DEATH_BYTES: usize = 2048;
        let message = self.content.message();
        match self.targets.len() {
            0 => false,
            _ if self.letter.set_aside.is_some() => false,
            // Each queue adds to `x-death`, so a long chain multiplies a small message too.
            1 => {
                pauses_copies
                    && dead_letter::death_bytes(message) > FREE_DEATH_BYTES + message.body().len()
            }
            _ => {
                let has_alarm =
                    |id: &QueueId| cx.cluster.hold_of(*id).is_some_and(|it| !it.is_shortage());
                pauses_copies || self.targets.iter().any(has_alarm)
            }
        }
    }

    /// The reason to drop a letter instead of setting it aside: it says that it is transient, and has
    /// met a TTL or length limit. Keeping it would turn a bounded buffer into replicated writes.
    pub(super) fn waiver(&self) -> Option<DiscardReason> {
        use DeadLetterReason::{Expired, MaxLen};
        let reason = match self.letter.set_aside? {
            Reason::DeadLetterUnroutable | Reason::PolicySkipped => {
                DiscardReason::DeadLetterUnroutable
            }
            Reason::DeadLetterCycle => DiscardReason::DeadLetterCycle,
            Reason::DeadLetterRefused => DiscardReason::DeadLetterRefused,
            _ => return None,
        };
        let is_waived = matches!(self.letter.cause, Cause::DeadLetter(Expired | MaxLen))
            && !Router::delivery_options(self.content.message()).persistent;
        is_waived.then_some(reason)
    }

    /// The memory that one copy occupies on its way to a target.
    pub(super) fn bytes(&self) -> u64 {
        (self.content.message().encoded_len() + Enqueue::OVERHEAD) as u64
    }

    /// Needs no cycle detection, because a message passes through a delay queue only once.
    fn for_due_message(
        cx: &ShardContext,
        spec: &QueueSpec,
        exchange: &str,
        letter: PendingLetter,
        message: &Message,
        mut set: RouteSet,
    ) -> Self {
        // Only a replay from the store enters a delay queue without a delay. Like any move, it must
        // not overflow its targets.
        let is_replayed = message.headers().and_then(DelayRequest::parse).is_none()
            && cx.router.state().has_safeguards();
        let due = dead_letter::build_due_message(message);
        let exchange = if exchange == SCHEDULE_EXCHANGE { message.exchange() } else { exchange };
        let (matched, routing_steps) =
            cx.router.dead_letter_targets(&spec.vhost, exchange, &due, &mut set);
        Self {
            letter,
            routing_steps,
            exchanges: set.exchanges,
            options: Router::delivery_options(&due.message),
            admission: if is_replayed { Admission::MovedIfRoom } else { Admission::Normal },
            content: Content::for_targets(due.message, matched.len()),
            discard_reason: DiscardReason::DelayedUnroutable,
            targets: matched.into_iter().map(|(id, _)| id).collect(),
        }
    }
}

/// Whether unroutable messages are kept and routed again.
pub(super) fn keeps_unroutable(source: SourceQueue<'_>) -> bool {
    source.mode() == ForwardMode::AtLeastOnce
}

/// Whether a fan-out loop must be cut early. When n queues dead-letter to each other, cycle
/// detection alone lets a message take every path through them, which makes n! copies. `visited`
/// targets have dead-lettered the message before and `unvisited` ones have not.
pub(super) fn exceeds_loop_copy_limit(visited: usize, unvisited: usize) -> bool {
    visited > 1
        && (unvisited..=unvisited + visited).fold(1, usize::saturating_mul) > MAX_LOOP_COPIES
}

/// The effective settings of a target queue; the defaults if it was deleted.
pub(super) fn target_settings(cx: &ShardContext, queue: QueueId) -> QueueSettings {
    let state = cx.router.state();
    state.queue_by_id(queue).map_or_default(|queue| state.effective_queue(queue))
}

/// The inputs to dead-letter routing. Unroutable dead letters are retried when these change.
#[derive(Debug, Default)]
pub(super) struct RoutingVersion {
    routes: Weak<VhostRoutes>,
    target: Option<DeadLetterTarget>,
    pub(super) keeps_unroutable: bool,
}

impl RoutingVersion {
    pub(super) fn current(cx: &ShardContext, source: SourceQueue<'_>) -> Self {
        let state = cx.router.state();
        let routes = state.routes().vhost(&source.spec.vhost);
        Self {
            routes: routes.map_or_default(Arc::downgrade),
            target: source.spec.dead_letter.clone(),
            keeps_unroutable: keeps_unroutable(source),
        }
    }
}

impl PartialEq for RoutingVersion {
    fn eq(&self, other: &Self) -> bool {
        self.routes.ptr_eq(&other.routes)
            && self.target == other.target
            && self.keeps_unroutable == other.keeps_unroutable
    }
}
