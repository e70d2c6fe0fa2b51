//! Runs the writer and the segment worker from a Tokio task, for simulations, which have no threads.

use std::io;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::WriterLoop;
use crate::segment_worker::{Job, SegmentWorker};

/// Simulated time between the steps of a journal that is closing.
const CLOSE_STEP: Duration = Duration::from_millis(10);

pub(super) struct WriterTask {
    writer: WriterLoop,
    worker: SegmentWorker,
    jobs: mpsc::Receiver<Job>,
    now: Duration,
    /// Set once the writer has stopped.
    result: Option<io::Result<()>>,
}

impl WriterTask {
    pub(super) fn spawn(
        writer: WriterLoop,
        worker: SegmentWorker,
        jobs: mpsc::Receiver<Job>,
    ) -> Arc<Mutex<Self>> {
        let queue = Arc::clone(&writer.shared.submit_queue);
        let task =
            Arc::new(Mutex::new(Self { writer, worker, jobs, now: Duration::ZERO, result: None }));
        let (weak, epoch) = (Arc::downgrade(&task), tokio::time::Instant::now());
        let step = move || {
            let task = weak.upgrade()?;
            let mut task = task.lock();
            task.step(epoch.elapsed());
            task.result.is_none().then_some(task.writer.wake_at)
        };
        runtime::task::spawn(async move {
            while let Ok(Some(wake_at)) = runtime::task::spawn_blocking(step.clone()).await {
                let woken = queue.task_wakeup.notified();
                match wake_at {
                    Some(at) => drop(tokio::time::timeout_at(epoch + at, woken).await),
                    None => woken.await,
                }
            }
        });
        task
    }

    fn step(&mut self, now: Duration) {
        self.now = now;
        // The deadline has passed, so this does not block.
        let exit = self.writer.step(Some(Instant::now()), || now).transpose();
        self.result = exit.map(|exit| self.writer.finish(exit));
        for job in self.jobs.try_iter() {
            self.writer.shared.submit_queue.push_job_result(self.worker.run(job));
        }
    }

    /// Runs the writer until it stops. A shutdown must have been requested.
    pub(super) fn join(&mut self) -> io::Result<()> {
        loop {
            match self.result.take() {
                Some(result) => return result,
                None => self.step(self.now + CLOSE_STEP),
            }
        }
    }
}
