//! Persistent indexes by name.

use std::hash::{BuildHasherDefault, Hasher};

use imbl::shared_ptr::DefaultSharedPtr;

use crate::objects::Name;

/// A persistent hash map keyed by name. The hasher is unseeded for reproducibility, and fast
/// because every message needs a lookup.
pub(crate) type NameIndex<V> =
    imbl::GenericHashMap<Name, V, BuildHasherDefault<NameHasher>, DefaultSharedPtr>;

/// A multiply-rotate hash over 8-byte words. The result is mixed because the map uses the low bits
/// first.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NameHasher(u64);

const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

impl Hasher for NameHasher {
    fn finish(&self) -> u64 {
        model::hash::mix(self.0)
    }

    fn write(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();
        for word in words.iter().copied().map(u64::from_le_bytes) {
            self.0 = (self.0 ^ word).wrapping_mul(HASH_MULTIPLIER).rotate_left(29);
        }
        if !rest.is_empty() {
            let mut word = [0; 8];
            word[..rest.len()].copy_from_slice(rest);
            self.0 =
                (self.0 ^ u64::from_le_bytes(word)).wrapping_mul(HASH_MULTIPLIER).rotate_left(29);
        }
        self.0 = self.0.wrapping_add(bytes.len() as u64);
    }

    fn write_u8(&mut self, byte: u8) {
        self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(HASH_MULTIPLIER);
    }
}

/// Hashes a string. The result is stable across nodes and runs.
pub(crate) fn hash(text: &str) -> u64 {
    let mut hasher = NameHasher::default();
    hasher.write(text.as_bytes());
    hasher.finish()
}
