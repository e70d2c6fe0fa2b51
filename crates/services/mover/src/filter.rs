//! Selects the messages of a move by their group and by why they were dead-lettered.

use message::group::group_key;
use message::set_aside::Label;
use metadata::objects::queue::Queue;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::message::Message;
use model::scheduling::GroupBy;
use model::set_aside::Reason;
use queue_core::effect::DeadLetterReason;
use queue_shard::dead_letter::replay;

#[derive(Debug)]
pub(crate) struct Filter {
    group: Option<String>,
    reason: Option<String>,
}

impl Filter {
    pub(crate) fn new(group: Option<String>, reason: Option<String>) -> Result<Self, Refusal> {
        let deaths = DeadLetterReason::ALL.map(DeadLetterReason::name);
        if let Some(reason) =
            reason.as_deref().filter(|it| !deaths.contains(it) && Reason::parse(it).is_none())
        {
            return Err(Refusal::invalid(format!(
                "unknown reason '{reason}'; expected {}, or a reason for setting a message aside",
                deaths.join(", ")
            )));
        }
        Ok(Self { group, reason })
    }

    /// In a replay, or if `source` has no groups, a message has the key that it had in its own queue.
    pub(crate) fn matches(
        &self,
        state: &State,
        source: &Queue,
        is_replay: bool,
        message: &Message,
    ) -> bool {
        let label = || Label::read(message).filter(|_| source.is_set_aside_store());
        let has_reason = |reason: &str| {
            label().is_some_and(|it| it.reason.label() == reason)
                || replay::origin(message).is_some_and(|it| it.reason == reason)
        };
        let has_key = |group: &String| {
            let by = |queue: &Queue| Some(state.effective_queue(queue).scheduling.groups?.by);
            let matches = |by: GroupBy, message: &Message| {
                group_key(&by, message).as_deref() == Some(group.as_bytes())
            };
            if let Some(by) = by(source).filter(|_| !is_replay && !source.is_internal()) {
                return matches(by, message);
            }
            let origin = replay::origin(message).filter(|_| label().is_none());
            let name = label().map(|it| it.source).or(origin.map(|it| it.queue));
            let by = name.and_then(|name| by(state.queue(&source.vhost, name)?));
            by.is_some_and(|by| matches(by, &replay::moved_copy(message, origin)))
        };
        self.reason.as_deref().is_none_or(has_reason) && self.group.as_ref().is_none_or(has_key)
    }
}
