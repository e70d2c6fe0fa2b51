//! Hashes that are the same on every node and in every release. None resists chosen input.

/// The odd number nearest to 2<sup>64</sup> divided by the golden ratio.
pub const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// The finaliser of `SplitMix64`.
#[inline]
pub fn mix(mut word: u64) -> u64 {
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

/// Advances a `SplitMix64` generator, and returns its next number.
#[inline]
pub fn split_mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(GOLDEN_RATIO);
    mix(*state)
}

/// Ranks a node for a queue: the FNV-1a hash of the concatenated `parts`.
pub fn placement(parts: &[&[u8]]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = parts.iter().copied().flatten().fold(0xcbf2_9ce4_8422_2325, step);
    // Mix again, because the last byte affects only a few bits.
    (hash ^ (hash >> 32)).wrapping_mul(GOLDEN_RATIO)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_never_change() {
        assert_eq!(split_mix(&mut 0), 0xe220_a839_7b1d_cdaf);
        let fnv: u64 = 0x8594_4171_f739_67e8;
        assert_eq!(placement(&[b"foo", b"bar"]), (fnv ^ (fnv >> 32)).wrapping_mul(GOLDEN_RATIO));
    }
}
