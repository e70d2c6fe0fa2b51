//! Replaces the operating system's randomness with a seeded sequence.
//!
//! Hash map order, `rand`, Tokio's `select!` and openraft's election timeouts are all seeded from
//! libc's `getrandom`. Defining that symbol makes them repeatable without changing them.

use std::ffi::c_uint;
use std::mem::MaybeUninit;
use std::time::Duration;

use journal::sim::SimRng;
use parking_lot::Mutex;
use rand::seq::IndexedRandom;

static SOURCE: Mutex<SimRng> = Mutex::new(SimRng(0));

pub(crate) fn seed(seed: u64) {
    *SOURCE.lock() = SimRng(seed);
}

/// # Safety
/// `buffer` must be valid for writes of `length` bytes.
#[expect(unsafe_code, reason = "overrides a libc function")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut MaybeUninit<u8>, length: usize, _: c_uint) -> isize {
    let mut source = SOURCE.lock();
    for offset in 0..length {
        let byte = MaybeUninit::new(source.next_u64().to_le_bytes()[0]);
        // SAFETY: `offset` is within the caller's buffer.
        unsafe { buffer.add(offset).write(byte) };
    }
    length.cast_signed()
}

/// Returns a random element. Panics if there is none.
pub(crate) fn pick<T: Clone>(items: &[T]) -> T {
    items.choose(&mut rand::rng()).expect("nothing to pick from").clone()
}

pub(crate) fn one_in(count: u32) -> bool {
    rand::random_ratio(1, count)
}

/// Sleeps for a random time of at most `millis`.
pub(crate) async fn sleep_up_to(millis: u64) {
    match rand::random_range(0..=millis) {
        0 => {}
        millis => tokio::time::sleep(Duration::from_millis(millis)).await,
    }
}
