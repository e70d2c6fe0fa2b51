//! Task spawning and randomness, wrapped so that the simulation can attribute work to a node and
//! control its timing.

use tokio::task::JoinHandle;

pub(crate) fn spawn<F>(task: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    #[cfg(test)]
    if let Some(owner) = crate::journal_pair::sim::current_process() {
        return owner.spawn(task);
    }
    tokio::spawn(task)
}

pub(crate) fn spawn_blocking<T>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T>
where
    T: Send + 'static,
{
    #[cfg(test)]
    if let Some(owner) = crate::journal_pair::sim::current_process() {
        return owner.spawn_blocking(work);
    }
    tokio::task::spawn_blocking(work)
}

/// Returns a random ID. Deterministic in the simulation.
pub(crate) fn random() -> u64 {
    #[cfg(test)]
    if let Some(owner) = crate::journal_pair::sim::current_process() {
        return owner.random();
    }
    rand::random()
}
