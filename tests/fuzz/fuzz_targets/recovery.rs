//! Fuzzes journal recovery, which must not panic or hang on a corrupt segment.
//!
//! The input is a list of edits to a valid segment. `recover_image` also tries the result with
//! repaired checksums, to reach the code behind their validation.

#![no_main]

use std::sync::LazyLock;

use arbitrary::{Result, Unstructured};
use journal::fuzz::{recover_image, seed_image};

static VALID_IMAGE: LazyLock<Vec<u8>> = LazyLock::new(seed_image);

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    if let Ok(image) = corrupt_image(Unstructured::new(data)) {
        recover_image(&image);
    }
});

fn corrupt_image(mut edits: Unstructured<'_>) -> Result<Vec<u8>> {
    let mut image = VALID_IMAGE.clone();
    while !edits.is_empty() && !image.is_empty() {
        let last = image.len() - 1;
        // Most of the segment is empty. Aim at the header, the trailer, or the records and index.
        let region = match edits.choose_index(4)? {
            0 => 0..=1023,
            1 => last.saturating_sub(511)..=last,
            _ => 4096..=5495,
        };
        let offset = edits.int_in_range(region)?.min(last);
        match edits.choose_index(16)? {
            0 => image.truncate(offset),
            1 => {
                let from = edits.int_in_range(0..=last)?;
                let count = 512.min(image.len() - from.max(offset));
                image.copy_within(from..from + count, offset);
            }
            2 => image[offset..=last.min(offset + 63)].fill(0),
            _ => image[offset] = edits.arbitrary()?,
        }
    }
    Ok(image)
}
