//! Journal operations and their payloads.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use model::id::{KeyspaceId, Seq};
use model::message::Message;
use parking_lot::Mutex;

/// Log sequence number: the count of operations submitted since the journal was opened.
///
/// A batch is identified by the LSN of its last operation and is durable once the watermark reaches
/// that LSN. LSNs do not persist across restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Lsn(pub u64);

use crate::error::ReadError;

/// Identifies a record.
pub(crate) type Key = (KeyspaceId, Seq);

/// Up to 24 bytes stored with a payload. Recovery returns them so that the caller can
/// rebuild its state without reading payloads.
///
/// Bytes 0 to 2 are the record's *tag*, and bytes 4 to 7 its *weight*, a little-endian `u32`. Recovery
/// can report records with the same tag together, as a [`RecordRun`](crate::recovery::RecordRun).
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct RecordMeta {
    length: u8,
    bytes: [u8; Self::MAX_LEN],
}

impl RecordMeta {
    pub const MAX_LEN: usize = 24;

    /// # Panics
    /// Panics if `bytes` is longer than [`RecordMeta::MAX_LEN`].
    pub fn new(bytes: &[u8]) -> Self {
        let (length, max) = (bytes.len(), Self::MAX_LEN);
        assert!(length <= max, "record metadata of {length} bytes exceeds the limit of {max}");
        let mut meta = Self { length: length as u8, bytes: [0; Self::MAX_LEN] };
        meta.bytes[..length].copy_from_slice(bytes);
        meta
    }

    pub fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.length as usize]
    }

    /// The bytes with trailing zeros, as little-endian words.
    pub(crate) fn words(&self) -> [u32; Self::MAX_LEN / 4] {
        std::array::from_fn(|word| crate::format::u32_at(&self.bytes, 4 * word))
    }

    pub(crate) fn tag(&self) -> u32 {
        self.words()[0] & 0xff_ffff
    }

    pub(crate) fn weight(&self) -> u32 {
        self.words()[1]
    }
}

impl fmt::Debug for RecordMeta {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RecordMeta({:02x?})", self.as_slice())
    }
}

/// The result of [`Journal::list`](crate::journal::Journal::list).
pub type Listing = Vec<(Seq, Result<RecordMeta, ReadError>)>;

/// The data stored by a put.
#[derive(Debug, Clone)]
pub enum Payload {
    /// Stored with `Message::encode_into`; read back with `Message::decode`.
    Message(Message),
    Bytes(Bytes),
    /// A message that several puts store. It is written once per segment.
    Shared(std::sync::Arc<SharedMessage>),
    Divided(Box<DividedBytes>),
}

/// Bytes with parts that [`Journal::read_parts`](crate::journal::Journal::read_parts) can read
/// without the rest. Each part takes 12 more bytes on disk.
#[derive(Debug, Clone)]
pub struct DividedBytes {
    pub bytes: Bytes,
    /// Non-empty ranges of `bytes`.
    pub parts: Vec<Range<u32>>,
}

impl Payload {
    /// The encoded length in bytes.
    pub fn len(&self) -> usize {
        match self {
            Self::Message(message) => message.encoded_len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::Shared(shared) => shared.message.encoded_len(),
            Self::Divided(divided) => divided.bytes.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A message stored in several keyspaces. The first put writes the body, and later puts write refs
/// to it.
///
/// The writer caches the body's location here. The location is valid only while that segment
/// generation is current. A later put writes the body again, so refs never cross segments.
#[derive(Debug)]
pub struct SharedMessage {
    pub(crate) message: Message,
    pub(crate) location: Mutex<BodyLocation>,
}

/// The segment generation and offset of a shared body; generation 0 means not written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct BodyLocation {
    /// The random ID of the journal that wrote the body, regenerated each time a journal is opened.
    pub(crate) instance: u64,
    pub(crate) generation: u64,
    pub(crate) offset: u32,
}

impl SharedMessage {
    /// Wraps a message. Pass clones of one `Arc` to all puts of the message.
    pub fn new(message: Message) -> Self {
        Self { message, location: Mutex::new(BodyLocation::default()) }
    }

    pub fn message(&self) -> &Message {
        &self.message
    }
}

/// Determines how a put behaves when the disk is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PutClass {
    /// Waits for space and blocks all later bulk puts.
    ///
    /// Other operations overtake the put, **including releases in the same keyspace**. To replace a
    /// record with a bulk put, release the old record only after the new record is durable.
    Bulk,
    /// Like `Bulk`, but on a full disk it may use the log reserve and overtakes blocked bulk puts.
    ///
    /// Intended for a sequential log, in which a put that waits would hold up the later records
    /// that free space.
    Log,
    /// May use the reserve segments and overtakes blocked bulk and log puts. Intended for small,
    /// infrequent records that must be written so that space can be freed.
    ///
    /// A record larger than a quarter of a segment cannot use the reserve, and half of each reserve
    /// segment is kept for releases. If a reserved put does not fit, it waits in order, together
    /// with all later operations on its keyspace.
    Reserved,
}

/// A journal operation. Operations take effect in submission order, except for puts that wait for
/// disk space; see [`PutClass`].
#[derive(Debug, Clone)]
pub enum Op {
    /// Stores a payload under a new key. `seq` must be higher than every earlier sequence number of
    /// the keyspace, and the payload must be smaller than [`Op::MAX_PAYLOAD_BYTES`].
    ///
    /// As an exception, a live or lost record may be put again to repair it. It reads as missing
    /// while that put is being written. A skipped number that no release has covered may also be
    /// put later.
    Put {
        /// Must not have been dropped.
        keyspace: KeyspaceId,
        seq: Seq,
        class: PutClass,
        /// Returned by recovery.
        meta: RecordMeta,
        /// Returned by reads.
        payload: Payload,
    },
    /// Replaces the metadata of a live record. Has no effect if the record does not exist.
    UpdateMeta { keyspace: KeyspaceId, seq: Seq, meta: RecordMeta },
    /// Deletes the records in `first..=last`. The range may contain gaps.
    Release {
        keyspace: KeyspaceId,
        first: Seq,
        /// Must not be less than `first`.
        last: Seq,
    },
    /// Permanently deletes a keyspace.
    Drop { keyspace: KeyspaceId },
}

impl Op {
    /// Exclusive upper bound on the payload size: 1 GiB minus 1 MiB.
    pub const MAX_PAYLOAD_BYTES: usize = (1 << 30) - (1 << 20);

    pub(crate) fn keyspace(&self) -> KeyspaceId {
        match self {
            Self::Put { keyspace, .. }
            | Self::UpdateMeta { keyspace, .. }
            | Self::Release { keyspace, .. }
            | Self::Drop { keyspace } => *keyspace,
        }
    }

    /// Whether the operation triggers an immediate sync, because callers usually wait for it.
    pub(crate) fn is_urgent(&self) -> bool {
        matches!(self, Self::Put { .. } | Self::Drop { .. })
    }
}
