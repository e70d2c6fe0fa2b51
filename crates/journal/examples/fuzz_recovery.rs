//! Fuzzes journal recovery: `fuzz_recovery SECONDS [SEED]`.
//!
//! Corrupts, truncates and duplicates parts of a valid segment, then opens a journal with the
//! result. Fails on a panic or if an input takes longer than ten seconds.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use journal::fuzz::{recover_image, seed_image};
use journal::sim::SimRng;

/// Each input opens three simulated journals, which takes tens of milliseconds. The limit allows
/// for a heavily loaded machine.
const MAX_INPUT_DURATION: Duration = Duration::from_secs(10);

fn main() {
    let mut arguments = std::env::args().skip(1);
    let seconds = arguments.next().and_then(|text| text.parse().ok()).unwrap_or(10);
    let seed = arguments.next().and_then(|text| text.parse().ok()).unwrap_or_else(|| {
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_secs())
    });
    eprintln!("seed {seed}");
    let valid = seed_image();
    let deadline = Instant::now() + Duration::from_secs(seconds);
    let mut rng = SimRng(seed);
    let (mut inputs, mut slowest) = (0_u64, Duration::ZERO);
    while Instant::now() < deadline {
        let image = mutate(&valid, &mut rng);
        let started = Instant::now();
        recover_image(&image);
        let elapsed = started.elapsed();
        assert!(elapsed < MAX_INPUT_DURATION, "input {inputs} of seed {seed} took {elapsed:?}");
        slowest = slowest.max(elapsed);
        inputs += 1;
    }
    eprintln!("{inputs} inputs, slowest {slowest:?}: no failures");
}

/// Returns a copy of the image with a few random mutations in the header, records, index and
/// trailer.
fn mutate(valid: &[u8], rng: &mut SimRng) -> Vec<u8> {
    let mut image = valid.to_vec();
    for _ in 0..=rng.below(7) {
        let length = image.len() as u64;
        if length == 0 {
            return image;
        }
        let offset = match rng.below(4) {
            0 => rng.below(1024),
            1 => length.saturating_sub(512) + rng.below(512),
            _ => 4096 + rng.below(1400),
        };
        let offset =
            usize::try_from(offset.min(length - 1)).expect("the offset is within the image");
        match rng.below(16) {
            0 => image.truncate(offset),
            1 => {
                let from =
                    usize::try_from(rng.below(length)).expect("the offset is within the image");
                let count = 512.min(image.len() - from.max(offset));
                image.copy_within(from..from + count, offset);
            }
            2 => image[offset..].iter_mut().take(64).for_each(|byte| *byte = 0),
            _ => {
                let values = [0, 1, 0x7f, 0x80, 0xff, rng.next_u64().to_le_bytes()[0]];
                image[offset] = values[usize::try_from(rng.below(6)).expect("below six")];
            }
        }
    }
    image
}
