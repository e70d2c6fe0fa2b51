//! Seeded input mutation and the main loop shared by the fuzzers.

use std::time::{Duration, Instant};

/// Marsaglia's xorshift64*: the same seed gives the same run everywhere.
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() % bound.max(1) as u64).expect("the bound is a usize")
    }

    pub(crate) fn byte(&mut self) -> u8 {
        self.next().to_be_bytes()[0]
    }
}

/// Common lengths, type tags, end markers, frame types and method IDs.
const INTERESTING_BYTES: &[u8] = b"\x00\x01\x02\x03\x08\x0a\x28\x3c\x7f\x80\xff\xceAFSxtlVD";

pub(crate) fn mutate(rng: &mut Rng, bytes: &mut Vec<u8>, corpus: &[Vec<u8>]) {
    for _ in 0..=rng.below(6) {
        let at = rng.below(bytes.len());
        match rng.below(9) {
            _ if bytes.is_empty() => bytes.push(rng.byte()),
            0 => bytes[at] = rng.byte(),
            1 => bytes[at] ^= 1 << rng.below(8),
            2 => bytes[at] = INTERESTING_BYTES[rng.below(INTERESTING_BYTES.len())],
            3 => bytes.truncate(at),
            4 => bytes.insert(at, INTERESTING_BYTES[rng.below(INTERESTING_BYTES.len())]),
            5 => {
                let end = at + rng.below(bytes.len() - at);
                bytes.drain(at..end);
            }
            6 => {
                // Repeat a slice to produce deep nesting and long lists.
                let end = at + rng.below((bytes.len() - at).min(24));
                let part = bytes[at..end].to_vec();
                for _ in 0..1 << rng.below(10) {
                    bytes.splice(at..at, part.iter().copied());
                    if bytes.len() > 100_000 {
                        break;
                    }
                }
            }
            7 => {
                let other = &corpus[rng.below(corpus.len())];
                let from = rng.below(other.len());
                bytes.splice(at..at, other[from..].iter().copied());
            }
            _ => {
                let number = u32::try_from(rng.below(bytes.len() + 2)).unwrap_or(u32::MAX);
                let end = (at + 4).min(bytes.len());
                bytes[at..end].copy_from_slice(&number.to_be_bytes()[..end - at]);
            }
        }
    }
}

pub(crate) fn table_corpus() -> Vec<Vec<u8>> {
    let mut tables: Vec<Vec<u8>> = vec![
        b"\x01kt\x01\x01kb\x01\x01kB\x01\x01ks\x00\x01\x01kU\x00\x01\x01ku\x00\x01".to_vec(),
        b"\x01kI\x00\x00\x00\x01\x01ki\x00\x00\x00\x01\x01kf\x00\x00\x00\x01\x01kV".to_vec(),
        b"\x01kl\x00\x00\x00\x00\x00\x00\x00\x01\x01kL\x00\x00\x00\x00\x00\x00\x00\x01".to_vec(),
        b"\x01kd\x00\x00\x00\x00\x00\x00\x00\x01\x01kT\x00\x00\x00\x00\x00\x00\x00\x01".to_vec(),
        b"\x01kD\x02\x00\x00\x00\x01\x01kS\x00\x00\x00\x02ab\x01kx\x00\x00\x00\x02ab".to_vec(),
        b"\x02CCA\x00\x00\x00\x0cS\x00\x00\x00\x01aS\x00\x00\x00\x01b\x03BCCA\x00\x00\x00\x00"
            .to_vec(),
    ];
    for depth in [3, 20, 63, 64, 65, 400] {
        let mut inner = Vec::new();
        for level in 0..depth {
            let mut outer = vec![1, b'k', b'F'];
            if level % 2 == 1 {
                // An array that contains a table.
                let length = u32::try_from(inner.len() + 5).expect("length fits in u32");
                outer = vec![1, b'k', b'A'];
                outer.extend_from_slice(&length.to_be_bytes());
                outer.push(b'F');
            }
            outer.extend_from_slice(
                &u32::try_from(inner.len()).expect("length fits in u32").to_be_bytes(),
            );
            outer.extend_from_slice(&inner);
            inner = outer;
        }
        tables.push(inner);
    }
    tables
}

const MAX_TIME_PER_INPUT: Duration = Duration::from_millis(200);

/// Reads `SECONDS [SEED]` from the command line and feeds mutated `corpus` entries to `target`. The
/// target also receives a random number to select a variant, and returns how many items it decoded.
#[expect(clippy::print_stdout, reason = "command-line tool")]
pub(crate) fn run(corpus: &[Vec<u8>], target: impl Fn(usize, &[u8]) -> u64) {
    let mut arguments = std::env::args().skip(1);
    let mut number = || arguments.next().and_then(|text| text.parse::<u64>().ok());
    let (Some(seconds), seed) = (number(), number()) else {
        println!("arguments: SECONDS [SEED]");
        return;
    };
    let seed = seed.unwrap_or_else(|| {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        now.map_or(1, |now| now.as_secs())
    });
    println!("seed {seed}");
    let mut rng = Rng(seed.wrapping_mul(2) | 1);
    let end = Instant::now() + Duration::from_secs(seconds);
    let (mut inputs, mut decoded, mut slowest) = (0_u64, 0_u64, Duration::ZERO);
    while Instant::now() < end {
        let mut bytes = corpus[rng.below(corpus.len())].clone();
        mutate(&mut rng, &mut bytes, corpus);
        let variant = rng.below(1024);
        let timed = || {
            let start = Instant::now();
            (target(variant, &bytes), start.elapsed())
        };
        let (count, mut elapsed) = timed();
        decoded += count;
        // Retry slow inputs to rule out scheduling delays.
        for _ in 0..10 {
            if elapsed > MAX_TIME_PER_INPUT {
                elapsed = elapsed.min(timed().1);
            }
        }
        assert!(
            elapsed < MAX_TIME_PER_INPUT,
            "an input of {} bytes takes {elapsed:?}",
            bytes.len()
        );
        slowest = slowest.max(elapsed);
        inputs += 1;
    }
    println!("{inputs} inputs, {decoded} items decoded, slowest {slowest:?}: no failures");
}
