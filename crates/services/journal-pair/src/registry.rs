//! Routes messages and notifications to the named journals on this node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster::channel::ChannelHandler;
use journal_activation::file::JournalUid;
use journal_activation::status::CopyAmendment;
use model::id::{NodeId, QueueId};
use parking_lot::Mutex;
use queue_shard::command::{Batch, Command, QueueOp};
use queue_shard::inbox::Inbox;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Notify, oneshot};

use crate::config::JournalConfig;
use crate::driver::{AmendError, AmendResult, CopyReport, Input, SwitchoverResult, VerifyError};
use crate::transport::PairSession;

/// The drivers, shard inboxes and status reports of the named journals on this node.
#[derive(Debug, Default)]
pub struct PairRegistry {
    inner: Mutex<Inner>,
    /// A journal has changed in a metadata state that is not published yet.
    journals_dirty: AtomicBool,
    /// Queues or bindings have changed in a metadata state that is not published yet.
    declarations_dirty: AtomicBool,
    /// Notified once a metadata state with a changed journal is published.
    pub changed: Notify,
    pub journals: super::stats::OpenJournals,
}

#[derive(Debug, Default)]
struct Inner {
    drivers: BTreeMap<JournalUid, UnboundedSender<Input>>,
    /// Shard inboxes of the journals that are open on this node.
    inboxes: BTreeMap<JournalUid, Arc<Inbox>>,
    reports: BTreeMap<JournalUid, CopyReport>,
    /// The most recently reloaded settings, for drivers that start later.
    settings: Option<JournalConfig>,
    is_node_stopping: bool,
}

impl PairRegistry {
    /// Records a journal change for the next [`Self::notify_changes`].
    pub fn mark_changed(&self) {
        self.journals_dirty.store(true, Ordering::Release);
    }

    /// Sends the notifications for recorded changes. Call after publishing a metadata state.
    pub fn notify_changes(&self) {
        if self.journals_dirty.swap(false, Ordering::AcqRel) {
            self.changed.notify_one();
        }
        if self.declarations_dirty.swap(false, Ordering::AcqRel) {
            for driver in self.inner.lock().drivers.values() {
                drop(driver.send(Input::DeclarationsChanged));
            }
        }
    }

    /// Stops the drivers of journals that are not active here. Call when the shutdown begins: a backup
    /// that took over during it would make the other copy stale, and then leave with the only
    /// current one.
    pub fn stop_backups(&self) {
        self.inner.lock().is_node_stopping = true;
        self.changed.notify_one();
    }

    /// Whether a journal's driver may run; see [`Self::stop_backups`].
    pub(crate) fn may_run(&self, journal: JournalUid) -> bool {
        let inner = self.inner.lock();
        !inner.is_node_stopping || inner.reports.get(&journal).is_some_and(CopyReport::is_active)
    }

    pub fn register(&self, journal: JournalUid, driver: UnboundedSender<Input>) {
        let mut inner = self.inner.lock();
        if let Some(settings) = inner.settings {
            drop(driver.send(Input::ConfigReloaded(settings)));
        }
        inner.drivers.insert(journal, driver);
    }

    /// Applies reloaded settings to current and future drivers.
    pub fn reload(&self, settings: JournalConfig) {
        let mut inner = self.inner.lock();
        inner.settings = Some(settings);
        for driver in inner.drivers.values() {
            drop(driver.send(Input::ConfigReloaded(settings)));
        }
    }

    pub(crate) fn unregister(&self, journal: JournalUid) {
        let mut inner = self.inner.lock();
        inner.drivers.remove(&journal);
        inner.inboxes.remove(&journal);
        inner.reports.remove(&journal);
    }

    /// Registers a journal's shard inbox, which buffers commands until the shard starts.
    pub(crate) fn register_inbox(&self, journal: JournalUid, inbox: Arc<Inbox>) {
        self.inner.lock().inboxes.insert(journal, inbox);
    }

    pub(crate) fn unregister_inbox(&self, journal: JournalUid) {
        self.inner.lock().inboxes.remove(&journal);
    }

    pub fn inboxes(&self) -> Vec<Arc<Inbox>> {
        self.inner.lock().inboxes.values().map(Arc::clone).collect()
    }

    /// Posts a command to the shard of a journal, if the journal is open on this node.
    pub fn post(&self, journal: JournalUid, command: impl FnOnce() -> Command) {
        let inbox = self.inner.lock().inboxes.get(&journal).map(Arc::clone);
        if let Some(inbox) = inbox {
            inbox.post(Batch::single(command()));
        }
    }

    /// Posts a command to the shards of all open journals.
    pub fn post_all(&self, command: impl Fn() -> Command) {
        for inbox in self.inboxes() {
            inbox.post(Batch::single(command()));
        }
    }

    /// Forwards queue commands to a journal's shard. If the journal is not open on this node they
    /// are dropped, and the sender resends them once it knows the active node.
    pub fn post_commands(&self, journal: JournalUid, queue: QueueId, batch: Bytes) {
        self.post(journal, || Command::Queue(queue, QueueOp::RemoteCommands { batch }));
    }

    /// Routes a frame from another node to the journal's driver.
    pub fn on_frame(&self, from: NodeId, frame: Bytes) {
        let Some((session, message)) = PairSession::decode(from, frame) else {
            return tracing::warn!(%from, "dropping replication message with invalid header");
        };
        if let Some(driver) = self.inner.lock().drivers.get(&session.journal) {
            // The driver may have just stopped.
            drop(driver.send(Input::PeerMessage(session, message)));
        }
    }

    /// Notifies all drivers that a node has connected or disconnected.
    pub fn on_node_status(&self, node_id: NodeId, up: bool) {
        for driver in self.inner.lock().drivers.values() {
            drop(driver.send(if up { Input::NodeUp } else { Input::NodeDown(node_id) }));
        }
    }

    /// Records a queue or binding change for the next [`Self::notify_changes`].
    pub fn mark_declarations_changed(&self) {
        self.declarations_dirty.store(true, Ordering::Release);
    }

    /// Switches all locally active journals over to their backups and returns each outcome.
    pub async fn switch_over_all(&self) -> Vec<(JournalUid, SwitchoverResult)> {
        let drivers = self.inner.lock().drivers.clone();
        let mut pending = Vec::new();
        for (journal, driver) in drivers {
            let (reply_tx, reply_rx) = oneshot::channel();
            drop(driver.send(Input::SwitchOver(reply_tx)));
            pending.push((journal, reply_rx));
        }
        let mut results = Vec::new();
        for (journal, reply_rx) in pending {
            results.push((journal, reply_rx.await.unwrap_or(Ok(false))));
        }
        results
    }

    /// Applies an operator's change to a copy that is not in use.
    pub async fn amend(&self, journal: JournalUid, amendment: CopyAmendment) -> AmendResult {
        let (reply_tx, reply_rx) = oneshot::channel();
        let driver = self.inner.lock().drivers.get(&journal).cloned().ok_or(AmendError::NoCopy)?;
        driver.send(Input::Amend(amendment, reply_tx)).map_err(|_| AmendError::NoCopy)?;
        reply_rx.await.unwrap_or(Err(AmendError::Closing))
    }

    /// Reads every message of a journal that this node serves. Waits up to ten seconds for a
    /// takeover, because the other node has often just been stopped.
    pub async fn verify(&self, journal: JournalUid) -> Result<(), VerifyError> {
        for _ in 0..100 {
            let (reply_tx, reply_rx) = oneshot::channel();
            let driver = self.inner.lock().drivers.get(&journal).cloned();
            drop(driver.ok_or(VerifyError::NotServed)?.send(Input::Verify(reply_tx)));
            match reply_rx.await.unwrap_or(Err(VerifyError::NotServed)) {
                Err(VerifyError::NotServed) => tokio::time::sleep(Duration::from_millis(100)).await,
                result => return result,
            }
        }
        Err(VerifyError::NotServed)
    }

    pub fn report(&self, journal: JournalUid, report: CopyReport) {
        let mut inner = self.inner.lock();
        if inner.is_node_stopping && !report.is_active() {
            self.changed.notify_one();
        }
        inner.reports.insert(journal, report);
    }

    pub fn reports(&self) -> BTreeMap<JournalUid, CopyReport> {
        self.inner.lock().reports.clone()
    }
}

impl ChannelHandler for PairRegistry {
    fn on_message(&self, from: NodeId, _: u8, frame: Bytes) {
        self.on_frame(from, frame);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A supervisor woken before publication would read the old state and miss the change.
    #[tokio::test]
    async fn changes_are_notified_after_publication() {
        let pairs = PairRegistry::default();
        pairs.mark_changed();
        let mut notified = Box::pin(pairs.changed.notified());
        let waiting = tokio::time::timeout(Duration::ZERO, &mut notified).await;
        assert!(waiting.is_err(), "notified before publication");
        pairs.notify_changes();
        notified.await;
        pairs.notify_changes();
        let second = tokio::time::timeout(Duration::ZERO, pairs.changed.notified()).await;
        assert!(second.is_err(), "notified twice");
    }
}
