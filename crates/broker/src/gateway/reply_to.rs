//! Direct reply-to: delivers replies to the requester's connection without a queue.
//!
//! A client consumes from `amq.rabbitmq.reply-to` and sets that name as `reply_to`. The broker
//! replaces it with a unique reply address. Messages published to the address through the default
//! exchange, on any node, reach the consumer. The address consists of a prefix and three
//! hexadecimal fields:
//!
//! ```text
//!  amq.rabbitmq.reply-to. 3f0c51e2a99d0b7e 0000000000000001  9a41…
//!                         node             vhost incarnation random
//! ```

use std::collections::HashMap;
use std::sync::Arc;

use client_api::request::{ChannelId, Delivery, Event};
use model::id::{ConsumerId, NodeId, QueueId, Seq};
use model::message::Message;
use parking_lot::Mutex;

use crate::queue_shard::connection_handle::ConnectionHandle;

pub(crate) const PSEUDO_QUEUE_NAME: &str = "amq.rabbitmq.reply-to";
pub(crate) const ADDRESS_PREFIX: &str = "amq.rabbitmq.reply-to.";
/// Placeholder queue ID for direct reply consumers and deliveries.
pub(crate) const PSEUDO_QUEUE_ID: QueueId = QueueId(0);
/// Number of hexadecimal digits of the node ID in an address.
const NODE_DIGITS: usize = 16;

/// Returns the requester's node, or `None` if the address is malformed.
pub(crate) fn parse_node(address: &str) -> Option<NodeId> {
    let digits = address.strip_prefix(ADDRESS_PREFIX)?.get(..NODE_DIGITS)?;
    u64::from_str_radix(digits, 16).ok().map(NodeId)
}

/// Returns the incarnation of the requester's virtual host. A client cannot forge this field,
/// because requesters are looked up by the whole address.
pub(crate) fn parse_vhost_incarnation(address: &str) -> Option<u64> {
    let digits = address.strip_prefix(ADDRESS_PREFIX)?.get(NODE_DIGITS..2 * NODE_DIGITS)?;
    u64::from_str_radix(digits, 16).ok()
}

#[derive(Debug)]
struct Requester {
    connection: Arc<ConnectionHandle>,
    channel: ChannelId,
    consumer: ConsumerId,
}

/// The node's direct reply-to consumers, by reply address.
#[derive(Debug, Default)]
pub(crate) struct ReplyToRegistry {
    requesters: Mutex<HashMap<String, Requester>>,
}

impl ReplyToRegistry {
    /// Registers a local consumer and returns its new reply address.
    pub(crate) fn register(
        &self,
        node: NodeId,
        vhost: u64,
        connection: &Arc<ConnectionHandle>,
        channel: ChannelId,
        consumer: ConsumerId,
    ) -> String {
        let address =
            format!("{ADDRESS_PREFIX}{:016x}{vhost:016x}{:032x}", node.0, rand::random::<u128>());
        let requester = Requester { connection: Arc::clone(connection), channel, consumer };
        self.requesters.lock().insert(address.clone(), requester);
        address
    }

    pub(crate) fn unregister(&self, address: &str) {
        self.requesters.lock().remove(address);
    }

    pub(crate) fn is_registered(&self, address: &str) -> bool {
        self.requesters.lock().contains_key(address)
    }

    /// Delivers a reply. Returns `false` if the address is not registered.
    pub(crate) fn deliver(&self, address: &str, message: &Message) -> bool {
        let requesters = self.requesters.lock();
        let Some(requester) = requesters.get(address) else { return false };
        requester.connection.sink.post_one(Event::Deliver(Delivery {
            channel: requester.channel,
            consumer: Some(requester.consumer),
            queue: PSEUDO_QUEUE_ID,
            seq: Seq(0),
            redelivered: false,
            message: message.clone(),
        }));
        true
    }
}
