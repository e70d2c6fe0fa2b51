//! The memory that a session holds outside queues.

use client_api::request::{ChannelId, CreditRequest, Error, MethodFailure};
use model::refusal::code;

use super::{Phase, Session};

/// Allowance for the route and properties of a maximum-size message, in addition to one frame.
const MESSAGE_MARGIN: u64 = 1 << 20;

impl Session {
    /// Bytes of open transactions and announced bytes of partial messages.
    pub(crate) fn input_held(&self) -> u64 {
        self.channels.input_held
    }

    /// The sum of all decreases of [`Session::input_held`].
    pub(crate) fn input_released(&self) -> u64 {
        self.channels.input_released
    }

    /// Bytes of memory that unwritten output keeps alive.
    pub(crate) fn output_held(&self) -> u64 {
        self.outbox.retained_bytes()
    }

    /// Copies stalled output out of the larger buffers that it is part of. Call it periodically.
    pub(crate) fn compact_output(&mut self) {
        self.outbox.compact_if_stalled();
    }

    /// Whether an alarm keeps the socket from being read.
    pub(crate) fn is_blocked(&self) -> bool {
        self.alarm.blocked
    }

    /// Whether the consumer of a request is still subscribed.
    pub(crate) fn has_consumer(&mut self, request: &CreditRequest) -> bool {
        let channel = self.channels.get_mut(request.channel);
        channel.is_some_and(|channel| channel.consumers.get_mut(request.consumer).is_some())
    }

    /// Frees the session's buffers and closes the connection with 506.
    pub(crate) fn evict(&mut self, text: &str) {
        self.outbox.discard();
        if self.phase == Phase::Running {
            self.close_connection(&Error::new(code::RESOURCE_ERROR, text), (0, 0));
        } else {
            self.close_now(text);
        }
    }

    /// Refuses a channel's last publish if the connection now holds more than its share.
    pub(super) fn check_input_held(&mut self, channel: ChannelId) -> Result<(), MethodFailure> {
        self.channels.update_input_held(channel);
        let (config, held) = (&self.config, self.input_held());
        let margin = MESSAGE_MARGIN + u64::from(config.frame_max);
        let single_message_limit = config.max_message_size.saturating_add(margin);
        if held <= single_message_limit {
            return Ok(());
        }
        let limit = single_message_limit.max(config.memory.incoming.capacity() / 4 * 3);
        if held <= limit {
            return Ok(());
        }
        let error = Error::precondition(format!(
            "uncommitted transactions and incomplete messages of this connection exceed {limit} \
             bytes; commit more often or raise memory.limit"
        ));
        Err(MethodFailure { channel, ids: amqp_codec::publish::IDS, error })
    }
}
