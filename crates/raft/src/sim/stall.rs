//! Injects task stalls to model thread preemption. A single-threaded simulation would otherwise
//! always run a task as soon as it is ready.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use openraft::Instant;
use openraft::type_config::TypeConfigExt;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::types::Types;

const MAX_STALL_MILLIS: u64 = 20;

thread_local! {
    static PER_MILLE: Cell<u32> = const { Cell::new(0) };
}

/// Sets the probability, in thousandths, that a runnable task on this thread stalls.
pub fn set_rate(per_mille: u32) {
    PER_MILLE.set(per_mille);
}

/// Runs `task` with occasional stalls.
///
/// Stalls depend on the task and the time rather than on the number of polls, which is not
/// deterministic for some openraft tasks.
pub async fn with_stalls<T>(task: impl Future<Output = T>) -> T {
    let per_mille = PER_MILLE.get();
    if per_mille == 0 {
        return task.await;
    }
    let (seed, started_at) = (super::next_seed(), Types::now());
    let mut task = pin!(task);
    let mut last_checked = None;
    loop {
        let step = poll_fn(|context| {
            let millis = u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
            if last_checked.replace(millis) != Some(millis) {
                let mut rng = SmallRng::seed_from_u64(seed.wrapping_add(millis));
                if rng.random_ratio(per_mille, 1000) {
                    let pause = Duration::from_millis(rng.random_range(1..=MAX_STALL_MILLIS));
                    return Poll::Ready(Err(pause));
                }
            }
            task.as_mut().poll(context).map(Ok)
        });
        match step.await {
            Ok(result) => return result,
            Err(pause) => Types::sleep(pause).await,
        }
    }
}
