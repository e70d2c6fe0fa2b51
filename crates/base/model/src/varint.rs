//! LEB128 integers: seven bits per byte, least significant first, top bit set if more bytes follow.

/// The maximum length of an encoded integer.
pub const MAX_LEN: usize = 10;

#[inline]
pub fn put(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    out.push(value.to_le_bytes()[0]);
}

/// Writes a wrapping difference in zigzag encoding, so that small negative ones are short too.
#[inline]
pub fn put_delta(out: &mut Vec<u8>, delta: u64) {
    let delta = delta.cast_signed();
    put(out, ((delta << 1) ^ (delta >> 63)).cast_unsigned());
}

/// Removes an integer from the front of `bytes`. Returns `None` if it is truncated or too large.
#[inline]
pub fn take(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for index in 0..MAX_LEN {
        let byte = *bytes.get(index)?;
        value |= u64::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            *bytes = &bytes[index + 1..];
            // The last possible byte has room for one bit.
            return (index + 1 < MAX_LEN || byte <= 1).then_some(value);
        }
    }
    None
}

/// Removes a value written by [`put_delta`].
#[inline]
pub fn take_delta(bytes: &mut &[u8]) -> Option<u64> {
    let zigzag = take(bytes)?;
    Some((zigzag >> 1) ^ (zigzag & 1).wrapping_neg())
}
