//! The bounded record of a node's recent discards.
//!
//! Discards with the same source and reason form a *series*. Each series counts exactly, but lists
//! only a sample of its messages, so that a flood neither costs much nor displaces other series.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use amqp_codec::properties::Properties;
use model::discards::{DiscardReason, DiscardSeries, DiscardedMessage, Publisher, Source};
use model::message::Message;
use model::time::{Millis, Timestamp};
use runtime::memory::RECENT_DISCARDS_BYTES;

use crate::cc_bcc;

/// The messages that a series keeps, and that it lists of one burst.
const MAX_LISTED: u64 = 1000;
/// After a burst, a series lists one message in this time.
const SAMPLE_INTERVAL: Millis = Millis(50);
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

#[derive(Debug)]
struct Series {
    public: DiscardSeries,
    /// The time up to which samples have been spent, at one per [`SAMPLE_INTERVAL`].
    sampled_until: Timestamp,
}

#[derive(Debug, Default)]
pub(super) struct RecentDiscards {
    /// By the hash of virtual host, source and reason, so that counting does not allocate.
    series: BTreeMap<u64, Series>,
    bytes: u64,
}

impl RecentDiscards {
    /// Counts discards, and returns how many of them may be listed.
    pub(super) fn count(
        &mut self,
        now: Timestamp,
        vhost: &str,
        source: Source<&str>,
        reason: DiscardReason,
        count: u64,
    ) -> Sample {
        self.make_room();
        let key = BuildHasherDefault::<DefaultHasher>::new().hash_one((vhost, source, reason));
        let Series { public: series, sampled_until } =
            self.series.entry(key).or_insert_with(|| {
                let public = DiscardSeries::new(vhost.into(), source.map(Arc::from), reason, now);
                self.bytes += series_bytes(&public);
                Series { public, sampled_until: Timestamp(0) }
            });
        if series.last_at + DiscardSeries::RUN_GAP <= now {
            (series.run_started_at, series.run_count) = (now, 0);
        }
        series.last_at = now;
        series.count += count;
        series.run_count += count;
        let spent = sampled_until.0.max(now.0.saturating_sub(MAX_LISTED * SAMPLE_INTERVAL.0));
        let remaining = count.min(now.0.saturating_sub(spent) / SAMPLE_INTERVAL.0);
        *sampled_until = Timestamp(spent + remaining * SAMPLE_INTERVAL.0);
        Sample { key, remaining }
    }

    /// Adds a message to the series of `sample`, unless that has been evicted.
    pub(super) fn list(&mut self, sample: Sample, message: &Message, publisher: Option<Publisher>) {
        self.make_room();
        let Some(Series { public: series, .. }) = self.series.get_mut(&sample.key) else { return };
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

    pub(super) fn iter(&self) -> impl Iterator<Item = &DiscardSeries> {
        self.series.values().map(|series| &series.public)
    }

    /// Keeps the series for which `keep` returns `true`. It may remove some of their messages.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&mut DiscardSeries) -> bool) {
        self.series.retain(|_, series| keep(&mut series.public));
        self.bytes = self.iter().map(series_bytes).sum();
    }

    /// If the record is full, evicts its oldest quarter.
    fn make_room(&mut self) {
        if self.bytes < RECENT_DISCARDS_BYTES {
            return;
        }
        let messages = self.iter().flat_map(|series| &series.messages).map(|listed| listed.at);
        let mut times: Vec<_> = messages.chain(self.iter().map(|series| series.last_at)).collect();
        let quarter = times.len() / 4;
        let cutoff = *times.select_nth_unstable(quarter).1;
        self.retain(|series| {
            series.messages.retain(|listed| listed.at > cutoff);
            series.messages.shrink_to_fit();
            series.last_at > cutoff
        });
    }
}

fn series_bytes(series: &DiscardSeries) -> u64 {
    let names = series.vhost.len() + series.source.name().len();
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
    if message.properties().len() <= MAX_PROPERTIES_BYTES {
        return cc_bcc::strip_bcc(with(message.properties()));
    }
    let all = Properties::parse(message.properties()).unwrap_or_default();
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
        let (now, source) = (Timestamp(START + after_ms), Source::Queue(queue));
        let sample = recent.count(now, "/", source, DiscardReason::Expired, 1);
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
        assert_eq!(flood.messages[999].at.0 - flood.messages[998].at.0, SAMPLE_INTERVAL.0);
        let quiet = &series(&recent, "quiet").unwrap().messages[0];
        assert_eq!((quiet.body_bytes, quiet.message.body()), (6, &b""[..]));
    }

    #[test]
    fn many_sources_evict_the_oldest() {
        let mut recent = RecentDiscards::default();
        for number in 0..30_000 {
            discard(&mut recent, number, &number.to_string(), &message());
            assert!(recent.bytes < RECENT_DISCARDS_BYTES + 4096);
        }
        assert_eq!(recent.bytes, recent.iter().map(series_bytes).sum::<u64>());
        assert!(series(&recent, "0").is_none() && series(&recent, "25000").is_some());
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
        assert_eq!(kept.properties(), &expected.encode()[..]);
    }
}
