//! Compact storage for the ready messages that have a key.

use model::id::Seq;
use model::packed::{PackedMap, Row};
use model::scheduling::GroupId;
use model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::message::Message;
use crate::meta::SizeClass;

/// A ready message and its group.
#[derive(Debug, Clone, Copy)]
pub(super) struct Keyed(pub(super) Message, pub(super) GroupId);

impl Row<5> for Keyed {
    fn to_columns(self) -> [u64; 5] {
        let Self(message, group) = self;
        let flags =
            [message.properties.0, message.priority, message.delivered.into(), message.suspicion];
        let pair = |low: u32, high: u32| u64::from(low) | (u64::from(high) << 32);
        let counts = pair(message.delivery_count, message.acquired_count);
        let sizes = pair(message.bytes, u32::from_le_bytes(flags));
        [message.seq.0, group.0, sizes, message.expires_at.0, counts]
    }

    fn from_columns([seq, group, sizes, expires_at, counts]: [u64; 5]) -> Self {
        let split = |pair: u64| ((pair & 0xffff_ffff) as u32, (pair >> 32) as u32);
        let ((bytes, flags), (delivery_count, acquired_count)) = (split(sizes), split(counts));
        let [class, priority, delivered, suspicion] = flags.to_le_bytes();
        let message = Message {
            seq: Seq(seq),
            expires_at: Timestamp(expires_at),
            bytes,
            properties: SizeClass(class & 31),
            delivery_count,
            acquired_count,
            suspicion,
            priority,
            delivered: delivered != 0,
        };
        Self(message, GroupId(group))
    }
}

/// Messages in order of arrival.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct KeyedMessages {
    packed: PackedMap<Keyed, 5>,
    /// Newer than all of `packed`. A message that is delivered at once never enters that map, where
    /// each change encodes a whole block again.
    newest: Option<[u64; 5]>,
}

impl KeyedMessages {
    pub(super) fn len(&self) -> u64 {
        self.packed.len() + u64::from(self.newest.is_some())
    }

    fn newest(&self) -> Option<Keyed> {
        self.newest.map(Keyed::from_columns)
    }

    pub(super) fn first(&self) -> Option<Keyed> {
        self.packed.first().or_else(|| self.newest())
    }

    pub(super) fn get(&self, seq: Seq) -> Option<Keyed> {
        self.newest().filter(|it| it.0.seq == seq).or_else(|| self.packed.get([seq.0]))
    }

    pub(super) fn iter_from(&self, first: Seq) -> impl Iterator<Item = Keyed> + use<'_> {
        self.packed.iter_from([first.0]).chain(self.newest().filter(|it| it.0.seq >= first))
    }

    /// Adds a message that is newer than every earlier one.
    pub(super) fn push(&mut self, message: Keyed) {
        self.packed.extend(self.newest.replace(message.to_columns()).map(Keyed::from_columns));
    }

    /// Adds a message that has been removed before.
    pub(super) fn put_back(&mut self, message: Keyed) {
        self.packed.insert(message);
    }

    pub(super) fn remove(&mut self, seq: Seq) -> Option<Keyed> {
        let newest = self.newest.take_if(|[other, ..]| *other == seq.0);
        newest.map(Keyed::from_columns).or_else(|| self.packed.remove([seq.0]))
    }
}
