//! Translates a client's delivery state into a settlement for its queue.

use amqp10_codec::sections::requested_delay;
use amqp10_codec::value::Value;
use client_api::request::Outcome;
use model::job::{ERROR_HEADER, MAX_DELAY_MS, MAX_ERROR_BYTES};

const ACCEPTED: u64 = 0x24;
const REJECTED: u64 = 0x25;
const RELEASED: u64 = 0x26;
const MODIFIED: u64 = 0x27;
const NAMES: [&str; 4] =
    ["amqp:accepted:list", "amqp:rejected:list", "amqp:released:list", "amqp:modified:list"];
const TRANSACTIONAL: u64 = 0x34;

/// How a delivery ends, and the error that the worker reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) outcome: Outcome,
    pub(crate) error: Option<String>,
}

impl From<Outcome> for Verdict {
    fn from(outcome: Outcome) -> Self {
        Self { outcome, error: None }
    }
}

impl Verdict {
    /// Returns `None` unless `state` is an outcome. `now` is the Unix time in milliseconds.
    pub(crate) fn of(state: Value<'_>, now: u64) -> Option<Self> {
        let (descriptor, list) = state.as_described()?;
        let (outcome, error) = match descriptor.resolve(ACCEPTED, &NAMES)? {
            ACCEPTED => return Some(Outcome::Accept.into()),
            RELEASED => return Some(Outcome::Return.into()),
            REJECTED => {
                let [error] = list.fields();
                let [condition, description] = error.described_fields();
                (Outcome::Discard, description.as_str().or(condition.as_str()))
            }
            MODIFIED => {
                let [has_failed, is_undeliverable, annotations] = list.fields();
                let is_failure = has_failed.as_bool() == Some(true);
                let delay_ms = requested_delay(annotations, now)
                    .unwrap_or_default()
                    .and_then(|delay| delay.min(MAX_DELAY_MS.into()).try_into().ok());
                let outcome = match (is_undeliverable.as_bool(), delay_ms) {
                    // The client has not asked to drop the message, so it is kept even without a target.
                    (Some(true), _) => Outcome::GiveUp,
                    (_, None) if !is_failure => Outcome::Return,
                    _ => Outcome::Reschedule { is_failure, delay_ms },
                };
                (outcome, annotations.get(ERROR_HEADER).as_str())
            }
            _ => return None,
        };
        let error = error.and_then(|text| text.get(..text.floor_char_boundary(MAX_ERROR_BYTES)));
        Some(Self { outcome, error: error.filter(|text| !text.is_empty()).map(str::to_owned) })
    }
}

/// Splits a delivery state into its transaction, if it has one, and its outcome.
pub(crate) fn split_state(state: Option<&[u8]>) -> (Option<u64>, Value<'_>) {
    let state = state.and_then(|bytes| Value::parse(bytes).ok()).unwrap_or(Value::NULL);
    let code = state
        .as_described()
        .and_then(|it| it.0.resolve(TRANSACTIONAL, &["amqp:transactional-state:list"]));
    if code != Some(TRANSACTIONAL) {
        return (None, state);
    }
    let [id, outcome] = state.described_fields();
    (Some(transaction_id(id)), outcome)
}

/// An ID that the broker cannot have declared becomes 0, which it never declares.
pub(crate) fn transaction_id(id: Value<'_>) -> u64 {
    id.data().try_into().map_or(0, u64::from_be_bytes)
}
