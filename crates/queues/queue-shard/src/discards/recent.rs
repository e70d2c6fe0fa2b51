//! The bounded record of a node's recent discards.
//!
//! Discards with the same source and reason form a *series*. Each series counts exactly, but lists
//! only a sample of its messages, so that a flood neither costs much nor displaces other series.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use message::properties::{MessageExt as _, Properties};
use model::discards::{DiscardReason, DiscardSeries, DiscardedMessage, Publisher};
use model::message::Message;
use model::time::{Millis, Timestamp};
use runtime::memory::RECENT_DISCARDS_BYTES;

use super::Origin;
use crate::cc_bcc;

/// With the longest names, they take three quarters of [`RECENT_DISCARDS_BYTES`].
const MAX_SERIES: usize = 4096;
/// The messages that a series keeps.
const MAX_LISTED: u64 = 1000;
/// The number of messages of a burst that are listed, and the time for each further one.
const SERIES_RATE: (u64, Millis) = (MAX_LISTED, Millis(50));
const NODE_RATE: (u64, Millis) = (20_000, Millis(1));
/// Of larger properties, only the IDs are kept.
const MAX_PROPERTIES_BYTES: usize = 1024;
/// Estimates of the memory that does not depend on the length of a name or message.
const SERIES_BYTES: u64 = 256;
const MESSAGE_BYTES: u64 = 160;

/// The permission to list some messages in a series.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sample {
    key: u64,
    remaining: u64,
}

impl Sample {
    pub fn is_empty(&self) -> bool {
        self.remaining == 0
    }

    /// Separates the permission for one message.
    pub fn split_off(&mut self) -> Option<Self> {
        self.remaining = self.remaining.checked_sub(1)?;
        Some(Self { key: self.key, remaining: 1 })
    }
}

/// A token bucket: the time up to which its tokens have been spent.
#[derive(Debug, Default)]
struct Bucket(u64);

impl Bucket {
    /// Takes up to `wanted` tokens, and returns their number.
    fn take(&mut self, now: Timestamp, (burst, interval): (u64, Millis), wanted: u64) -> u64 {
        let spent = self.0.max(now.0.saturating_sub(burst * interval.0));
        let taken = wanted.min(now.0.saturating_sub(spent) / interval.0);
        self.0 = spent + taken * interval.0;
        taken
    }
}

/// Identifies a series, so that counting does not allocate.
pub(super) fn key_of(origin: Origin<'_>, reason: DiscardReason) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((origin, reason))
}

#[derive(Debug, Default)]
pub(super) struct RecentDiscards {
    /// By [`key_of`].
    series: BTreeMap<u64, (DiscardSeries, Bucket)>,
    bucket: Bucket,
    bytes: u64,
}

impl RecentDiscards {
    /// Counts discards, and returns how many of the `available` messages may be listed.
    pub(super) fn count(
        &mut self,
        now: Timestamp,
        key: u64,
        origin: Origin<'_>,
        reason: DiscardReason,
        count: u64,
        available: u64,
    ) -> Sample {
        self.make_room();
        let (series, bucket) = self.series.entry(key).or_insert_with(|| {
            let Origin { vhost, source, is_private } = origin;
            let series = DiscardSeries::new(vhost.into(), source.map(Arc::from), reason, now);
            self.bytes += series_bytes(&series);
            (DiscardSeries { is_private, ..series }, Bucket::default())
        });
        if series.last_at + DiscardSeries::RUN_GAP <= now {
            (series.run_started_at, series.run_count) = (now, 0);
        }
        series.last_at = now;
        series.count += count;
        series.run_count += count;
        let wanted = bucket.take(now, SERIES_RATE, available);
        Sample { key, remaining: self.bucket.take(now, NODE_RATE, wanted) }
    }

    /// Adds a message to the series of `sample`, unless that has been evicted.
    pub(super) fn list(&mut self, sample: Sample, message: &Message, publisher: Option<Publisher>) {
        self.make_room();
        let Some((series, _)) = self.series.get_mut(&sample.key) else { return };
        let listed = DiscardedMessage {
            at: series.last_at,
            body_bytes: message.body().len() as u64,
            publisher,
            message: without_body(message),
        };
        self.bytes += message_bytes(&listed);
        if series.messages.len() as u64 >= MAX_LISTED {
            self.bytes -= series.messages.pop_front().as_ref().map_or(0, message_bytes);
        }
        series.messages.push_back(listed);
    }

    /// The series with the lowest key from `first` on.
    pub(super) fn next_from(&self, first: u64) -> Option<(u64, &DiscardSeries)> {
        self.series.range(first..).next().map(|(key, (series, _))| (*key, series))
    }

    fn iter(&self) -> impl Iterator<Item = &DiscardSeries> {
        self.series.values().map(|(series, _)| series)
    }

    /// Keeps the series for which `keep` returns `true`. It may remove some of their messages.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&mut DiscardSeries) -> bool) {
        self.series.retain(|_, (series, _)| keep(series));
        self.bytes = self.iter().map(series_bytes).sum();
    }

    /// Evicts so that a quiet series outlasts both a flood and the churn of temporary queues.
    fn make_room(&mut self) {
        if self.series.len() > MAX_SERIES {
            let rank = |series: &DiscardSeries| (!series.is_private, series.last_at);
            let mut ranks: Vec<_> = self.iter().map(rank).collect();
            let cutoff = *ranks.select_nth_unstable(MAX_SERIES / 4).1;
            self.retain(|series| rank(series) > cutoff);
        }
        if self.bytes < RECENT_DISCARDS_BYTES {
            return;
        }
        while self.bytes > RECENT_DISCARDS_BYTES / 8 * 7 {
            let longest = self.iter().map(|series| series.messages.len()).max().unwrap_or(0);
            self.retain(|series| {
                series.messages.drain(..series.messages.len().saturating_sub(longest * 3 / 4));
                series.messages.shrink_to_fit();
                true
            });
        }
    }
}

fn series_bytes(series: &DiscardSeries) -> u64 {
    let names = (series.vhost.len() + series.source.name().len()).min(2 * 255);
    SERIES_BYTES + names as u64 + series.messages.iter().map(message_bytes).sum::<u64>()
}

fn message_bytes(listed: &DiscardedMessage) -> u64 {
    let publisher = listed.publisher.as_ref().map_or(0, |it| it.user.len() + it.connection.len());
    MESSAGE_BYTES + (listed.message.encoded_len() + publisher) as u64
}

/// Copies what identifies a message, so that the record keeps no buffer alive.
fn without_body(message: &Message) -> Message {
    let with = |properties: &[u8]| {
        Message::from_parts(message.exchange(), message.routing_key(), properties, b"")
    };
    if message.encoded_properties().len() <= MAX_PROPERTIES_BYTES {
        return cc_bcc::strip_bcc(with(message.encoded_properties()));
    }
    let all = message.properties();
    let Properties { message_id, correlation_id, user_id, app_id, .. } = all;
    with(
        &Properties { message_id, correlation_id, user_id, app_id, ..Properties::default() }
            .encode(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_000_000_000;

    fn discard(recent: &mut RecentDiscards, after_ms: u64, queue: &str, message: &Message) {
        let is_private = queue.starts_with("amq.gen-");
        let origin = Origin { vhost: "/", source: super::super::Source::Queue(queue), is_private };
        let (now, reason) = (Timestamp(START + after_ms), DiscardReason::Expired);
        let sample = recent.count(now, key_of(origin, reason), origin, reason, 1, 1);
        if !sample.is_empty() {
            recent.list(sample, message, None);
        }
    }

    fn series<'a>(recent: &'a RecentDiscards, queue: &str) -> Option<&'a DiscardSeries> {
        recent.iter().find(|series| &**series.source.name() == queue)
    }

    fn message() -> Message {
        Message::from_parts("x", "key", &Properties::default().encode(), b"secret")
    }

    #[test]
    fn flood_is_counted_exactly_and_displaces_nothing() {
        let mut recent = RecentDiscards::default();
        discard(&mut recent, 0, "quiet", &message());
        (0..100_000).for_each(|number| discard(&mut recent, number * 10, "flood", &message()));
        let flood = series(&recent, "flood").unwrap();
        assert_eq!((flood.count, flood.messages.len() as u64), (100_000, MAX_LISTED));
        assert_eq!(flood.messages[999].at.0 - flood.messages[998].at.0, SERIES_RATE.1.0);
        let quiet = &series(&recent, "quiet").unwrap().messages[0];
        assert_eq!((quiet.body_bytes, quiet.message.body()), (6, &b""[..]));
    }

    #[test]
    fn quiet_series_outlasts_busy_queues_and_temporary_ones() {
        let mut recent = RecentDiscards::default();
        discard(&mut recent, 0, "quiet", &message());
        for number in 0..30_000 {
            discard(&mut recent, 2 * number, &format!("busy {}", number % 30), &message());
            discard(&mut recent, 2 * number, &format!("amq.gen-{number}"), &message());
            assert!(recent.bytes < RECENT_DISCARDS_BYTES + 4096);
        }
        assert_eq!(recent.bytes, recent.iter().map(series_bytes).sum::<u64>());
        assert_eq!(series(&recent, "quiet").unwrap().messages.len(), 1);
        assert!(series(&recent, "busy 0").unwrap().messages.len() < 1000);
        assert!(series(&recent, "amq.gen-0").is_none());
    }

    #[test]
    fn pause_starts_a_new_run() {
        let mut recent = RecentDiscards::default();
        for after_ms in [0, 1, 1 + DiscardSeries::RUN_GAP.0] {
            discard(&mut recent, after_ms, "q", &message());
        }
        let series = series(&recent, "q").unwrap();
        assert_eq!((series.count, series.run_count), (3, 1));
        assert_eq!((series.first_at.0, series.run_started_at), (START, series.last_at));
    }

    #[test]
    fn large_properties_keep_their_ids() {
        let large = [b'x'; 255];
        let text = Some(&large[..]);
        let properties = Properties {
            message_id: Some(b"42"),
            content_type: text,
            content_encoding: text,
            reply_to: text,
            kind: text,
            ..Properties::default()
        };
        let kept = without_body(&Message::from_parts("", "q", &properties.encode(), b""));
        let expected = Properties { message_id: Some(b"42"), ..Properties::default() };
        assert_eq!(kept.encoded_properties(), &expected.encode()[..]);
    }
}
