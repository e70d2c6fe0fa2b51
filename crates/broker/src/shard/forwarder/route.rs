//! Builds a dead letter and finds its target queues.

use std::sync::{Arc, Weak};

use metadata::effective::QueueSettings;
use metadata::routes::VhostRoutes;
use model::id::{QueueId, Seq};
use model::message::Message;
use queue::effect::Reason;

use super::{Letter, Source};
use crate::death::{self, Death};
use crate::discards::DiscardReason;
use crate::router::{Facts, Router};
use crate::shard::command::Content;
use crate::shard::desk::Desk;
use crate::shard::profile::{DeadLetterTarget, Profile};

/// Most copies of one message in one generation of a fan-out loop; see [`is_runaway`].
const LOOP_COPIES_MAX: usize = 1_000;

/// A dead letter that is ready to be published.
#[derive(Debug)]
pub(super) struct Routed {
    pub(super) seq: Seq,
    pub(super) routing_steps: usize,
    pub(super) content: Content,
    pub(super) facts: Facts,
    pub(super) targets: Vec<QueueId>,
    /// What to count if there are no targets.
    pub(super) no_target: DiscardReason,
    /// It fans out a message that was already a dead letter, without any client being involved.
    pub(super) amplifies: bool,
}

impl Routed {
    pub(super) fn new(
        desk: &Desk,
        profile: &Profile,
        to: &DeadLetterTarget,
        letter: Letter,
        message: &Message,
    ) -> Self {
        let Letter { seq, reason } = letter;
        let routing_key = to.routing_key.as_deref();
        let death = Death { queue: &profile.name, reason, time: desk.now.0 / 1000, routing_key };
        let dead = death::dead_letter(message, &to.exchange, death);
        let (matched, routing_steps) =
            desk.router.dead_letter_targets(&profile.vhost, &to.exchange, &dead);
        let acyclic = matched.iter().filter(|(_, name)| !death::is_cycle(&dead.message, name));
        let mut targets: Vec<QueueId> = acyclic.map(|(id, _)| *id).collect();
        let visited = matched.len() - targets.len();
        if is_runaway(visited, targets.len()) {
            let mut terminal = targets.clone();
            terminal.retain(|id| settings_of(desk, *id).dead_letter_exchange.is_none());
            if is_runaway(visited, targets.len() - terminal.len()) {
                targets = terminal;
            }
        }
        Self {
            seq,
            routing_steps,
            facts: Router::facts(&dead.message),
            content: Content::for_targets(dead.message, targets.len()),
            no_target: if visited > 0 {
                DiscardReason::DeadLetterCycle
            } else {
                DiscardReason::DeadLetterUnroutable
            },
            amplifies: targets.len() > 1
                && message.is_dead_lettered()
                && reason != Reason::Rejected,
            targets,
        }
    }
}

/// Whether a fan-out loop must be cut early. When n queues dead-letter to each other, the cycle rule
/// alone lets a message take every path through them, which makes n! copies. `visited` targets have
/// dead-lettered the message before and `unvisited` ones have not.
pub(super) fn is_runaway(visited: usize, unvisited: usize) -> bool {
    visited > 1
        && (unvisited..=unvisited + visited).fold(1, usize::saturating_mul) > LOOP_COPIES_MAX
}

/// The effective settings of a target queue; the defaults if it was deleted.
pub(super) fn settings_of(desk: &Desk, queue: QueueId) -> QueueSettings {
    let state = desk.router.state();
    state.queue_by_id(queue).map(|queue| state.effective_queue(queue)).unwrap_or_default()
}

/// Everything that decides the fate of an unroutable dead letter.
#[derive(Debug, Default)]
pub(super) struct RoutingVersion {
    routes: Weak<VhostRoutes>,
    target: Option<DeadLetterTarget>,
    at_least_once: bool,
}

impl RoutingVersion {
    pub(super) fn current(desk: &Desk, source: Source<'_>) -> Self {
        let state = desk.router.state();
        Self {
            routes: state
                .routes()
                .vhost(&source.profile.vhost)
                .map(Arc::downgrade)
                .unwrap_or_default(),
            target: source.profile.dead_letter.clone(),
            at_least_once: source.queue.settings().at_least_once,
        }
    }
}

impl PartialEq for RoutingVersion {
    fn eq(&self, other: &Self) -> bool {
        self.routes.ptr_eq(&other.routes)
            && self.target == other.target
            && self.at_least_once == other.at_least_once
    }
}
