//! Recognises a message that returns to a deduplicating queue. The queue remembers its key, but it may
//! be the only copy, so it must not be dropped as a duplicate.

use message::group::group_id;
use message::properties::MessageExt as _;
use message::table::{self, Value};
use model::message::Message;
use model::settings::Deduplication;

use crate::dead_letter;

/// A list of marks, each of which stands for a queue and a key. A worker that passes on its input's
/// headers under another key, or to another queue, therefore publishes a new message.
const MARK_HEADER: &str = "x-deduplication-mark";
/// The header keeps the marks of this many queues, newest first.
const MAX_MARKS: usize = 16;

/// A string, because some clients would round a 64-bit integer.
fn mark_of(message: &Message, queue: &str, settings: &Deduplication) -> Option<String> {
    let key = message.header(&settings.header)?.as_key()?;
    Some(format!("{:016x}", group_id(&[queue.as_bytes(), b"\0", &key].concat()).0))
}

fn marks(message: &Message) -> impl Iterator<Item = &[u8]> {
    let list = message.header(MARK_HEADER).and_then(|value| value.as_string());
    list.into_iter().flat_map(|list| list.split(|byte| *byte == b','))
}

/// Marks a message that leaves `queue`, if that deduplicates, so that it can return.
#[inline]
pub fn mark(message: Message, queue: &str, settings: Option<&Deduplication>) -> Message {
    let Some(mark) = settings.and_then(|it| mark_of(&message, queue, it)) else { return message };
    let others = marks(&message).filter(|other| *other != mark.as_bytes());
    let list: Vec<&[u8]> = [mark.as_bytes()].into_iter().chain(others).take(MAX_MARKS).collect();
    message.edit_headers(|it| table::set(it, MARK_HEADER, Value::string(&list.join(&b','))))
}

/// Whether `message` shows that it has been in `queue`.
pub(crate) fn may_return(message: &Message, queue: &str, settings: &Deduplication) -> bool {
    mark_of(message, queue, settings)
        .is_some_and(|own| marks(message).any(|it| it == own.as_bytes()))
        || dead_letter::has_died_in(message, queue)
}

#[cfg(test)]
mod tests {
    use message::properties::Properties;
    use queue_core::effect::DeadLetterReason;

    use super::*;
    use crate::dead_letter::{DeathInfo, build_dead_letter, has_only_waited, replay};

    fn settings() -> Deduplication {
        Deduplication { header: "key".into(), window: None }
    }

    fn with_key(message: &Message, key: &str) -> Message {
        message.edit_headers(|it| table::set(it, "key", Value::string(key.as_bytes())))
    }

    fn fresh() -> Message {
        with_key(&Message::from_parts("", "q", &Properties::default().encode(), b"body"), "k")
    }

    fn died(message: &Message, queue: &str, reason: DeadLetterReason) -> Message {
        let death = DeathInfo { queue, reason, time: 0, routing_key: None };
        build_dead_letter(message, "", death).message
    }

    fn returns(message: &Message) -> bool {
        may_return(message, "q", &settings())
    }

    #[test]
    fn a_delivery_returns_only_to_its_queue_and_under_its_key() {
        let delivered = mark(fresh(), "q", Some(&settings()));
        assert!(returns(&delivered));
        assert!(!returns(&with_key(&delivered, "other")));
        assert!(!returns(&mark(fresh(), "upstream", Some(&settings()))));
        assert!(!returns(&fresh()));
    }

    #[test]
    fn a_mark_outlasts_visits_to_other_deduplicating_queues() {
        let queues = ["q", "wait", "other"].into_iter().chain(["wait"; MAX_MARKS]);
        let message = queues.fold(fresh(), |it, queue| mark(it, queue, Some(&settings())));
        assert!(returns(&message));
        assert_eq!(marks(&message).count(), 3);
    }

    #[test]
    fn deaths_elsewhere_do_not_exempt_a_publish() {
        assert!(returns(&died(&fresh(), "q", DeadLetterReason::Rejected)));
        assert!(!returns(&died(&fresh(), "upstream", DeadLetterReason::Rejected)));
    }

    #[test]
    fn a_dead_letter_is_new_only_if_it_has_waited_once_in_other_queues() {
        let delayed = died(&fresh(), "wait", DeadLetterReason::Expired);
        assert!(has_only_waited(&delayed));
        let replayed = replay::moved_copy(&delayed, None);
        for queue in ["wait", "other"] {
            assert!(
                !has_only_waited(&died(&replayed, queue, DeadLetterReason::Expired)),
                "{queue}"
            );
        }
        assert!(!has_only_waited(&died(&fresh(), "work", DeadLetterReason::Rejected)));
    }
}
