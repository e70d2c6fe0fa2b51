//! Starts and stops a driver for each journal assigned to this node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::{Cluster, channel};
use journal_activation::copy_state::{CopyState, LocalState};
use journal_activation::file::{JournalUid, StateFileError};
use metadata::objects::journal::Journal as JournalEntry;
use metadata::state::State;
use model::id::NodeId;
use queue_shard::command;
use queue_shard::spec::parse_uid;
use runtime::{critical_task, task};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use crate::active::PairContext;
use crate::dir::{DirContents, FsJournalDir};
use crate::driver::{Driver, Input};
use crate::lock_client::LockClient;
use crate::storage::JournalDir;
use crate::transport::PairTransport;

/// Delay before retrying a driver that failed to start.
const START_RETRY_DELAY: Duration = Duration::from_secs(2);

/// A running driver.
#[derive(Debug)]
struct DriverHandle {
    sender: mpsc::UnboundedSender<Input>,
    task: JoinHandle<()>,
}

/// Drivers that are still closing their journals. Tracked separately so that a hung disk does not
/// delay other journals.
type StoppingDrivers = BTreeMap<JournalUid, JoinHandle<()>>;

/// Keeps the set of drivers in line with the metadata until `stop` fires.
pub async fn run(cx: PairContext, mut stop: oneshot::Receiver<oneshot::Sender<()>>) {
    let mut running: BTreeMap<JournalUid, DriverHandle> = BTreeMap::new();
    let mut stopping = StoppingDrivers::new();
    loop {
        let converged = reconcile(&cx, &mut running, &mut stopping).await;
        tokio::select! {
            biased;
            request = &mut stop => {
                stop_drivers(std::mem::take(&mut running)).await;
                for task in std::mem::take(&mut stopping).into_values() {
                    drop(task.await);
                }
                if let Ok(reply_tx) = request {
                    command::send_reply(reply_tx, ());
                }
                return;
            }
            () = cx.pairs.changed.notified() => {}
            () = tokio::time::sleep(START_RETRY_DELAY), if !converged => {}
        }
    }
}

/// Starts and stops drivers. Returns whether every assigned journal has a driver.
async fn reconcile(
    cx: &PairContext,
    running: &mut BTreeMap<JournalUid, DriverHandle>,
    stopping: &mut StoppingDrivers,
) -> bool {
    stopping.retain(|_, task| !task.is_finished());
    let local_id = cx.local.node;
    let state = cx.router.state();
    let mut assigned = BTreeMap::new();
    for entry in state.journals().filter(|entry| needs_driver(entry, local_id)) {
        if let Some(uid) = parse_uid(&entry.uid).filter(|uid| cx.pairs.may_run(*uid)) {
            assigned.insert(uid, Arc::clone(entry));
        }
    }
    for (uid, handle) in running.extract_if(.., |uid, _| !assigned.contains_key(uid)) {
        stopping.insert(uid, task::spawn(stop_drivers(BTreeMap::from([(uid, handle)]))));
    }
    let mut converged = true;
    for (uid, entry) in assigned {
        if stopping.contains_key(&uid) {
            // Two drivers must not share a directory.
            converged = false;
            continue;
        }
        if let Some(handle) = running.get(&uid) {
            drop(handle.sender.send(Input::MetadataChanged));
            continue;
        }
        match start_driver(cx, uid, &entry).await {
            Ok(handle) => {
                running.insert(uid, handle);
            }
            Err(reason) => {
                tracing::warn!(journal = %entry.name, %reason, "failed to start the journal driver; will retry");
                converged = false;
            }
        }
    }
    converged
}

/// A backup's driver starts only once the journal has a register.
fn needs_driver(entry: &JournalEntry, local_id: NodeId) -> bool {
    entry.is_on(local_id) && (entry.paired || entry.node == local_id)
}

async fn start_driver(
    cx: &PairContext,
    uid: JournalUid,
    cached: &JournalEntry,
) -> Result<DriverHandle, String> {
    // The local metadata may be stale after a restart. Catch up first, because a journal may be
    // served without the lock only if it has no register.
    let lock_client = LockClient::new(cx, cached.uid.clone());
    if lock_client.read(true).await == journal_activation::event::Event::Unavailable {
        return Err("no majority of the cluster is reachable".into());
    }
    let state: Arc<State> = cx.router.state();
    let local_id = cx.local.node;
    let entry = state.journal(&cached.name).map(Arc::clone);
    let entry = entry.filter(|entry| entry.uid == cached.uid && needs_driver(entry, local_id));
    let entry = entry.ok_or("the journal is no longer assigned to this node")?;
    let (data_dir, name) = (cx.data_dir.clone(), entry.name.clone());
    let opened = task::spawn_blocking(move || {
        let dir = FsJournalDir::open(&data_dir, &name, uid)?;
        dir.inspect().map(|contents| (dir, contents))
    });
    let (dir, contents) = opened
        .await
        .map_err(|error| error.to_string())?
        .map_err(|error| format!("failed to open the journal directory: {error}"))?;
    let local_state = local_state(&state, &entry, local_id, &contents);
    let (driver, inputs) =
        Driver::new(cx.clone(), Arc::new(dir), &entry, uid, local_state, contents);
    let sender = driver.sender.clone();
    cx.pairs.register(uid, sender.clone());
    let task = critical_task::spawn_critical("journal driver", &cx.failed, driver.run(inputs));
    Ok(DriverHandle { sender, task })
}

/// Describes the local copy for the activation state machine.
pub(crate) fn local_state(
    state: &State,
    entry: &JournalEntry,
    local_id: NodeId,
    contents: &DirContents,
) -> LocalState {
    let is_initial_member = match state.coordination_view(&entry.uid).register {
        Some(register) => register.initial_node == local_id.0,
        None => entry.node == local_id,
    };
    let mut record = contents.record;
    let is_state_lost = match contents.state_file_error {
        // The data of another journal must not be replaced.
        Some(error) => !matches!(error, StateFileError::WrongJournal(_)),
        None => record.state == CopyState::None && !contents.is_empty,
    };
    if entry.paired && is_state_lost {
        // A copy of unknown age is never served, and is saved and replaced once the other copy is.
        record.state = CopyState::Damaged(None);
    }
    LocalState { record, is_empty: contents.is_empty, is_initial_member }
}

/// Stops drivers, and waits until their journals are closed.
async fn stop_drivers(running: BTreeMap<JournalUid, DriverHandle>) {
    let mut waiting = Vec::new();
    for DriverHandle { sender, task } in running.into_values() {
        let (reply_tx, reply_rx) = oneshot::channel();
        drop(sender.send(Input::Stop(reply_tx)));
        waiting.push((reply_rx, task));
    }
    for (reply_rx, task) in waiting {
        drop(reply_rx.await);
        drop(task.await);
    }
}

/// Returns half of the random journal ID with which every frame starts.
fn flow_key(frame: &[u8]) -> u64 {
    frame.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

impl PairTransport for Cluster {
    fn send(&self, to: NodeId, frame: Bytes) -> bool {
        self.transport.send_in_flow(to, channel::PAIRS, flow_key(&frame), frame)
    }

    fn discard(&self, journal: JournalUid) {
        self.transport.discard_flows(&[channel::PAIRS], flow_key(&journal.0.to_le_bytes()));
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.peers.lock().contains_key(&node)
    }
}

#[cfg(test)]
mod tests {
    use journal_activation::status::JournalState::{
        ActiveReplicated, InSync, Incrementing, Loading,
    };
    use model::sequencing::NodeBoot;

    use super::*;
    use crate::driver::CopyReport;
    use crate::fixture::{NullTransport, isolated_pair_context, state_with_pair};

    #[tokio::test]
    async fn only_active_copies_keep_their_drivers_when_the_shutdown_begins() {
        for (copy_state, is_kept) in
            [(InSync, false), (Loading, false), (ActiveReplicated, true), (Incrementing, true)]
        {
            let local = NodeBoot { node: NodeId(1), boot: 1 };
            let cx = isolated_pair_context(local, Arc::new(NullTransport));
            let state = state_with_pair(local.node, NodeId(2));
            let uid = parse_uid(&state.journal("orders").unwrap().uid).unwrap();
            cx.router.state.store(Arc::new(state));
            let mut report = CopyReport::default();
            report.copy.state = copy_state;
            cx.pairs.report(uid, report);
            let (sender, task) = (mpsc::unbounded_channel().0, tokio::spawn(async {}));
            let mut running = BTreeMap::from([(uid, DriverHandle { sender, task })]);
            reconcile(&cx, &mut running, &mut StoppingDrivers::new()).await;
            assert!(running.contains_key(&uid));
            cx.pairs.stop_backups();
            reconcile(&cx, &mut running, &mut StoppingDrivers::new()).await;
            assert_eq!(running.contains_key(&uid), is_kept);
        }
    }

    /// A driver that hangs while closing its journal does not block other drivers.
    #[tokio::test]
    async fn drivers_stop_independently() {
        let local = NodeBoot { node: NodeId(1), boot: 1 };
        let cx = isolated_pair_context(local, Arc::new(NullTransport));
        let (mut running, mut stopping) = (BTreeMap::new(), StoppingDrivers::new());
        let mut receivers = Vec::new();
        for uid in 1..=2 {
            let (sender, inputs) = mpsc::unbounded_channel();
            let task = tokio::spawn(async {});
            running.insert(JournalUid(uid), DriverHandle { sender, task });
            receivers.push(inputs);
        }
        let reconciled = reconcile(&cx, &mut running, &mut stopping);
        assert!(tokio::time::timeout(Duration::from_secs(20), reconciled).await.unwrap());
        assert!(running.is_empty() && stopping.len() == 2);
        let mut replies = Vec::new();
        for inputs in &mut receivers {
            let input = tokio::time::timeout(Duration::from_secs(20), inputs.recv());
            let Some(Input::Stop(reply_tx)) = input.await.unwrap() else {
                panic!("expected a stop request")
            };
            replies.push(reply_tx);
        }
        // The second driver closes its journal.
        command::send_reply(replies.pop().unwrap(), ());
        while !stopping[&JournalUid(2)].is_finished() {
            tokio::task::yield_now().await;
        }
        assert!(reconcile(&cx, &mut running, &mut stopping).await);
        assert_eq!(stopping.keys().collect::<Vec<_>>(), [&JournalUid(1)]);
    }
}
