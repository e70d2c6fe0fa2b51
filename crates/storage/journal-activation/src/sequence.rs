//! The activation sequence of a journal.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

/// A counter that is incremented whenever a node starts to serve a journal without a backup.
///
/// Ranges from 0 to [`Self::MAX`]. Only an operator command can decrease it.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, derive_more::Display,
)]
#[display("{_0}")]
pub struct ActivationSequence(u64);

impl<'de> Deserialize<'de> for ActivationSequence {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::new(u64::deserialize(from)?).ok_or_else(|| D::Error::custom("sequence out of range"))
    }
}

impl ActivationSequence {
    /// The journal has never been activated.
    pub const ZERO: Self = Self(0);

    /// The largest sequence. The register stores an `i64`.
    pub const MAX: Self = Self(i64::MAX as u64);

    /// The largest value an operator may set. Leaves enough headroom to rule out overflow.
    pub const MAX_FORCED: Self = Self(Self::MAX.0 / 2);

    /// Validates an operator-supplied value. Returns `None` above [`Self::MAX_FORCED`].
    pub const fn new_forced(value: u64) -> Option<Self> {
        if value <= Self::MAX_FORCED.0 { Some(Self(value)) } else { None }
    }

    /// Returns `None` if `value` exceeds [`Self::MAX`].
    pub const fn new(value: u64) -> Option<Self> {
        if value <= Self::MAX.0 { Some(Self(value)) } else { None }
    }

    pub const fn get(self) -> u64 {
        self.0
    }

    /// Returns the next sequence.
    ///
    /// # Panics
    /// Panics at [`Self::MAX`], which takes one failover per millisecond for 292 million years.
    #[must_use]
    pub fn next(self) -> Self {
        assert!(self < Self::MAX, "activation sequence overflow");
        Self(self.0 + 1)
    }
}
