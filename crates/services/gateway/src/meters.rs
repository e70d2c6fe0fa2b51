//! The statistics of a connection. They are counted locally and added to the node's once per batch.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::atomic::Ordering;

use client_api::request::{ChannelId, Publish};
use metadata::objects::Name;
use metadata::routes::targets::Target;
use queue_shard::discards::{DiscardReason, Origin};
use queue_shard::totals::Counters;
use queue_shard::traffic::TrafficMeter;

use crate::context::GatewayContext;
use crate::exchange_counts::ExchangeMeter;
use crate::message_sizes::SizeMeter;

/// An event that affects one meter is counted there directly, and any other through a method.
#[derive(Debug, Default)]
pub(crate) struct Meters {
    pub(crate) counters: Counters,
    pub(crate) traffic: TrafficMeter,
    pub(crate) exchange: ExchangeMeter,
    /// Discards beyond their sample, which are recorded together.
    pub(crate) flood: Option<Flood>,
    sizes: SizeMeter,
    /// Channels that have published, with the number of their messages dropped as unroutable. Each is
    /// counted in [`GatewayContext::publishers`].
    publishers: BTreeMap<ChannelId, u64>,
    /// One of `publishers`. Saves a lookup for consecutive messages of a channel.
    last_publisher: Option<ChannelId>,
}

/// Consecutive discards of one exchange for one reason.
#[derive(Debug)]
pub(crate) struct Flood {
    pub(crate) vhost: Name,
    pub(crate) exchange: Box<str>,
    pub(crate) reason: DiscardReason,
    pub(crate) count: u64,
}

impl Meters {
    pub(crate) fn end_flood(&mut self, cx: &GatewayContext) {
        if let Some(Flood { vhost, exchange, reason, count }) = self.flood.take() {
            cx.totals.discards.record_some(Origin::exchange(&vhost, &exchange), reason, count, 0);
        }
    }

    #[inline]
    pub(crate) fn count_publisher(&mut self, cx: &GatewayContext, channel: ChannelId) {
        if self.last_publisher.replace(channel) != Some(channel)
            && let Entry::Vacant(entry) = self.publishers.entry(channel)
        {
            entry.insert(0);
            cx.publishers.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[inline]
    pub(crate) fn count_received(&mut self, publish: &Publish) {
        self.traffic.publishes().publish += 1;
        let size = publish.message.body().len() as u64;
        self.counters.published_bytes += size;
        self.sizes.record(size);
        self.counters.published_confirm += u64::from(publish.confirm.is_some());
    }

    /// Counts the result of routing a message through the selected exchange.
    #[inline]
    pub(crate) fn count_routed(&mut self, publish: &Publish, targets: &[Target]) {
        self.exchange.count_publish(targets);
        self.exchange.confirm_requested += u64::from(publish.confirm.is_some());
        if !targets.is_empty() {
            self.counters.routed_copies += targets.len() as u64;
        } else if publish.mandatory {
            self.exchange.returned += 1;
        } else {
            self.publishers.entry(publish.channel).and_modify(|dropped| *dropped += 1);
            self.traffic.publishes().drop_unroutable += 1;
            self.exchange.dropped += 1;
        }
    }

    pub(crate) fn dropped_unroutable(&self, channel: ChannelId) -> u64 {
        self.publishers.get(&channel).copied().unwrap_or(0)
    }

    pub(crate) fn on_channel_closed(&mut self, cx: &GatewayContext, channel: ChannelId) {
        self.counters.channels_closed += 1;
        if self.publishers.remove(&channel).is_some() {
            self.last_publisher = None;
            cx.publishers.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Call once, after the last [`Self::flush`].
    pub(crate) fn on_connection_closed(&mut self, cx: &GatewayContext) {
        cx.publishers.fetch_sub(self.publishers.len() as u64, Ordering::Relaxed);
        self.counters.connections_closed += u64::from(self.traffic.is_open());
        cx.totals.add(&mut self.counters);
    }

    pub(crate) fn flush(&mut self, cx: &GatewayContext) {
        cx.totals.add(&mut self.counters);
        self.traffic.flush(&cx.totals.traffic);
        cx.sizes.add(&mut self.sizes);
        self.exchange.flush();
        self.end_flood(cx);
    }
}
