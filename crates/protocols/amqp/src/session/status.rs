//! Connection, channel and consumer snapshots for the management API.

use client_api::request::ChannelId;
use client_api::status::{ChannelStatus, ConsumerStatus, SaslMechanism, SessionStatus};

use super::{Phase, Session};
use crate::channel::Channel;
use crate::transaction::Transaction;

impl Session {
    /// Takes time linear in the number of channels and consumers.
    pub(super) fn complete_status(&self, status: &mut SessionStatus) {
        if matches!(self.phase, Phase::Tuning | Phase::Opening) {
            status.state = self.phase.name();
        }
        status.protocol = client_api::status::AMQP_PROTOCOL.into();
        status.mechanism = self.client.mechanism.map_or("", SaslMechanism::name);
        status.client_properties =
            message::table::parse(&self.client.properties).unwrap_or_default();
        status.frame_max = self.frame_max_in;
        status.channel_max = self.channel_max;
        status.heartbeat = self.heartbeat.into();
        status.channels = self.channels.iter().map(channel_status).collect();
    }
}

fn channel_status((number, channel): (ChannelId, &Channel)) -> ChannelStatus {
    let consumers = channel.consumers.iter().map(|consumer| ConsumerStatus {
        id: consumer.id,
        queue: consumer.queue,
        queue_name: consumer.queue_name.clone(),
        tag: consumer.tag.clone(),
        no_ack: consumer.no_ack,
        exclusive: consumer.exclusive,
        prefetch: consumer.prefetch,
    });
    let transaction = channel.transaction.as_deref();
    ChannelStatus {
        number,
        prefetch: channel.prefetch,
        global_prefetch: channel.limiter.limit(),
        unsettled: channel.unsettled.len(),
        unconfirmed: channel.confirms.as_ref().map_or(0, |c| c.pending()),
        confirm: channel.confirms.is_some(),
        transactional: transaction.is_some(),
        uncommitted: transaction.map_or(0, Transaction::publish_count),
        uncommitted_settlements: transaction.map_or(0, Transaction::settlement_count),
        counts: channel.counts,
        consumers: consumers.collect(),
        links: Vec::new(),
    }
}
