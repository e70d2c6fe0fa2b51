//! Moves the classic queues of a drained node into a new named journal while they run, so
//! that replication can take them to another node. A crash is handled as in [`move_queues`].

use std::io;
use std::sync::Arc;

use journal_activation::file::JournalUid;
use journal_pair::live_copy::LiveQueues;
use metadata::command::{Command, JournalChange};
use metadata::objects::journal::Journal;
use metadata::objects::queue::Queue;
use metadata::refusal::Refusal;
use queue_classic::local_queues::CopyStage;
use runtime::disk;

use crate::node::Node;
use crate::start::move_queues;
use crate::subsystem_config;

#[derive(Debug)]
pub(crate) enum Evacuation {
    Idle,
    Running,
    Failed(String),
}

/// Starts an evacuation unless one is running, or reports once that the last one has failed.
pub(crate) fn request(node: &Node) -> Result<(), Refusal> {
    let mut result = Ok(());
    node.evacuation.send_modify(|state| {
        if let Evacuation::Failed(reason) = std::mem::replace(state, Evacuation::Running) {
            (*state, result) = (Evacuation::Idle, Err(Refusal::precondition(reason)));
        }
    });
    result
}

/// Runs the requested evacuations. A request cannot, because it may be dropped with queues sealed.
pub(crate) async fn run(node: Arc<Node>) {
    let mut requests = node.evacuation.subscribe();
    loop {
        drop(requests.wait_for(|state| matches!(state, Evacuation::Running)).await);
        let result = evacuate(&node).await;
        node.evacuation.send_replace(match result {
            Ok(()) => Evacuation::Idle,
            Err(error) => {
                tracing::error!(%error, "failed to move classic queues into a named journal");
                Evacuation::Failed(format!("failed to move the classic queues: {error}"))
            }
        });
    }
}

async fn evacuate(node: &Node) -> io::Result<()> {
    let (metadata, data_dir) = (&*node.metadata_store, &node.config.data_dir);
    let (state, local_id) = (metadata.state(), node.cluster.local.node);
    let local = |queue: &Arc<Queue>| queue.is_movable_from(local_id).then_some(queue.id);
    let ids = state.all_queues().filter_map(local).collect();
    let queues = LiveQueues { ids, journal: &node.journal, shards: &node.shards, metadata };
    let Some(first) = queues.ids.first() else { return Ok(()) };
    let (name, uid) = (format!("{}{}", Journal::MOVED_PREFIX, first.0), JournalUid(rand::random()));
    tracing::info!(journal = %name, queues = queues.ids.len(), "moving queues into a named journal");
    let import = async {
        queues.copy(data_dir, (&name, uid), subsystem_config::journal(&node.config)).await?;
        // Local consumers would not resubscribe.
        if !*node.maintenance.borrow() {
            return Err(io::Error::other("the node is no longer in maintenance mode"));
        }
        move_queues::write_marker(data_dir, &name)?;
        let (name, uid) = (name.as_str().into(), uid.to_string().into());
        let queues = queues.ids.iter().copied().collect();
        let change = JournalChange::Import { name, uid, node: local_id.0, queues };
        let result = metadata.submit(Command::ChangeJournal(change)).await;
        // The command can still be applied after an error, but not after a later command.
        while result.is_err() && metadata.submit(Command::barrier()).await.is_err() {
            tokio::time::sleep(move_queues::RETRY_INTERVAL).await;
        }
        result.map(drop).map_err(|refusal| io::Error::other(refusal.text))
    };
    let is_imported = || metadata.state().journal_by_uid(&uid.to_string()).is_some();
    let result = import.await.or_else(|error| if is_imported() { Ok(()) } else { Err(error) });
    if result.is_err() {
        queues.set_stage(CopyStage::Idle);
        let copy = data_dir.join("journals").join(format!("{name}-{uid}"));
        drop(runtime::task::spawn_blocking(move || disk::current().remove_dir(&copy)).await);
    }
    result.and(move_queues::remove_marker(data_dir, &node.journal, metadata).await)
}
