//! Critical tasks, whose panic stops the node.

use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::task;

/// Spawns a task and reports on `failed` if it panics, which stops the node.
///
/// A panic destroys the state that the task owns, such as a shard's queues. If the node kept
/// running, requests would hang silently, whereas a restart recovers that state from the journal.
/// Aborting the task is not reported.
pub fn spawn_critical(
    name: &'static str,
    failed: &watch::Sender<Option<String>>,
    task: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    let guard = PanicGuard { name, failed: failed.clone() };
    task::spawn(async move {
        let _guard = guard;
        task.await;
    })
}

/// Reports a failure if it is dropped during a panic.
struct PanicGuard {
    name: &'static str,
    failed: watch::Sender<Option<String>>,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let name = self.name;
            tracing::error!("critical task '{name}' panicked; stopping the node");
            self.failed.send_replace(Some(format!("{name} panicked")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reports_panic_but_not_completion_or_abort() {
        let (failed, reason) = watch::channel(None);
        spawn_critical("a task", &failed, async {}).await.expect("the task completes");
        let endless = spawn_critical("a task", &failed, std::future::pending());
        endless.abort();
        assert!(endless.await.expect_err("the task was aborted").is_cancelled());
        assert_eq!(*reason.borrow(), None);
        let panicked = spawn_critical("a task", &failed, async { panic!("on purpose") }).await;
        assert!(panicked.expect_err("the task panicked").is_panic());
        assert_eq!(reason.borrow().as_deref(), Some("a task panicked"));
    }
}
