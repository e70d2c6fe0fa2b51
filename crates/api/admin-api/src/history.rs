//! Searches the history of a queue.

use message::properties::Properties;
use model::balance::Exit;
use model::codec;
use model::history::{History, Record, Trace};
use model::id::Seq;
use model::time::Timestamp;
use model::unacknowledged::Holder;
use serde::{Deserialize, Serialize};

use crate::selector::MessageSelector;

/// The most records that a search returns for one queue.
pub const MAX_MATCHES: usize = 100;

/// A [`Record`] with its [`Trace`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Settled {
    pub seq: Seq,
    pub left_at: Timestamp,
    /// See [`Exit::label`].
    pub outcome: String,
    pub failures: u32,
    pub error: Option<String>,
    pub holder: Holder,
    pub routing_key: String,
    pub message_id: Option<String>,
    pub correlation_id: Option<String>,
}

/// The newest matches among the last `length` records, newest first.
pub fn search(history: &History, length: u32, selector: &MessageSelector) -> Vec<Settled> {
    let mut found = std::collections::VecDeque::new();
    history.for_each(length, |record| {
        if let Some(settled) = select(record, selector) {
            found.truncate(MAX_MATCHES - 1);
            found.push_front(settled);
        }
    });
    found.into()
}

fn select(record: Record<'_>, selector: &MessageSelector) -> Option<Settled> {
    let Record { seq, left_at, exit, failures, error, trace } = record;
    let Trace { holder, routing_key, properties } = codec::decode(trace).ok()?;
    let properties =
        Properties::parse(properties).ok().filter(|it| selector.matches_properties(it))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Some(Settled {
        seq,
        left_at,
        outcome: Exit::ALL.get(usize::from(exit))?.label().to_owned(),
        failures,
        error: error.map(str::to_owned),
        holder,
        routing_key: routing_key.to_owned(),
        message_id: properties.message_id.map(text),
        correlation_id: properties.correlation_id.map(text),
    })
}
