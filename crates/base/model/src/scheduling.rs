//! The settings that decide when a ready message may be delivered, and what a queue reports about
//! them (`docs/design/queue-features.md`).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::Seq;
use crate::settings::{DelayedRetry, RetryType};
use crate::time::{Millis, Timestamp};

/// Retries, delivery limits and message groups of a classic or quorum queue. The default delivers
/// every ready message at once.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredScheduling", into = "StoredScheduling")]
pub struct Scheduling {
    /// `None` makes requeued messages ready at once.
    pub retry: Option<DelayedRetry>,
    /// Nothing is delivered.
    pub is_paused: bool,
    /// Deliveries to all consumers together (`x-delivery-rate`, `x-delivery-burst`).
    pub rate: Option<Rate>,
    /// Unacknowledged messages of all consumers together (`x-max-unacked`).
    pub max_unacked: Option<u32>,
    /// Quorum queues only.
    pub groups: Option<Box<Grouping>>,
}

/// Version 0.3.0 stored an optional linear retry in this place, which encodes like the first two
/// variants.
#[derive(Serialize, Deserialize)]
enum StoredScheduling {
    Default,
    LinearRetry(RetryType, Millis, Millis),
    Full(Option<DelayedRetry>, bool, Option<Rate>, Option<u32>, Option<Box<Grouping>>),
}

impl From<Scheduling> for StoredScheduling {
    fn from(scheduling: Scheduling) -> Self {
        let Scheduling { retry, is_paused, rate, max_unacked, groups } = scheduling;
        let only_retries =
            !is_paused && rate.is_none() && max_unacked.is_none() && groups.is_none();
        match retry {
            None if only_retries => Self::Default,
            Some(DelayedRetry { retry_type, min, max, multiplier: None, jitter_percent: 0 })
                if only_retries =>
            {
                Self::LinearRetry(retry_type, min, max)
            }
            _ => Self::Full(retry, is_paused, rate, max_unacked, groups),
        }
    }
}

impl From<StoredScheduling> for Scheduling {
    fn from(stored: StoredScheduling) -> Self {
        match stored {
            StoredScheduling::Default => Self::default(),
            StoredScheduling::LinearRetry(retry_type, min, max) => {
                Self { retry: Some(DelayedRetry::linear(retry_type, min, max)), ..Self::default() }
            }
            StoredScheduling::Full(retry, is_paused, rate, max_unacked, groups) => {
                Self { retry, is_paused, rate, max_unacked, groups }
            }
        }
    }
}

/// A limit on deliveries. Displays without its burst, as in `100/s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rate {
    /// Deliveries per `period`, from 1 to [`Self::MAX_COUNT`].
    pub count: u32,
    pub period: RatePeriod,
    /// Deliveries that are allowed at once after an idle time, from 1 to [`Self::MAX_COUNT`].
    pub burst: u32,
}

/// The time to which a [`Rate`] refers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RatePeriod {
    Second,
    Minute,
    Hour,
    /// Any other number of seconds. From cluster version 2.
    Seconds(u32),
}

impl RatePeriod {
    /// The name and the seconds of each unit, longest first.
    const UNITS: [(&str, u32); 4] = [("d", 86_400), ("h", 3600), ("min", 60), ("s", 1)];
    /// Messages per year would wait longer than anyone means them to.
    pub const MAX_DAYS: u32 = 31;

    /// Parses a unit with an optional count, such as `h` or `10s`.
    fn parse(text: &str) -> Option<Self> {
        let (count, unit) = text.split_at(text.find(|it: char| !it.is_ascii_digit())?);
        let count: u32 = if count.is_empty() { 1 } else { count.parse().ok()? };
        let (_, seconds) = Self::UNITS.into_iter().find(|(name, _)| *name == unit)?;
        match count.checked_mul(seconds).filter(|it| (1..=Self::MAX_DAYS * 86_400).contains(it))? {
            1 => Some(Self::Second),
            60 => Some(Self::Minute),
            3600 => Some(Self::Hour),
            seconds => Some(Self::Seconds(seconds)),
        }
    }

    fn seconds(self) -> u32 {
        match self {
            Self::Second => 1,
            Self::Minute => 60,
            Self::Hour => 3600,
            Self::Seconds(seconds) => seconds,
        }
    }
}

impl fmt::Display for RatePeriod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = Self::UNITS.into_iter().find(|(_, unit)| self.seconds().is_multiple_of(*unit));
        match whole.map_or((1, "s"), |(name, unit)| (self.seconds() / unit, name)) {
            (1, name) => f.write_str(name),
            (count, name) => write!(f, "{count}{name}"),
        }
    }
}

impl Rate {
    pub const MAX_COUNT: u32 = 1_000_000;

    /// Parses a count per period, such as `100/s`, `100/10s` or `1000/d`. The burst is 1.
    pub fn parse(text: &str) -> Option<Self> {
        let (count, unit) = text.split_once('/')?;
        let count = count.parse().ok().filter(|count| (1..=Self::MAX_COUNT).contains(count))?;
        Some(Self { count, period: RatePeriod::parse(unit)?, burst: 1 })
    }

    /// The average time between two deliveries in nanoseconds, rounded up. The lower of two rates
    /// has the longer interval.
    pub fn interval_nanos(self) -> u64 {
        (u64::from(self.period.seconds()) * 1_000_000_000).div_ceil(self.count.max(1).into())
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.count, self.period)
    }
}

/// How a queue forms message groups, and what it allows each of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grouping {
    pub by: GroupBy,
    pub rules: GroupRules,
}

/// The part of a message that is its group key (`x-group-by`). Displays as it is parsed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupBy {
    Header(String),
    RoutingKey,
    CorrelationId,
    Type,
    AppId,
    UserId,
}

impl GroupBy {
    /// The `group-id` of AMQP 1.0, which is stored as `app_id`.
    pub const GROUP_ID: &str = "property:group_id";
    const NAMED: [(Self, &str); 5] = [
        (Self::RoutingKey, "routing-key"),
        (Self::CorrelationId, "property:correlation_id"),
        (Self::Type, "property:type"),
        (Self::AppId, "property:app_id"),
        (Self::UserId, "property:user_id"),
    ];

    /// Parses `routing-key`, `property:NAME`, or `header:` and a name of 1 to 255 bytes.
    pub fn parse(text: &str) -> Option<Self> {
        match text.strip_prefix("header:") {
            Some(name) => (1..=255).contains(&name.len()).then(|| Self::Header(name.to_owned())),
            None if text == Self::GROUP_ID => Some(Self::AppId),
            None => Self::NAMED.into_iter().find_map(|(by, name)| (name == text).then_some(by)),
        }
    }
}

impl fmt::Display for GroupBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::Header(name) = self {
            return write!(f, "header:{name}");
        }
        Self::NAMED.iter().filter(|(by, _)| by == self).try_for_each(|(_, name)| f.write_str(name))
    }
}

/// The order and the limits of message groups. No limit applies to messages without a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRules {
    pub mode: GroupMode,
    /// Unacknowledged messages per group (`x-group-concurrency`). With 1, a group is also
    /// delivered in order, and waits for its delayed retries.
    pub concurrency: Option<u32>,
    /// Deliveries per group (`x-group-rate`, `x-group-burst`).
    pub rate: Option<Rate>,
    /// Messages per group that are ready or, from cluster version 2, wait for a retry
    /// (`x-group-max-length`). Further publishes are nacked.
    pub max_length: Option<u64>,
    /// The size of the group table. It is in the log, so that a later release can change it.
    pub max_groups: u32,
}

impl GroupRules {
    /// Oldest message first, without limits. Messages that have a key drain like this once their
    /// queue has no groups any more.
    pub const UNLIMITED: Self = Self {
        mode: GroupMode::Ordered,
        concurrency: None,
        rate: None,
        max_length: None,
        max_groups: 100_000,
    };
}

/// Which of the groups that are within their limits is served next (`x-group-mode`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupMode {
    /// The one with the oldest message.
    Ordered,
    /// The one with the fewest unacknowledged messages, and then the one served least recently.
    Fair,
}

impl GroupMode {
    pub fn parse(name: &str) -> Option<Self> {
        [Self::Ordered, Self::Fair].into_iter().find(|mode| mode.as_str() == name)
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ordered => "ordered",
            Self::Fair => "fair",
        }
    }
}

/// The hash of a group key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GroupId(pub u64);

/// Why the ready messages of a queue are not being delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum WaitReason {
    Paused,
    /// The queue has reached its delivery rate.
    Rate,
    /// The queue has reached its maximum of unacknowledged messages.
    MaxUnacked,
    /// Every group with a ready message has reached a limit, or is paused or parked.
    Groups,
    /// So many messages wait for a retry that only retries are delivered.
    Retries,
    /// A message could be delivered, but no consumer can receive it.
    Consumers,
    /// Messages that predate the order of the groups must be finished first.
    Backlog,
}

impl WaitReason {
    /// The reasons that are limits of the queue, in the order of the enum.
    pub const LIMITS: [Self; 5] =
        [Self::Paused, Self::Rate, Self::MaxUnacked, Self::Groups, Self::Retries];

    /// The name in the HTTP API and in metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Totals of the message groups of a queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupTotals {
    /// The entries of the group table.
    pub groups: u64,
    /// The groups that have a ready message and are within their limits.
    pub eligible: u64,
    /// Ready messages that have no key.
    pub without_key: u64,
    /// Whether ready messages wait for an entry in the table.
    pub is_table_full: bool,
    /// The earliest [`GroupState::blocked_since`] of the groups that are not parked.
    pub blocked_since: Option<Timestamp>,
    /// The groups that are [parked](GroupState::parked).
    #[serde(default)]
    pub parked: u64,
}

impl GroupTotals {
    /// The estimated memory of the group table, in bytes.
    pub fn table_bytes(self) -> u64 {
        self.groups * 240
    }
}

/// Selects the groups to list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupSelection {
    /// The groups with the most messages.
    Largest,
    /// The groups that are [blocked](GroupState::blocked_since), longest first.
    Blocked,
    One(GroupId),
    /// The groups that are [parked](GroupState::parked), longest first. From cluster version 2.
    Parked,
}

/// One message group. Its counts omit the messages that wait for an entry in the group table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupState {
    pub id: GroupId,
    pub ready: u64,
    pub unsettled: u64,
    /// Messages that wait for a retry.
    pub delayed: u64,
    /// The oldest message in any state.
    pub oldest: Seq,
    /// The oldest unsettled message.
    pub oldest_unsettled: Option<Seq>,
    /// When the next retry is due, or else when the group's rate allows the next delivery.
    pub due_at: Option<Timestamp>,
    /// Set while ready messages wait for the group's concurrency: since when the group has been
    /// served without finishing a message.
    pub blocked_since: Option<Timestamp>,
    /// The message that has exceeded the delivery limit, and stops the group until an operator
    /// retries or skips it. It counts as delayed.
    #[serde(default)]
    pub parked: Option<Seq>,
    /// An operator has stopped its deliveries.
    #[serde(default)]
    pub is_paused: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn settings_of_version_0_3_0_keep_their_encoding() {
        let (retry_type, min, max) = (RetryType::All, Millis(10), Millis(500));
        for old in [None, Some((retry_type, min, max))] {
            let retry = old.map(|_| DelayedRetry::linear(retry_type, min, max));
            let scheduling = Scheduling { retry, ..Scheduling::default() };
            assert_eq!(codec::encode(&scheduling), codec::encode(&old));
            assert_eq!(codec::decode(&codec::encode(&old)), Ok(scheduling.clone()));
            let paused = Scheduling { is_paused: true, ..scheduling };
            assert_eq!(codec::decode(&codec::encode(&paused)), Ok(paused));
        }
    }

    #[test]
    fn a_rate_is_a_positive_count_per_unit() {
        for (text, nanos) in [
            ("3/s", 333_333_334),
            ("60/min", 1_000_000_000),
            ("1/h", 3_600_000_000_000),
            ("100/10s", 100_000_000),
            ("1000/d", 86_400_000_000),
            ("1/90min", 5_400_000_000_000),
        ] {
            let rate = Rate::parse(text).unwrap();
            assert_eq!((rate.to_string().as_str(), rate.interval_nanos()), (text, nanos));
        }
        for text in ["", "5", "0/s", "-1/s", "1.5/s", "1000001/s", "5/m", "5/s/s", "/s"]
            .into_iter()
            .chain(["5/10", "5/0s", "5/32d", "5/-1s", "5/9999999999s"])
        {
            assert_eq!(Rate::parse(text), None, "{text}");
        }
    }

    #[test]
    fn the_source_of_a_key_displays_as_it_is_parsed() {
        for text in ["header:a:b", "routing-key", "property:type", "property:user_id"] {
            assert_eq!(GroupBy::parse(text).unwrap().to_string(), text);
        }
        for text in ["", "tenant", "header:", "property:priority"] {
            assert_eq!(GroupBy::parse(text), None, "{text}");
        }
    }
}
