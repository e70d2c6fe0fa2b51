//! The snapshot format used to transfer the complete metadata to another node.
//!
//! ```text
//!  ([key length: u32 LE][key][value length: u32 LE][value])*
//! ```
//!
//! Keys and values are the store's records. Equal states produce identical bytes.

use bytes::{Buf, BufMut, BytesMut};

use crate::state::State;
use crate::store::{StoreError, WriteOp, load, record};

/// Appends a snapshot of `state` to `out`.
pub fn write(state: &State, out: &mut BytesMut) {
    let mut write_field = |bytes: &[u8]| {
        out.put_u32_le(u32::try_from(bytes.len()).expect("records are smaller than 4 GiB"));
        out.put_slice(bytes);
    };
    record::visit_all(state, &mut |record| {
        if let WriteOp::Put(key, value) = record::put(&record) {
            write_field(&key);
            write_field(&value);
        }
    });
}

/// Decodes a snapshot produced by [`write()`].
pub fn read(mut bytes: &[u8]) -> Result<State, StoreError> {
    let mut state = State::new();
    while bytes.has_remaining() {
        let (key, value) = (read_field(&mut bytes)?, read_field(&mut bytes)?);
        load::insert_record(&mut state, key, value)?;
    }
    Ok(state)
}

fn read_field<'b>(bytes: &mut &'b [u8]) -> Result<&'b [u8], StoreError> {
    let truncated = || StoreError { reason: "metadata snapshot is truncated".into() };
    let length = bytes.try_get_u32_le().map_err(|_| truncated())? as usize;
    let (field, rest) = bytes.split_at_checked(length).ok_or_else(truncated)?;
    *bytes = rest;
    Ok(field)
}
