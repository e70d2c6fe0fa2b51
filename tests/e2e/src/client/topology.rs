//! Exchanges, queues and bindings.

use super::{Client, ClientResult, Event};
use crate::codec::{Reader, Table, Writer};

/// Only check that the queue or exchange exists.
pub const PASSIVE: u8 = 1;
/// Survives a restart.
pub const DURABLE: u8 = 2;
/// The queue belongs to the declaring connection.
pub const EXCLUSIVE: u8 = 4;
/// Delete the queue or exchange when it is no longer used.
pub const AUTO_DELETE: u8 = 8;
/// An exchange that clients cannot publish to.
pub const INTERNAL: u8 = 16;

/// `queue.declare-ok`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueDeclareOk {
    pub name: String,
    /// Ready messages.
    pub messages: u32,
    pub consumers: u32,
}

fn message_count(event: &Event) -> ClientResult<u32> {
    Ok(Reader(&event.arguments).u32()?)
}

impl Client {
    /// Declares a queue. `flags` combines [`PASSIVE`], [`DURABLE`], [`EXCLUSIVE`] and
    /// [`AUTO_DELETE`].
    pub fn declare_queue(
        &mut self,
        channel: u16,
        name: impl AsRef<[u8]>,
        flags: u8,
        arguments: &Table,
    ) -> ClientResult<QueueDeclareOk> {
        let declare = Writer::method(50, 10).u16(0).short_str(name).u8(flags).table(arguments);
        let event = self.call(channel, &declare, (50, 11))?;
        let mut reader = Reader(&event.arguments);
        Ok(QueueDeclareOk {
            name: reader.short_str()?,
            messages: reader.u32()?,
            consumers: reader.u32()?,
        })
    }

    /// Declares durable queues with about 100 requests in flight.
    pub fn declare_durable_queues(&mut self, channel: u16, names: &[String]) -> ClientResult<()> {
        for (index, name) in names.iter().enumerate() {
            let declare = Writer::method(50, 10).u16(0).short_str(name).u8(DURABLE);
            self.send(channel, &declare.table(&Table::default()))?;
            if index >= 100 {
                self.await_event(channel, |event| event.id == (50, 11))?;
            }
        }
        for _ in 0..names.len().min(100) {
            self.await_event(channel, |event| event.id == (50, 11))?;
        }
        Ok(())
    }

    /// Returns a queue's ready message and consumer counts, using a passive declare.
    pub fn inspect_queue(&mut self, channel: u16, name: &str) -> ClientResult<QueueDeclareOk> {
        self.declare_queue(channel, name, PASSIVE, &Table::default())
    }

    /// Declares an exchange. `flags` combines [`PASSIVE`], [`DURABLE`], [`AUTO_DELETE`] and
    /// [`INTERNAL`].
    pub fn declare_exchange(
        &mut self,
        channel: u16,
        name: &str,
        kind: &str,
        flags: u8,
        arguments: &Table,
    ) -> ClientResult<()> {
        let mut bits = flags & (PASSIVE | DURABLE);
        if flags & AUTO_DELETE != 0 {
            bits |= 4;
        }
        if flags & INTERNAL != 0 {
            bits |= 8;
        }
        let declare =
            Writer::method(40, 10).u16(0).short_str(name).short_str(kind).u8(bits).table(arguments);
        self.call(channel, &declare, (40, 11)).map(drop)
    }

    pub fn delete_exchange(
        &mut self,
        channel: u16,
        name: &str,
        if_unused: bool,
    ) -> ClientResult<()> {
        let delete = Writer::method(40, 20).u16(0).short_str(name).u8(u8::from(if_unused));
        self.call(channel, &delete, (40, 21)).map(drop)
    }

    /// Binds a queue.
    pub fn bind(
        &mut self,
        channel: u16,
        queue: &str,
        exchange: &str,
        key: &str,
        arguments: &Table,
    ) -> ClientResult<()> {
        let bind = Self::binding_method(50, 20, queue, exchange, key).u8(0).table(arguments);
        self.call(channel, &bind, (50, 21)).map(drop)
    }

    /// Unbinds a queue.
    pub fn unbind(
        &mut self,
        channel: u16,
        queue: &str,
        exchange: &str,
        key: &str,
        arguments: &Table,
    ) -> ClientResult<()> {
        let unbind = Self::binding_method(50, 50, queue, exchange, key).table(arguments);
        self.call(channel, &unbind, (50, 51)).map(drop)
    }

    /// Binds `destination` to `source`, both exchanges.
    pub fn bind_exchange(
        &mut self,
        channel: u16,
        destination: &str,
        source: &str,
        key: &str,
        arguments: &Table,
    ) -> ClientResult<()> {
        let bind = Self::binding_method(40, 30, destination, source, key).u8(0).table(arguments);
        self.call(channel, &bind, (40, 31)).map(drop)
    }

    /// Unbinds `destination` from `source`, both exchanges.
    pub fn unbind_exchange(
        &mut self,
        channel: u16,
        destination: &str,
        source: &str,
        key: &str,
        arguments: &Table,
    ) -> ClientResult<()> {
        let unbind = Self::binding_method(40, 40, destination, source, key).u8(0).table(arguments);
        self.call(channel, &unbind, (40, 51)).map(drop)
    }

    fn binding_method(
        class: u16,
        method: u16,
        destination: &str,
        source: &str,
        key: &str,
    ) -> Writer {
        Writer::method(class, method).u16(0).short_str(destination).short_str(source).short_str(key)
    }

    /// Purges a queue and returns the number of messages removed.
    pub fn purge(&mut self, channel: u16, queue: &str) -> ClientResult<u32> {
        let purge = Writer::method(50, 30).u16(0).short_str(queue).u8(0);
        message_count(&self.call(channel, &purge, (50, 31))?)
    }

    /// Deletes a queue and returns the number of messages removed.
    pub fn delete_queue(&mut self, channel: u16, queue: &str) -> ClientResult<u32> {
        self.delete_queue_if(channel, queue, false, false)
    }

    /// Deletes a queue conditionally and returns the number of messages removed.
    pub fn delete_queue_if(
        &mut self,
        channel: u16,
        queue: &str,
        if_unused: bool,
        if_empty: bool,
    ) -> ClientResult<u32> {
        let bits = u8::from(if_unused) | (u8::from(if_empty) << 1);
        let delete = Writer::method(50, 40).u16(0).short_str(queue).u8(bits);
        message_count(&self.call(channel, &delete, (50, 41))?)
    }
}
