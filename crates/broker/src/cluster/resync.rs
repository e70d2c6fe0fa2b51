//! Brings a node back into its cluster after its journal has lost data.
//!
//! Any Raft log on the node may lack votes and entries that it acknowledged, so none may be used.
//! The node keeps its identity, and with it its classic queues and its copies of named journals.
//!
//! 1. The other nodes remove it from the metadata group, without its vote.
//! 2. It discards its metadata log and joins again as a learner.
//! 3. It records its quorum queue members as lost, and their leaders replace them.
//!
//! This happens before any queue starts. After a crash it is repeated from the first step.

use std::time::Duration;

use futures_util::future::try_join_all;
use journal::op::Op;
use metadata::command::Command;
use metadata::objects::member::Stage;
use metadata::objects::queue::Queue;
use model::id::{NodeId, Seq};
use quorum::change::Change;
use quorum::recovered::Recovered;

use crate::cluster::formation::Query;
use crate::cluster::steward::{INTERVAL, SLOW};
use crate::cluster::{Cluster, GROUP, Group, changer, identity};
use crate::topology::Topology;

/// What the log and the HTTP API say during a resynchronisation.
pub(crate) const STATUS: &str = "this node's journal has lost data; the node does not vote or \
    serve until it has resynchronised, which needs a majority of the cluster without this node";

/// How often the log repeats why the node is waiting.
const REMINDER: Duration = Duration::from_secs(10);

/// Whether another node may have the log of a quorum queue. If not, the local member is kept.
pub(crate) fn has_other_copy(queue: &Queue, me: NodeId) -> bool {
    queue
        .members
        .iter()
        .any(|member| member.node != me && !matches!(member.stage, Stage::Lost | Stage::Unstarted))
}

impl Cluster {
    /// Runs the steps in the module docs, for as long as it takes. `highest` is the highest
    /// sequence number in the metadata group's stream.
    ///
    /// # Errors
    /// If the metadata group cannot start or the identity file cannot be written.
    pub(crate) async fn resync(&self, highest: Seq) -> Result<(), String> {
        let Some(group) = &self.group else { return Ok(()) };
        let (topology, stream) = (&*group.part.topology, GROUP.stream());
        tracing::warn!("{STATUS}");
        retry(|| self.ask_leader(group, Query::Leave)).await;

        // Kept until now, because `recover-metadata` may need it if there is no majority.
        self.journal.submit(vec![Op::Release { stream, first: Seq(0), last: highest }]);
        self.berths.recovered([(stream, Recovered::new(highest))]);
        self.start_group().await?;
        retry(|| self.ask_leader(group, Query::Join { name: self.name.clone() })).await;
        retry(|| mark_members_lost(topology)).await;

        // The next start must know that those commands are committed before it starts a member.
        let written = self.journal.submit(Vec::new());
        self.journal.hasten();
        topology.durable(written).await;
        identity::update(&group.directory, |identity| identity.resync = false)?;
        tracing::info!("resynchronised the metadata; quorum queue members are being replaced");
        Ok(())
    }

    async fn ask_leader(&self, group: &Group, query: Query) -> Result<(), String> {
        let peers = self.look_around(&group.listed).await;
        let leader = peers.iter().find_map(|peer| peer.standing.as_ref()?.leader);
        match leader.ok_or("the other nodes have no metadata leader")? {
            // The answer to a join was lost, and this node has been elected since.
            leader if leader == self.me.node && group.proposer.leader() == Some(leader) => Ok(()),
            leader => self.ask(leader, &query, SLOW).await,
        }
    }

    /// On the leader: removes `node` from the metadata group, and returns once that is committed.
    pub(super) async fn remove_for_resync(&self, node: NodeId) -> Result<(), String> {
        // A deposed leader may have an outdated membership.
        self.host.read_index(GROUP).await.map_err(|error| error.to_string())?;
        let status = self.host.status(GROUP).ok_or("the metadata group has stopped")?;
        if status.members.iter().any(|member| member.node == node) {
            tracing::warn!(%node, "a node has lost journal data; removing its metadata vote until it has resynchronised");
            self.change_metadata_members(Change::Remove(node))
                .await
                .map_err(|error| error.to_string())
        } else if status.is_changing {
            Err("a membership change is in progress".into())
        } else {
            Ok(())
        }
    }
}

async fn mark_members_lost(topology: &Topology) -> Result<(), String> {
    // Once this empty command is applied, the local state includes all earlier commands.
    topology.submit(Command::MembersStarted(Vec::new())).await.map_err(|refusal| refusal.text)?;
    let (state, me) = (topology.state(), topology.me());
    let mut pending = Vec::new();
    for queue in state.all_queues().filter(|queue| has_other_copy(queue, me)) {
        if let Some(member) = queue.member(me).filter(|member| member.stage != Stage::Lost) {
            pending.push(topology.submit(Command::MemberLost(changer::name(queue.id, member))));
        }
    }
    try_join_all(pending).await.map(drop).map_err(|refusal| refusal.text)
}

async fn retry<F: Future<Output = Result<(), String>>>(step: impl Fn() -> F) {
    let mut logged = tokio::time::Instant::now();
    while let Err(reason) = step().await {
        if logged.elapsed() >= REMINDER {
            logged = tokio::time::Instant::now();
            tracing::warn!(
                %reason,
                "{STATUS}; start the other nodes, or if they cannot form a majority, run `leveret \
                 recover-metadata` on an intact node"
            );
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
