//! The reconciler's event loop.
//!
//! Each iteration runs the due tasks and then waits for a trigger, a finished step or a deadline.
//! Every metadata change fires a trigger, including the changes made by steps, so triggers are
//! debounced. Finished steps bypass the debounce so that their slots are refilled immediately.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

/// Triggers within this window are processed together.
pub(crate) const DEBOUNCE_DELAY: Duration = Duration::from_millis(100);

/// Operations called by the reconciler loop.
pub(crate) trait ReconcileLoop: Sync {
    /// Waits for a trigger. Returns immediately if one has fired since the previous call.
    fn wait_for_trigger(&self) -> impl Future<Output = ()> + Send;

    fn process_triggers(&self);

    /// Runs the tasks that are due, spawning steps onto `steps`. Each reports its own result.
    fn run_due_tasks(&self, steps: &mut JoinSet<()>) -> impl Future<Output = ()> + Send;

    /// Returns when the next task is due in the absence of triggers.
    fn deadline(&self) -> Instant;
}

/// Runs the loop. Never returns.
pub(crate) async fn run_loop(driver: &impl ReconcileLoop) {
    let mut steps = JoinSet::new();
    // `None` while no trigger is pending.
    let mut debounce_until: Option<Instant> = None;
    driver.process_triggers();
    loop {
        driver.run_due_tasks(&mut steps).await;
        let deadline = driver.deadline();
        tokio::select! {
            () = driver.wait_for_trigger(), if debounce_until.is_none() => debounce_until = Some(Instant::now() + DEBOUNCE_DELAY),
            Some(result) = steps.join_next() => if let Err(error) = result {
                tracing::error!(%error, "reconciliation task panicked or was cancelled");
            },
            () = tokio::time::sleep_until(debounce_until.map_or(deadline, |at| at.min(deadline))) => {}
        }
        if debounce_until.take_if(|at| *at <= Instant::now()).is_some() {
            driver.process_triggers();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tokio::sync::Notify;

    use super::*;

    const MAX_CONCURRENT_STEPS: usize = 16;
    const STEP_DURATION: Duration = Duration::from_millis(20);

    /// Runs a fixed number of steps with limited concurrency. Each finished step fires a trigger.
    struct FakeReconciler {
        trigger: Notify,
        state: Mutex<State>,
    }

    #[derive(Default)]
    struct State {
        remaining: usize,
        running: usize,
        processed_at: Vec<Instant>,
        iterations: usize,
    }

    impl ReconcileLoop for Arc<FakeReconciler> {
        async fn wait_for_trigger(&self) {
            self.trigger.notified().await;
        }

        fn process_triggers(&self) {
            self.state.lock().processed_at.push(Instant::now());
        }

        async fn run_due_tasks(&self, steps: &mut JoinSet<()>) {
            let mut state = self.state.lock();
            state.iterations += 1;
            while state.running < MAX_CONCURRENT_STEPS && state.remaining > 0 {
                state.remaining -= 1;
                state.running += 1;
                let this = Arc::clone(self);
                steps.spawn(async move {
                    tokio::time::sleep(STEP_DURATION).await;
                    this.state.lock().running -= 1;
                    this.trigger.notify_one();
                });
            }
        }

        fn deadline(&self) -> Instant {
            Instant::now() + Duration::from_hours(1)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn free_slots_are_refilled_without_debounce() {
        let steps = 1_000;
        let state = Mutex::new(State { remaining: steps, ..State::default() });
        let reconciler = Arc::new(FakeReconciler { trigger: Notify::new(), state });
        let started_at = Instant::now();
        let is_done = async {
            loop {
                tokio::time::sleep(Duration::from_millis(1)).await;
                let state = reconciler.state.lock();
                if state.remaining + state.running == 0 {
                    break;
                }
            }
        };
        tokio::select! {
            () = run_loop(&reconciler) => {}
            () = is_done => {}
            () = tokio::time::sleep(Duration::from_mins(10)) => panic!("reconciler loop stalled"),
        }
        let elapsed = started_at.elapsed();
        let rounds =
            u32::try_from(steps.div_ceil(MAX_CONCURRENT_STEPS)).expect("round count fits in u32");
        assert!(
            elapsed <= STEP_DURATION * rounds + DEBOUNCE_DELAY,
            "{elapsed:?} for {rounds} times {STEP_DURATION:?}"
        );
        // Triggers are still processed, at most once per debounce window.
        let processed_at = &reconciler.state.lock().processed_at;
        assert!(processed_at.len() > 5, "{}", processed_at.len());
        assert!(
            processed_at[1..].windows(2).all(|pair| pair[1] - pair[0] >= DEBOUNCE_DELAY),
            "{processed_at:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn triggers_are_processed_after_debounce() {
        let reconciler =
            Arc::new(FakeReconciler { trigger: Notify::new(), state: Mutex::default() });
        let started_at = Instant::now();
        reconciler.trigger.notify_one();
        tokio::select! {
            () = run_loop(&reconciler) => {}
            () = tokio::time::sleep(DEBOUNCE_DELAY * 3) => {}
        }
        let state = reconciler.state.lock();
        assert_eq!(
            state.processed_at.iter().map(|at| *at - started_at).collect::<Vec<_>>(),
            [Duration::ZERO, DEBOUNCE_DELAY]
        );
        assert!(state.iterations < 10, "the loop must not spin while idle");
    }
}
