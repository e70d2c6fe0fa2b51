//! On-disk format of a journal's state file.
//!
//! ```text
//!  offset  bytes
//!       0      4  "LVAS"
//!       4      1  version: 1
//!       5      1  copy state: 0 none, 1 valid, 2 syncing, 3 damaged, 4 quarantined
//!       6      1  0
//!       7      1  1 if a sequence is present
//!       8     16  journal UID
//!      24      8  activation sequence
//!      32      8  1 if an incarnation is present
//!      40      8  register incarnation
//!      48      4  CRC-32 of the preceding bytes
//! ```
//!
//! Integers are big-endian. The file is replaced atomically. It has a fixed length of less than a
//! sector, so that this needs no disk space. A file that fails to decode is never treated as that of
//! a new copy.

use serde::{Deserialize, Serialize};

use crate::copy_state::{CopyState, StateRecord};
use crate::register::Incarnation;
use crate::sequence::ActivationSequence;

/// Size of the state file in bytes.
pub const LENGTH: usize = 52;

const MAGIC: [u8; 4] = *b"LVAS";
const VERSION: u8 = 1;

/// Permanent identifier of a journal, chosen at random on creation.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    derive_more::Display,
)]
#[display("{_0:032x}")]
pub struct JournalUid(pub u128);

/// An error from decoding a state file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StateFileError {
    #[error("the state file has {0} bytes, expected {LENGTH}")]
    Length(usize),
    #[error("the state file has an invalid magic number")]
    Magic,
    #[error("the state file has unsupported version {0}, expected {VERSION}")]
    Version(u8),
    #[error("the checksum of the state file is wrong")]
    Checksum,
    #[error("the state file contains an invalid field")]
    Fields,
    #[error("the state file belongs to another journal ({0})")]
    WrongJournal(JournalUid),
}

pub fn encode(journal: JournalUid, record: &StateRecord) -> [u8; LENGTH] {
    let (state, sequence) = match record.state {
        CopyState::None => (0, None),
        CopyState::Valid(sequence) => (1, Some(sequence)),
        CopyState::Syncing => (2, None),
        CopyState::Damaged(sequence) => (3, sequence),
        CopyState::Quarantined(sequence) => (4, sequence),
    };
    let incarnation = record.incarnation;
    let mut out = [0; LENGTH];
    out[..4].copy_from_slice(&MAGIC);
    out[4..8].copy_from_slice(&[VERSION, state, 0, u8::from(sequence.is_some())]);
    out[8..24].copy_from_slice(&journal.0.to_be_bytes());
    out[24..32].copy_from_slice(&sequence.map_or(0, ActivationSequence::get).to_be_bytes());
    out[32..40].copy_from_slice(&u64::from(incarnation.is_some()).to_be_bytes());
    out[40..48].copy_from_slice(&incarnation.map_or(0, |id| id.0).to_be_bytes());
    let checksum = crc32fast::hash(&out[..48]);
    out[48..].copy_from_slice(&checksum.to_be_bytes());
    out
}

/// Decodes the state file of `journal`.
///
/// # Errors
/// Returns an error if the file is invalid or belongs to another journal. The copy must then not be
/// served.
pub fn decode(journal: JournalUid, bytes: &[u8]) -> Result<StateRecord, StateFileError> {
    let (found, record) = decode_any(bytes)?;
    if found == journal { Ok(record) } else { Err(StateFileError::WrongJournal(found)) }
}

/// Decodes a state file without checking which journal it belongs to.
pub fn decode_any(bytes: &[u8]) -> Result<(JournalUid, StateRecord), StateFileError> {
    if bytes.first_chunk::<4>().is_some_and(|magic| *magic != MAGIC) {
        return Err(StateFileError::Magic);
    }
    if let Some(version) = bytes.get(4).filter(|version| **version != VERSION) {
        return Err(StateFileError::Version(*version));
    }
    let bytes: &[u8; LENGTH] = bytes.try_into().map_err(|_| StateFileError::Length(bytes.len()))?;
    let read_u64 = |offset: usize| {
        u64::from_be_bytes(*bytes[offset..].first_chunk().expect("length was checked"))
    };
    let checksum = u32::from_be_bytes(*bytes.last_chunk().expect("length was checked"));
    if checksum != crc32fast::hash(&bytes[..48]) {
        return Err(StateFileError::Checksum);
    }
    let invalid_fields = StateFileError::Fields;
    let sequence = match (bytes[7], read_u64(24)) {
        (0, 0) => None,
        (1, sequence) => Some(ActivationSequence::new(sequence).ok_or(invalid_fields)?),
        _ => return Err(invalid_fields),
    };
    let state = match (bytes[5], bytes[6], sequence) {
        (0, 0, None) => CopyState::None,
        (1, 0, Some(sequence)) => CopyState::Valid(sequence),
        (2, 0, None) => CopyState::Syncing,
        (3, 0, sequence) => CopyState::Damaged(sequence),
        (4, 0, sequence) => CopyState::Quarantined(sequence),
        _ => return Err(invalid_fields),
    };
    let incarnation = match (read_u64(32), read_u64(40)) {
        (0, 0) => None,
        (1, incarnation) => Some(Incarnation(incarnation)),
        _ => return Err(invalid_fields),
    };
    let journal = u128::from_be_bytes(*bytes[8..].first_chunk().expect("length was checked"));
    Ok((JournalUid(journal), StateRecord { state, incarnation }))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const JOURNAL: JournalUid = JournalUid(0x0123_4567_89ab_cdef_0011_2233_4455_6677);

    fn records() -> impl Strategy<Value = StateRecord> {
        let sequence = (0..=ActivationSequence::MAX.get())
            .prop_map(|sequence| ActivationSequence::new(sequence).expect("value is in range"));
        let state = prop_oneof![
            Just(CopyState::None),
            sequence.clone().prop_map(CopyState::Valid),
            Just(CopyState::Syncing),
            proptest::option::of(sequence.clone()).prop_map(CopyState::Damaged),
            proptest::option::of(sequence).prop_map(CopyState::Quarantined),
        ];
        let incarnation = proptest::option::of(any::<u64>().prop_map(Incarnation));
        (state, incarnation).prop_map(|(state, incarnation)| StateRecord { state, incarnation })
    }

    /// Existing version 1 files must remain readable.
    #[test]
    fn format_is_stable() {
        let state = CopyState::Valid(ActivationSequence::new(5).unwrap());
        let record = StateRecord { state, incarnation: Some(Incarnation(9)) };
        let bytes: Vec<_> =
            encode(JOURNAL, &record).iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            bytes.concat(),
            "4c56415301010001\
             0123456789abcdef0011223344556677\
             0000000000000005\
             00000000000000010000000000000009\
             9c754d44"
        );
    }

    #[test]
    fn decode_reports_specific_errors() {
        let valid = encode(JOURNAL, &StateRecord::NONE);
        let damaged = |offset: usize, byte: u8| {
            let mut bytes = valid;
            bytes[offset] = byte;
            decode(JOURNAL, &bytes)
        };
        assert_eq!(decode(JOURNAL, &[]), Err(StateFileError::Length(0)));
        assert_eq!(decode(JOURNAL, &valid[..20]), Err(StateFileError::Length(20)));
        assert_eq!(damaged(0, b'X'), Err(StateFileError::Magic));
        assert_eq!(damaged(4, 2), Err(StateFileError::Version(2)));
        assert_eq!(damaged(30, 1), Err(StateFileError::Checksum));
        assert_eq!(decode(JournalUid(1), &valid), Err(StateFileError::WrongJournal(JOURNAL)));
        let mut invalid = valid;
        invalid[5] = 9;
        let checksum = crc32fast::hash(&invalid[..48]);
        invalid[48..].copy_from_slice(&checksum.to_be_bytes());
        assert_eq!(decode(JOURNAL, &invalid), Err(StateFileError::Fields));
    }

    proptest! {
        #[test]
        fn record_round_trips(record in records()) {
            prop_assert_eq!(decode(JOURNAL, &encode(JOURNAL, &record)), Ok(record));
        }

        #[test]
        fn bit_flips_and_truncation_are_detected(record in records(), offset in 0..LENGTH, bit in 0..8, truncated_len in 0..LENGTH) {
            let mut bytes = encode(JOURNAL, &record);
            bytes[offset] ^= 1_u8 << bit;
            prop_assert!(decode(JOURNAL, &bytes).is_err());
            prop_assert!(decode(JOURNAL, &encode(JOURNAL, &record)[..truncated_len]).is_err());
        }

        #[test]
        fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let _ignored = decode_any(&bytes);
        }
    }
}
