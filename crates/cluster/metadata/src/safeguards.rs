//! Decides which discards an application or operator chose, and describes the store for the others
//! (`docs/design/set-aside.md`).

use std::sync::Arc;

use model::scheduling::{GroupBy, GroupMode, GroupRules, Grouping, Scheduling};
use model::set_aside;
use model::settings::{AtLimit, DeadLetterFallback, Safeguards};
use model::version::V2;

use crate::effective::QueueSettings;
use crate::objects::limit::VhostLimit;
use crate::objects::queue::Queue;
use crate::state::State;
use crate::{arguments, scheduling};

/// The length of a store without an operator policy. Each message takes memory on every member.
const DEFAULT_MAX_LENGTH: u64 = 1_000_000;
/// The total size of its bodies.
const DEFAULT_MAX_BYTES: u64 = 1 << 30;

impl State {
    /// Whether the broker sets aside the messages that it would otherwise drop on its own.
    pub fn has_safeguards(&self) -> bool {
        self.version() >= V2
    }

    /// The store of `vhost`, once a message has needed it.
    pub fn set_aside_store(&self, vhost: &str) -> Option<&Arc<Queue>> {
        self.queue(vhost, set_aside::QUEUE)
    }

    /// Completes the `settings` of a store, which have the limits of its operator policy.
    pub(crate) fn store_settings(&self, store: &Queue, settings: QueueSettings) -> QueueSettings {
        // A full store must leave most of a small virtual host to its queues.
        let storage = self.vhost_limit(&store.vhost, VhostLimit::MaxStorageBytes);
        let max_bytes = storage.map_or(DEFAULT_MAX_BYTES, |limit| DEFAULT_MAX_BYTES.min(limit / 4));
        let max_length = settings.max_length.unwrap_or(DEFAULT_MAX_LENGTH);
        let share = Some(max_length.div_ceil(4));
        let groups = Grouping {
            by: GroupBy::Header(set_aside::SOURCE_HEADER.to_owned()),
            rules: GroupRules { mode: GroupMode::Fair, max_length: share, ..GroupRules::UNLIMITED },
        };
        QueueSettings {
            max_length: Some(max_length),
            max_bytes: settings.max_bytes.or(Some(max_bytes)),
            delivery_limit: None,
            scheduling: Scheduling { groups: Some(Box::new(groups)), ..Scheduling::default() },
            safeguards: Some(Safeguards { is_store: true, ..Safeguards::default() }),
            ..settings
        }
    }
}

/// The safeguards of a classic or quorum queue, without those that depend on the node.
pub(crate) fn resolve(queue: &Queue, settings: &QueueSettings) -> Safeguards {
    let policy = &settings.effective_policy_definition;
    // An operator who changes the limit of a running queue has not chosen to drop messages.
    let is_limit_chosen = arguments::integer(&queue.arguments, "x-delivery-limit").is_some()
        || policy.contains_key("delivery-limit");
    let strategy = arguments::string(&queue.arguments, "x-dead-letter-strategy");
    let strategy = strategy.as_deref().or_else(|| policy.get("dead-letter-strategy")?.as_str());
    let has_exchange = settings.dead_letter_exchange.is_some();
    let is_ordered = scheduling::is_ordered(queue);
    let choice = is_ordered.then(|| scheduling::chooses_parking(queue, policy)).flatten();
    Safeguards {
        parks_rejected: choice == Some(true),
        at_delivery_limit: match (choice.unwrap_or(is_ordered && !has_exchange), is_limit_chosen) {
            (true, _) => AtLimit::Park,
            (false, true) => AtLimit::Discard,
            (false, false) => AtLimit::SetAside,
        },
        dead_letters: match (has_exchange, strategy) {
            (true, Some("at-most-once")) => DeadLetterFallback::Discard,
            (false, _) if settings.skipped_policy.is_some() => DeadLetterFallback::PolicySkipped,
            _ => DeadLetterFallback::SetAside,
        },
        ..Safeguards::default()
    }
}

#[cfg(test)]
mod tests;
