//! Connection, channel and consumer snapshots for the management API.

use amq_protocol::types::FieldTable;
use model::id::{ConsumerId, QueueId};

use super::{Phase, Session};
use crate::channel::ChannelCounts;
use crate::config::SaslMechanism;
use crate::request::ChannelId;
use crate::transaction::Transaction;

/// A snapshot of a connection.
#[derive(Debug, Clone)]
pub struct SessionStatus {
    /// `starting`, `tuning`, `opening`, `running`, `blocking` (an alarm is active, but the
    /// connection has not published), `blocked`, `closing` or `closed`.
    pub state: &'static str,
    /// Empty before authentication.
    pub user: String,
    /// The virtual host; empty before `open`.
    pub vhost: String,
    /// The SASL mechanism; empty before the login.
    pub mechanism: &'static str,
    /// From `connection.start-ok`.
    pub client_properties: FieldTable,
    /// The negotiated limit in bytes; 0 means unlimited.
    pub frame_max: u32,
    /// The negotiated limit; 0 means unlimited.
    pub channel_max: u16,
    /// The negotiated interval in seconds; 0 means disabled.
    pub heartbeat: u64,
    /// Frames received. A publish decoded in one piece counts once.
    pub frames_in: u64,
    /// Methods queued for writing. Content frames are not counted separately.
    pub frames_out: u64,
    /// Sorted by channel number.
    pub channels: Vec<ChannelStatus>,
}

/// A snapshot of a channel.
#[derive(Debug, Clone)]
pub struct ChannelStatus {
    pub number: ChannelId,
    /// The prefetch count for new consumers; 0 means unlimited.
    pub prefetch: u16,
    /// The prefetch count shared by all consumers; 0 means unlimited.
    pub global_prefetch: u32,
    /// Unsettled deliveries, excluding those settled in an open transaction.
    pub unsettled: usize,
    /// Publishes without a confirm.
    pub unconfirmed: u64,
    /// In confirm mode.
    pub confirm: bool,
    /// In tx mode.
    pub transactional: bool,
    /// Publishes that wait for a commit.
    pub uncommitted: usize,
    /// Settlements that wait for a commit.
    pub uncommitted_settlements: usize,
    pub counts: ChannelCounts,
    /// Oldest first.
    pub consumers: Vec<ConsumerStatus>,
}

/// A snapshot of a consumer.
#[derive(Debug, Clone)]
pub struct ConsumerStatus {
    pub id: ConsumerId,
    pub queue: QueueId,
    pub queue_name: String,
    pub tag: String,
    /// Messages are settled when they are sent.
    pub no_ack: bool,
    /// The only consumer of its queue.
    pub exclusive: bool,
    /// The per-consumer prefetch count; 0 means unlimited.
    pub prefetch: u16,
}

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
            Phase::AwaitingHeader | Phase::Starting => "starting",
            Phase::Tuning => "tuning",
            Phase::Opening => "opening",
            Phase::Running if self.alarm.blocked => "blocked",
            Phase::Running if self.alarm.is_active() => "blocking",
            Phase::Running => "running",
            Phase::Closing | Phase::Lingering => "closing",
            Phase::Closed => "closed",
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
            channels: self
                .channels
                .iter()
                .map(|(number, channel)| {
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
                        uncommitted_settlements: transaction.map_or(0, |tx| {
                            tx.settlements.iter().map(|(tagged, _)| tagged.len()).sum()
                        }),
                        counts: channel.counts,
                        consumers: channel
                            .consumers
                            .iter()
                            .map(|consumer| ConsumerStatus {
                                id: consumer.id,
                                queue: consumer.queue,
                                queue_name: consumer.queue_name.clone(),
                                tag: consumer.tag.clone(),
                                no_ack: consumer.no_ack,
                                exclusive: consumer.exclusive,
                                prefetch: consumer.prefetch,
                            })
                            .collect(),
                    }
                })
                .collect(),
        }
    }
}
