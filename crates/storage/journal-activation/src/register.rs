//! The cluster-wide register that stores a journal's coordinated activation sequence.

use crate::sequence::ActivationSequence;

/// The value of a journal's register. Operators see a claim as a negative number.
///
/// An increment takes two transitions: `Committed(i)`, `Claimed(i + 1)`, `Committed(i + 1)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, derive_more::Display)]
#[display("{}", self.signed())]
pub enum Register {
    /// Copies at this sequence contain every confirmed operation.
    Committed(ActivationSequence),
    /// A node is about to serve under this sequence but has confirmed nothing under it. Never zero.
    Claimed(ActivationSequence),
}

/// The successor's progress, as seen by a node that stepped down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TakeoverStatus {
    /// The next sequence is unclaimed.
    NotStarted,
    /// The next sequence is claimed but not committed.
    Pending,
    /// A later sequence was committed, possibly followed by another claim.
    Done,
}

/// The result of reading the register.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RegisterView {
    /// `None` if the register does not exist, which is distinct from 0.
    pub register: Option<Register>,
    pub incarnation: Incarnation,
    /// Set if this incarnation was created by forcing a value.
    pub adopted: Option<Adoption>,
    /// The lock holder's fencing token at the time of the read.
    pub holder: Option<FencingToken>,
}

/// The copies that an operator chose to continue from by forcing a value. Copies with a lower
/// sequence are stale; those with a higher sequence stay blocked (`docs/design/journal-pairs.md`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Adoption {
    /// The previous register incarnation that the copies belong to.
    pub incarnation: Incarnation,
    /// The forced value.
    pub sequence: ActivationSequence,
}

/// Identifies an incarnation of a register. Chosen at random when the register is created or
/// forced, so that a lost and recreated register is detected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation(pub u64);

/// Identifies one acquisition of the lock. Tokens strictly increase, and requests with an outdated
/// token are refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FencingToken(pub u64);

impl Register {
    /// Parses the signed form. Returns `None` for `i64::MIN`.
    pub fn from_signed(value: i64) -> Option<Self> {
        let sequence = ActivationSequence::new(value.unsigned_abs())?;
        Some(if value < 0 { Self::Claimed(sequence) } else { Self::Committed(sequence) })
    }

    /// The signed form: a claim is negative.
    pub fn signed(self) -> i64 {
        let value = i64::try_from(self.sequence().get()).expect("sequences fit in i64");
        match self {
            Self::Committed(_) => value,
            Self::Claimed(_) => -value,
        }
    }

    /// The sequence, whether claimed or committed.
    pub fn sequence(self) -> ActivationSequence {
        match self {
            Self::Committed(sequence) | Self::Claimed(sequence) => sequence,
        }
    }

    /// The last sequence under which operations may have been confirmed. Excludes an open claim.
    pub fn confirmed(self) -> ActivationSequence {
        match self {
            Self::Committed(sequence) => sequence,
            Self::Claimed(sequence) => ActivationSequence::new(sequence.get() - 1)
                .expect("a claimed sequence is at least 1"),
        }
    }

    /// The progress of a takeover from a node at sequence `local`. Safe to use on a stale read.
    pub fn takeover_status(self, local: ActivationSequence) -> TakeoverStatus {
        match self {
            Self::Committed(sequence) if sequence > local => TakeoverStatus::Done,
            Self::Claimed(sequence) if sequence > local.next() => TakeoverStatus::Done,
            Self::Claimed(sequence) if sequence > local => TakeoverStatus::Pending,
            Self::Committed(_) | Self::Claimed(_) => TakeoverStatus::NotStarted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sequence(value: u64) -> ActivationSequence {
        ActivationSequence::new(value).unwrap()
    }

    #[test]
    fn claims_are_negative() {
        for value in [0, 1, -1, 5, -5, i64::MAX, -i64::MAX] {
            assert_eq!(Register::from_signed(value).unwrap().signed(), value);
        }
        assert_eq!(Register::from_signed(i64::MIN), None);
        assert_eq!(Register::from_signed(0), Some(Register::Committed(ActivationSequence::ZERO)));
        assert_eq!(Register::Claimed(sequence(3)).to_string(), "-3");
    }

    #[test]
    fn takeover_is_pending_until_commit() {
        let local = sequence(4);
        for (value, expected) in [
            (4, TakeoverStatus::NotStarted),
            (-4, TakeoverStatus::NotStarted),
            (3, TakeoverStatus::NotStarted),
            (-5, TakeoverStatus::Pending),
            (5, TakeoverStatus::Done),
            (-6, TakeoverStatus::Done),
            (9, TakeoverStatus::Done),
        ] {
            assert_eq!(
                Register::from_signed(value).unwrap().takeover_status(local),
                expected,
                "{value}"
            );
        }
    }
}
