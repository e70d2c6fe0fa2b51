//! Keeps the latest warnings and errors in memory, for `/api/warnings`.

use std::collections::VecDeque;

use admin_api::view::log::LogEvent;
use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::{FormatFields as _, Writer};
use tracing_subscriber::layer::{Context, Layer};

use super::EscapedFields;

const MAX_EVENTS: usize = 500;
/// A client that causes many warnings of one kind must not displace the others.
const MAX_EVENTS_PER_CALL_SITE: usize = 20;
const MAX_MESSAGE_CHARS: usize = 1000;

static EVENTS: Mutex<VecDeque<(Identifier, LogEvent)>> = Mutex::new(VecDeque::new());

/// Returns the events of this process, oldest first, with `node` as their source.
pub(crate) fn list(node: &str) -> Vec<LogEvent> {
    let events = EVENTS.lock();
    events.iter().map(|(_, event)| LogEvent { node: node.to_owned(), ..event.clone() }).collect()
}

pub(super) struct Recorder;

impl<S: Subscriber> Layer<S> for Recorder {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = match *event.metadata().level() {
            Level::ERROR => "error",
            Level::WARN => "warning",
            _ => return,
        };
        let mut text = String::new();
        // The text so far is still useful.
        let _failed = EscapedFields.format_fields(Writer::new(&mut text), event);
        let entry = LogEvent {
            node: String::new(),
            timestamp: runtime::clock::system_time_ms(),
            level: level.to_owned(),
            message: text.chars().take(MAX_MESSAGE_CHARS).collect(),
        };
        let (site, mut events) = (event.metadata().callsite(), EVENTS.lock());
        let similar = || events.iter().enumerate().filter(|(_, (other, _))| *other == site);
        let displaced = similar().rev().nth(MAX_EVENTS_PER_CALL_SITE - 1).map(|(index, _)| index);
        if let Some(index) = displaced.or((events.len() == MAX_EVENTS).then_some(0)) {
            events.remove(index);
        }
        events.push_back((site, entry));
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[test]
    fn frequent_warning_does_not_displace_others() {
        tracing::subscriber::with_default(tracing_subscriber::registry().with(Recorder), || {
            tracing::error!(queue = "q", "rare");
            tracing::info!("routine");
            for number in 0..MAX_EVENTS {
                tracing::warn!("frequent {number}");
            }
        });
        let messages: Vec<String> = list("a").into_iter().map(|event| event.message).collect();
        assert_eq!(messages.len(), 1 + MAX_EVENTS_PER_CALL_SITE);
        assert_eq!(messages[..2], ["rare queue=\"q\"", "frequent 480"]);
    }
}
