//! Who may use the messages that were [set aside](model::set_aside), and when their store needs an
//! operator.

use std::collections::BTreeMap;

use auth::Principal;
use message::set_aside::Label;
use metadata::access::{Access, Right};
use metadata::effective::QueueSettings;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::mqtt::parse_session_queue;
use model::set_aside::{REPLY_PRIORITY, Reason};

use crate::browse::Page;
use crate::view::queue::QueueStats;

/// Removes the messages that `user` may not read from a page of a store. A user who may read a
/// message may also move or delete it.
///
/// # Errors
/// Fails if the user's backend is unavailable.
pub async fn retain_readable(
    user: &Principal,
    access: &Access,
    state: &State,
    page: &mut Page,
) -> Result<(), Refusal> {
    if user.is_administrator() {
        return Ok(());
    }
    let (mut decisions, mut readable) = (BTreeMap::new(), Vec::new());
    for entry in &page.messages {
        let Some(Label { reason, source, owner }) = Label::read(&entry.message) else { continue };
        let key = (reason == Reason::DelayedUnroutable).then(|| entry.message.routing_key());
        let may_read = |access: &Access| match key {
            Some(key) => access.check_exchange_message(state, source, key).is_ok(),
            // Another user may have the client ID or the name by now.
            None if owner.is_some() || parse_session_queue(source).is_some() => {
                owner == Some(&access.identity())
            }
            None if state.queue(&access.vhost, source).is_some() => {
                state.check_use_queue(&access.vhost, source, None, Some(access)).is_ok()
            }
            None => access.check_queue(state, Right::Read, source).is_ok(),
        };
        let question = (source, owner, key);
        let is_allowed = match decisions.get(&question) {
            Some(is_allowed) => *is_allowed,
            None => may_read(&user.prefetch_decisions(access, may_read).await?),
        };
        decisions.insert(question, is_allowed);
        readable.extend(is_allowed.then(|| entry.clone()));
    }
    page.messages = readable;
    Ok(())
}

/// The number of messages that need an operator, which excludes replies.
pub fn unresolved(stats: &QueueStats) -> u64 {
    let replies = stats.ready_by_priority.iter().find(|(priority, _)| *priority == REPLY_PRIORITY);
    stats.ready.saturating_sub(replies.map_or(0, |(_, count)| *count))
}

/// Whether a store may refuse or evict messages, or will soon. That begins at a quarter of a limit,
/// which is the share of one source, and of all messages without one.
pub fn is_nearly_full(stats: &QueueStats, limits: &QueueSettings) -> bool {
    let count = unresolved(stats);
    count > 0
        && (limits.max_length.is_some_and(|max| count >= max / 5)
            || limits.max_bytes.is_some_and(|max| stats.ready_bytes >= max / 5))
}
