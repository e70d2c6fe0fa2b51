//! Connection, channel and consumer snapshots for the management API.

use client_api::request::ChannelId;
use client_api::status::{ChannelStatus, ConsumerStatus, SaslMechanism, SessionStatus};

use super::{Phase, Session};
use crate::channel::Channel;
use crate::transaction::Transaction;

impl Session {
    /// The user name; empty before authentication.
    pub fn user(&self) -> &str {
        &self.client.user
    }

    /// The virtual host; empty before `open`.
    pub fn vhost(&self) -> &str {
        &self.client.vhost
    }

    /// Takes a snapshot for the management API, in time linear in the number of channels and
    /// consumers.
    pub fn status(&self) -> SessionStatus {
        let state = match self.phase {
            Phase::Running if self.alarm.blocked => "blocked",
            Phase::Running if self.alarm.is_active() => "blocking",
            phase => phase.name(),
        };
        SessionStatus {
            state,
            user: self.client.user.clone(),
            vhost: self.client.vhost.clone(),
            mechanism: self.client.mechanism.map_or("", SaslMechanism::name),
            client_properties: amqp_codec::table::parse(&self.client.properties)
                .unwrap_or_default(),
            frame_max: self.frame_max_in,
            channel_max: self.channel_max,
            heartbeat: self.timers.heartbeat_secs(),
            frames_in: self.frames_in,
            frames_out: self.outbox.frames_total(),
            channels: self.channels.iter().map(channel_status).collect(),
        }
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
        uncommitted_settlements: transaction
            .map_or(0, |tx| tx.settlements.iter().map(|(tagged, _)| tagged.len()).sum()),
        counts: channel.counts,
        consumers: consumers.collect(),
    }
}
