//! The recent discards of a node, as it sends them to another.

use message::properties::MessageExt as _;
use model::discards::{DiscardReason, DiscardSeries, DiscardedMessage, Publisher, Source};
use serde::{Deserialize, Serialize};

use crate::selector::MessageSelector;

/// Selects recent discards. The default selects every series, without messages.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DiscardQuery {
    pub vhost: Option<String>,
    pub source: Option<Source<String>>,
    /// Empty for all reasons.
    pub reasons: Vec<DiscardReason>,
    /// Selects among the messages of a series, and does not affect its counts.
    pub selector: Option<MessageSelector>,
    /// The number of the newest messages to include for each series.
    pub max_messages: usize,
}

/// See [`DiscardSeries`]. Times are wall-clock times.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SeriesReport {
    pub vhost: String,
    pub source: Source<String>,
    pub reason: DiscardReason,
    pub is_private: bool,
    pub count: u64,
    /// How many of them the node lists, whether or not `messages` includes them.
    pub listed: u64,
    pub first_at: u64,
    pub last_at: u64,
    pub run_count: u64,
    pub run_started_at: u64,
    /// Newest first.
    pub messages: Vec<DiscardReport>,
}

/// See [`DiscardedMessage`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DiscardReport {
    pub at: u64,
    pub exchange: String,
    pub routing_key: String,
    pub message_id: Option<String>,
    pub correlation_id: Option<String>,
    pub user_id: Option<String>,
    pub app_id: Option<String>,
    pub body_bytes: u64,
    pub publisher: Option<Publisher>,
}

impl DiscardQuery {
    /// Describes `series` if it is selected. `to_wall_time` converts a cluster time.
    pub fn describe(
        &self,
        series: &DiscardSeries,
        to_wall_time: impl Fn(u64) -> u64,
    ) -> Option<SeriesReport> {
        let is_selected = self.vhost.as_deref().is_none_or(|vhost| vhost == &*series.vhost)
            && (self.reasons.is_empty() || self.reasons.contains(&series.reason));
        let source = is_selected.then(|| series.source.clone().map(|name| name.to_string()));
        let source = source.filter(|it| self.source.as_ref().is_none_or(|wanted| wanted == it))?;
        let describe = |listed: &DiscardedMessage| {
            let properties = listed.message.properties();
            let text = |bytes: Option<&[u8]>| bytes.map(|it| String::from_utf8_lossy(it).into());
            DiscardReport {
                at: to_wall_time(listed.at.0),
                exchange: listed.message.exchange().to_owned(),
                routing_key: listed.message.routing_key().to_owned(),
                message_id: text(properties.message_id),
                correlation_id: text(properties.correlation_id),
                user_id: text(properties.user_id),
                app_id: text(properties.app_id),
                body_bytes: listed.body_bytes,
                publisher: listed.publisher.clone(),
            }
        };
        let selected = series.messages.iter().rev().filter(|listed| {
            self.selector.as_ref().is_none_or(|selector| selector.matches(&listed.message))
        });
        Some(SeriesReport {
            vhost: series.vhost.to_string(),
            source,
            reason: series.reason,
            is_private: series.is_private,
            count: series.count,
            listed: series.messages.len() as u64,
            first_at: to_wall_time(series.first_at.0),
            last_at: to_wall_time(series.last_at.0),
            run_count: series.run_count,
            run_started_at: to_wall_time(series.run_started_at.0),
            messages: selected.take(self.max_messages).map(describe).collect(),
        })
    }
}

/// Joins the series that several nodes have for one source and reason. The newest comes first.
pub fn merge(mut all: Vec<SeriesReport>) -> Vec<SeriesReport> {
    all.sort_by(|a, b| (&a.vhost, &a.source, a.reason).cmp(&(&b.vhost, &b.source, b.reason)));
    all.dedup_by(|other, kept| {
        if (&other.vhost, &other.source, other.reason) != (&kept.vhost, &kept.source, kept.reason) {
            return false;
        }
        // The run of one node is over if another's began later.
        if other.last_at < kept.run_started_at.saturating_sub(DiscardSeries::RUN_GAP.0) {
            (other.run_count, other.run_started_at) = (0, u64::MAX);
        } else if kept.last_at < other.run_started_at.saturating_sub(DiscardSeries::RUN_GAP.0) {
            (kept.run_count, kept.run_started_at) = (0, u64::MAX);
        }
        kept.is_private |= other.is_private;
        kept.count += other.count;
        kept.listed += other.listed;
        kept.run_count += other.run_count;
        kept.first_at = kept.first_at.min(other.first_at);
        kept.last_at = kept.last_at.max(other.last_at);
        kept.run_started_at = kept.run_started_at.min(other.run_started_at);
        kept.messages.append(&mut other.messages);
        kept.messages.sort_by_key(|message| std::cmp::Reverse(message.at));
        true
    });
    all.sort_by_key(|series| std::cmp::Reverse(series.last_at));
    all
}
