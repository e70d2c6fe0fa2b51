//! Persistent per-message metadata.
//!
//! ```text
//!  version  flags   priority  class  bytes   delivery count   expires at
//!   u8       u8      u8        u8     u32     u32              u64         little-endian, 20 bytes
//!            bit 0: `expires at` is set      bit 1: delivered
//!            bits 2-4: 0, or 1 + index in `DeadLetterReason::ALL` for a pending dead letter
//! ```

use model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::command::Subscription;
use crate::effect::DeadLetterReason;
use crate::error::DecodeError;

/// A length rounded up to a power of two, so that it takes five bits. Lengths up to 256 bytes
/// count as 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u8")]
pub struct SizeClass(pub(crate) u8);

impl TryFrom<u8> for SizeClass {
    type Error = DecodeError;

    fn try_from(byte: u8) -> Result<Self, DecodeError> {
        (byte < 32).then_some(Self(byte)).ok_or(DecodeError::Value("invalid size class"))
    }
}

impl From<SizeClass> for u8 {
    fn from(class: SizeClass) -> Self {
        class.0
    }
}

impl SizeClass {
    pub fn from_len(bytes: usize) -> Self {
        let exponent = if bytes <= 256 { 0 } else { (bytes - 1).ilog2() + 1 };
        Self(exponent.min(31) as u8)
    }

    pub(crate) fn bytes(self) -> u64 {
        if self.0 == 0 { 0 } else { 1 << self.0 }
    }
}

/// The part of a message's state that survives a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessageMeta {
    /// Body size.
    pub bytes: u32,
    /// Approximate size of the properties.
    pub properties: SizeClass,
    /// Effective priority level.
    pub priority: u8,
    pub expires_at: Option<Timestamp>,
    /// Number of failed deliveries.
    pub delivery_count: u32,
    /// Whether the message was ever delivered.
    pub delivered: bool,
    /// Set if the message is a pending dead letter.
    pub dead_letter_reason: Option<DeadLetterReason>,
}

impl MessageMeta {
    /// Encoded length in bytes.
    pub const LEN: usize = 20;
    const VERSION: u8 = 1;
    const EXPIRES: u8 = 1;
    const DELIVERED: u8 = 2;
    const REASON_SHIFT: u8 = 2;

    /// Creates the metadata of a pending dead letter with a body of `bytes`.
    pub fn dead_letter(bytes: u32, properties: SizeClass, reason: DeadLetterReason) -> Self {
        Self {
            bytes,
            properties,
            priority: 0,
            expires_at: None,
            delivery_count: 0,
            delivered: false,
            dead_letter_reason: Some(reason),
        }
    }

    /// The approximate memory that a delivery of the message takes, in bytes.
    pub fn size(&self) -> u64 {
        u64::from(self.bytes) + self.properties.bytes() + u64::from(Subscription::DELIVERY_OVERHEAD)
    }

    pub fn encode(&self) -> [u8; Self::LEN] {
        let mut flags =
            self.dead_letter_reason.map_or(0, |reason| reason as u8 + 1) << Self::REASON_SHIFT;
        if self.expires_at.is_some() {
            flags |= Self::EXPIRES;
        }
        if self.delivered {
            flags |= Self::DELIVERED;
        }
        let mut out = [0; Self::LEN];
        out[0] = Self::VERSION;
        out[1] = flags;
        out[2] = self.priority;
        out[3] = self.properties.0;
        out[4..8].copy_from_slice(&self.bytes.to_le_bytes());
        out[8..12].copy_from_slice(&self.delivery_count.to_le_bytes());
        out[12..20].copy_from_slice(&self.expires_at.unwrap_or_default().0.to_le_bytes());
        out
    }

    /// Decodes the output of [`MessageMeta::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let bytes: &[u8; Self::LEN] =
            bytes.try_into().map_err(|_| DecodeError::Length(bytes.len()))?;
        let [version, flags, priority, class, b0, b1, b2, b3, c0, c1, c2, c3, expires @ ..] =
            *bytes;
        if version != Self::VERSION {
            return Err(DecodeError::Version(version));
        }
        let expires_at = u64::from_le_bytes(expires);
        let expires = flags & Self::EXPIRES != 0;
        let reason_code = flags >> Self::REASON_SHIFT;
        if usize::from(reason_code) > DeadLetterReason::ALL.len() || (!expires && expires_at != 0) {
            return Err(DecodeError::Flags(flags));
        }
        Ok(Self {
            bytes: u32::from_le_bytes([b0, b1, b2, b3]),
            properties: SizeClass::try_from(class)?,
            priority,
            expires_at: expires.then_some(Timestamp(expires_at)),
            delivery_count: u32::from_le_bytes([c0, c1, c2, c3]),
            delivered: flags & Self::DELIVERED != 0,
            dead_letter_reason: reason_code
                .checked_sub(1)
                .map(|index| DeadLetterReason::ALL[usize::from(index)]),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meta() -> MessageMeta {
        MessageMeta {
            bytes: 0x0102_0304,
            properties: SizeClass(0),
            priority: 9,
            expires_at: Some(Timestamp(0x1122_3344_5566_7788)),
            delivery_count: 5,
            delivered: true,
            dead_letter_reason: None,
        }
    }

    /// Changing these bytes requires a new format version.
    #[test]
    fn encoding_is_stable() {
        let encoded = meta().encode();
        let golden =
            [1, 3, 9, 0, 4, 3, 2, 1, 5, 0, 0, 0, 0x88, 0x77, 0x66, 0x55, 0x44, 0x33, 0x22, 0x11];
        assert_eq!(encoded, golden);
        assert_eq!(MessageMeta::decode(&golden), Ok(meta()));
    }

    #[test]
    fn every_combination_round_trips() {
        for meta in
            DeadLetterReason::ALL.map(|reason| MessageMeta::dead_letter(7, SizeClass(9), reason))
        {
            assert_eq!(MessageMeta::decode(&meta.encode()), Ok(meta));
        }
        for expires_at in [None, Some(Timestamp(0)), Some(Timestamp(u64::MAX))] {
            for delivered in [false, true] {
                let meta = MessageMeta { expires_at, delivered, ..meta() };
                assert_eq!(MessageMeta::decode(&meta.encode()), Ok(meta));
            }
        }
    }

    #[test]
    fn decode_rejects_corrupt_input() {
        let encoded = meta().encode();
        assert_eq!(MessageMeta::decode(&encoded[1..]), Err(DecodeError::Length(19)));
        assert_eq!(MessageMeta::decode(&[]), Err(DecodeError::Length(0)));
        let mut newer = encoded;
        newer[0] = 2;
        assert_eq!(MessageMeta::decode(&newer), Err(DecodeError::Version(2)));
        let mut bad_flags = encoded;
        bad_flags[1] = 0x83;
        assert_eq!(MessageMeta::decode(&bad_flags), Err(DecodeError::Flags(0x83)));
    }
}
