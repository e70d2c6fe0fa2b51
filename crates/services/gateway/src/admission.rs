//! Admits connections within the node's memory and file descriptors, and finds the user that holds
//! the most (`docs/design/limits.md`).

use std::sync::Arc;

use client_api::mailbox::Mailbox;
use client_api::request::Error;
use metadata::objects::Name;
use model::holders::{self, LargestHolder, Report, Usage};
use runtime::memory::Reservation;
use runtime::sockets::Protocol;

use crate::Gateway;
use crate::connection_limits::{Counter, Permit};
use crate::connections::ConnectionRecord;
use crate::context::GatewayContext;

/// Estimated memory of an idle connection with a channel. A busy one also has buffers, which it
/// releases within two seconds of its last use.
const CONNECTION_BYTES: u64 = 48 << 10;
/// A name or address stands out if it accounts for this fraction of what a user holds. The client
/// IDs of an MQTT fleet do not.
const COMMON_DIVISOR: u64 = 10;
const CONNECTIONS: &str = "connections";

/// A connection's part of the capacity, released on drop.
pub(crate) type Admission = (Permit, Reservation);

impl Gateway {
    /// Counts the connection against the capacity of the node.
    ///
    /// # Errors
    /// 530 if `user` holds too much of it.
    pub(super) fn take_capacity(&self, user: &Name) -> Result<Admission, Error> {
        let counter = Counter::NodeUserConnections(Arc::clone(user));
        let (permit, held) = self.cx.connection_limits.take(&counter);
        let usage = self.cx.connection_usage();
        if !usage.admits(held) {
            let reason = usage.refusal(CONNECTIONS, &holders::user(user), held);
            let remedy = "close some, or raise memory.limit or the open file limit";
            return Err(Error::not_allowed(format!("{reason}; {remedy}")));
        }
        self.record.client.get_or_init(|| (Arc::clone(user), self.client_name.clone()));
        Ok((permit, self.cx.memory.connections.charge(CONNECTION_BYTES)))
    }
}

impl GatewayContext {
    /// Counts connections. The capacity is that of the memory or of the descriptors, whichever is
    /// less.
    fn connection_usage(&self) -> Usage {
        let (pool, sockets) = (&self.memory.connections, &self.sockets);
        let descriptors = sockets.limit(Protocol::Client) - sockets.used(Protocol::Shovel);
        let capacity = (pool.capacity() / CONNECTION_BYTES).min(descriptors as u64);
        Usage { used: pool.used() / CONNECTION_BYTES, capacity }
    }

    /// Describes this node's connections, and the bytes for their unacknowledged deliveries.
    pub fn capacity_reports(&self) -> [Report; 2] {
        let pool = &self.memory.unacknowledged;
        let unsettled = Usage { used: pool.used(), capacity: pool.capacity() };
        let bytes =
            |it: &ConnectionRecord| it.handle.sink.mailbox().map_or(0, Mailbox::unsettled_bytes);
        [
            Report::new(CONNECTIONS, self.connection_usage(), || self.largest_user(|_| 1)),
            Report::new("unacknowledged messages", unsettled, || self.largest_user(bytes)),
        ]
    }

    /// Finds the user whose connections have the largest sum of `amount`.
    fn largest_user(&self, amount: impl Fn(&ConnectionRecord) -> u64) -> Option<LargestHolder> {
        let records = self.connections.all();
        let clients = records.iter().filter_map(|record| {
            let (user, name) = record.client.get()?;
            Some((user, name.as_deref(), record.peer.remote.ip(), amount(record)))
        });
        let mut clients: Vec<_> = clients.collect();
        let (user, held) = holders::largest(clients.iter().map(|&(user, .., sum)| (user, sum)))?;
        clients.retain(|(other, ..)| *other == user);
        let names = clients.iter().filter_map(|&(_, name, _, sum)| Some((name?, sum)));
        let addresses = clients.iter().map(|&(.., address, sum)| (address.to_canonical(), sum));
        let (connection_name, address) = (most_common(names, held), most_common(addresses, held));
        let name = holders::user(user).to_string();
        Some(LargestHolder { name, held, connection_name, address })
    }
}

/// Returns the empty string if no key stands out.
fn most_common<K: Ord + ToString>(amounts: impl Iterator<Item = (K, u64)>, total: u64) -> String {
    let largest = holders::largest(amounts).filter(|(_, sum)| sum * COMMON_DIVISOR >= total);
    largest.map_or_default(|(key, _)| key.to_string())
}
