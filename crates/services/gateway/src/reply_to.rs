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
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use client_api::request::{ChannelId, Delivery, Event};
use cluster::Cluster;
use cluster::channel::{self, ChannelHandler};
use model::id::{ConsumerId, NodeId, QueueId, Seq};
use model::message::Message;
use parking_lot::Mutex;
use peer::responder::Responder;
use queue_shard::connection_handle::ConnectionHandle;
use queue_shard::discards::{DiscardReason, Discards, Origin};
use queue_shard::router::Router;

pub(crate) const PSEUDO_QUEUE_NAME: &str = "amq.rabbitmq.reply-to";
pub(crate) const ADDRESS_PREFIX: &str = "amq.rabbitmq.reply-to.";
/// Placeholder queue ID for direct reply consumers and deliveries.
pub(crate) const PSEUDO_QUEUE_ID: QueueId = QueueId(0);
/// Number of hexadecimal digits of the node ID in an address.
const NODE_DIGITS: usize = 16;
/// Timeout for asking a peer whether a direct reply-to consumer exists.
const REPLY_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the requester's node, or `None` if the address is malformed.
fn parse_node(address: &str) -> Option<NodeId> {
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
#[derive(Debug)]
pub struct ReplyToRegistry {
    cluster: Arc<Cluster>,
    router: Arc<Router>,
    discards: Arc<Discards>,
    requesters: Mutex<HashMap<String, Requester>>,
}

impl ReplyToRegistry {
    pub fn new(cluster: Arc<Cluster>, router: Arc<Router>, discards: Arc<Discards>) -> Self {
        Self { cluster, router, discards, requesters: Mutex::default() }
    }

    /// Registers a local consumer and returns its new reply address.
    pub fn register(
        &self,
        vhost: u64,
        connection: &Arc<ConnectionHandle>,
        channel: ChannelId,
        consumer: ConsumerId,
    ) -> String {
        let node = self.cluster.local.node;
        let address =
            format!("{ADDRESS_PREFIX}{:016x}{vhost:016x}{:032x}", node.0, rand::random::<u128>());
        let requester = Requester { connection: Arc::clone(connection), channel, consumer };
        self.requesters.lock().insert(address.clone(), requester);
        address
    }

    pub(crate) fn unregister(&self, address: &str) {
        self.requesters.lock().remove(address);
    }

    /// Sends a direct reply to the consumer identified by its routing key. Returns `false` if a
    /// local consumer is gone or a remote consumer's node is disconnected. A reply that waits for a
    /// peer link takes room in the publish window of `publisher`.
    pub fn send(&self, publisher: &Arc<ConnectionHandle>, message: &Message) -> bool {
        let name = message.routing_key();
        match parse_node(name).filter(|node| *node != self.cluster.local.node) {
            Some(node) => {
                let mut reply = BytesMut::with_capacity(message.encoded_len());
                message.encode_into(&mut reply);
                let vhost = parse_vhost_incarnation(name).unwrap_or_default();
                let reply = publisher.hold_in_flight(reply);
                self.cluster.transport.send_in_flow(node, channel::DIRECT_REPLIES, vhost, reply)
            }
            None => self.deliver(name, message),
        }
    }

    /// Returns whether the direct reply-to consumer `name` exists on any node.
    pub(crate) async fn has_consumer(&self, name: &str) -> bool {
        match parse_node(name).filter(|node| *node != self.cluster.local.node) {
            Some(node) => {
                let name = Bytes::copy_from_slice(name.as_bytes());
                let transport = &self.cluster.transport;
                let response = transport
                    .request(node, channel::DIRECT_REPLIES, name, REPLY_LOOKUP_TIMEOUT)
                    .await;
                response.is_some_and(|response| *response == [1])
            }
            None => self.is_registered(name),
        }
    }

    fn is_registered(&self, address: &str) -> bool {
        self.requesters.lock().contains_key(address)
    }

    /// Delivers a reply. Returns `false` if the address is not registered.
    fn deliver(&self, address: &str, message: &Message) -> bool {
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

impl ChannelHandler for ReplyToRegistry {
    fn on_message(&self, from: NodeId, _: u8, reply: Bytes) {
        match Message::decode(reply) {
            Ok(message) if self.deliver(message.routing_key(), &message) => {}
            Ok(message) => {
                let (state, incarnation) =
                    (self.router.state(), parse_vhost_incarnation(message.routing_key()));
                let vhost = state.vhosts().find(|vhost| Some(vhost.incarnation) == incarnation);
                let origin = Origin::exchange(vhost.map_or("", |it| &it.name), "");
                self.discards.record_one(origin, DiscardReason::DirectReply, Some(&message));
            }
            Err(error) => {
                let name = self.cluster.peers.lock().get(&from).map(|peer| peer.name.clone());
                let node = name.unwrap_or_else(|| from.to_string().into());
                tracing::warn!(%node, ?error, "failed to decode direct reply from peer");
            }
        }
    }

    fn on_request(self: Arc<Self>, _: NodeId, _: u8, address: Bytes, responder: Responder) {
        let exists = std::str::from_utf8(&address).is_ok_and(|address| self.is_registered(address));
        responder.send(Bytes::from_static(if exists { &[1] } else { &[0] }));
    }
}
