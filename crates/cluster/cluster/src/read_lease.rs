//! Read leases, by which a node knows that its metadata is current (`docs/design/outages.md`).
//!
//! ```text
//!  holder ── renewal ─► leader ── confirms its leadership ─► grant with the commit index
//!  holder ── applies that index ─► current until the lease ends, counted from the renewal
//! ```
//!
//! A change is *propagated* once every other node has either applied it or holds no lease from
//! before it. A request completes only then, so its effect is visible on every current node.

mod table;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use metadata::command::Command;
use metadata::objects::binding::Destination;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::codec;
use model::id::NodeId;
use model::time::Millis;
use peer::responder::Responder;
use runtime::lease_clock;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

pub use self::table::Change;
pub(crate) use self::table::Table;
use self::table::{Grant, LEASE, Renewal};
use crate::metadata_store::needs_propagation;
use crate::proposal::Proposal;
use crate::{Cluster, METADATA_GROUP, channel};

const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between failed renewals, and between questions to the leader about a lagging node.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The longest wait of a login for the lease. Clients abandon a handshake that takes much longer.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node that has lost its lease gets to apply a change of access. It covers an election
/// or the transfer of leadership after a broken link.
const CATCH_UP_TIME: Millis = Millis(5000);
/// How long a connected node gets to report a change that has completed.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a stopping node tries to give up its lease.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(300);

/// The lease of this node, and what it knows about those of the others.
#[derive(Debug)]
pub struct ReadLease {
    table: watch::Sender<Table>,
    /// A copy of [`Table::valid_until`] for the message path.
    valid_until: AtomicU64,
    /// When [`Self::wait_valid`] stops waiting in the current outage; 0 if nothing has waited in it.
    wait_until: AtomicU64,
    outage_timeout: Millis,
    renewed: Notify,
    /// Requests a renewal now, because its grant says which nodes hold no lease.
    renew_now: Notify,
}

impl ReadLease {
    /// Creates the state of a node that has applied the log up to `applied`, and holds no lease.
    pub(crate) fn new(local_id: NodeId, applied: u64, outage_timeout: Duration) -> Self {
        Self {
            table: watch::Sender::new(Table::new(local_id, applied, lease_clock::now())),
            valid_until: AtomicU64::new(0),
            wait_until: AtomicU64::new(0),
            outage_timeout: outage_timeout.into(),
            renewed: Notify::new(),
            renew_now: Notify::new(),
        }
    }

    fn valid_until(&self) -> Millis {
        Millis(self.valid_until.load(Ordering::Acquire))
    }

    /// Returns whether any state that is loaded *after* this call includes every completed change.
    pub fn is_valid(&self) -> bool {
        lease_clock::now() < self.valid_until()
    }

    /// How much longer requests wait for the lease, or `None` if they have waited long enough. The
    /// first call of an outage starts the timeout for all callers.
    pub fn time_left(&self) -> Option<Duration> {
        let now = lease_clock::now();
        let (first, order) = ((now + self.outage_timeout).0, Ordering::Relaxed);
        let until = self.wait_until.compare_exchange(0, first, order, order).err().unwrap_or(first);
        (now.0 < until).then(|| Duration::from_millis(until - now.0))
    }

    /// Like [`Self::is_valid`], after waiting for at most [`Self::time_left`].
    pub async fn wait_valid(&self) -> bool {
        if self.is_valid() {
            return true;
        }
        let Some(left) = self.time_left() else { return false };
        timeout(left, self.wait_renewed()).await.is_ok()
    }

    /// Waits for the lease without a timeout.
    pub async fn wait_renewed(&self) {
        let renewed = self.renewed.notified();
        if !self.is_valid() {
            renewed.await;
        }
    }

    /// Returns the last change that this node has applied.
    pub fn last_change(&self) -> Change {
        self.table.borrow().last_change
    }

    /// Waits until every current node has applied `change`, for at most the duration of a lease.
    pub async fn wait_propagated(&self, change: Change) {
        let mut should_ask = {
            let table = self.table.borrow();
            if table.is_propagated(change.index) {
                return;
            }
            table.absent_members > 0
        };
        let mut table = self.table.subscribe();
        while lease_clock::now() < change.applied_at + LEASE {
            if std::mem::replace(&mut should_ask, true) {
                self.renew_now.notify_one();
            }
            let propagated = table.wait_for(|table| table.is_propagated(change.index));
            if timeout(RETRY_INTERVAL, propagated).await.is_ok() {
                return;
            }
        }
    }

    /// Gives a node that has just lost its lease time to apply a propagated `change`. Its consumers
    /// keep running, and behind one broken link they still receive new messages.
    pub(crate) async fn wait_for_lagging_nodes(&self, change: Change) {
        let lost_at = {
            let table = self.table.borrow();
            if table.is_propagated(change.index) {
                table.lease_lost_at
            } else {
                Some(change.applied_at + LEASE)
            }
        };
        let left = lost_at.and_then(|at| (at + CATCH_UP_TIME).0.checked_sub(lease_clock::now().0));
        if let Some(left) = left {
            let applied = self.wait_for(|table| table.behind(change.index).next().is_none());
            drop(timeout(Duration::from_millis(left), applied).await);
        }
    }

    pub(crate) fn other_members(&self) -> Vec<NodeId> {
        self.table.borrow().other_members().collect()
    }

    /// Changes the table, passing the current time.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Table, Millis) -> T) -> T {
        let mut result = None;
        self.table.send_modify(|table| {
            let now = lease_clock::now();
            result = Some(change(table, now));
            self.valid_until.store(table.valid_until.0, Ordering::Release);
            if now < table.valid_until {
                self.wait_until.store(0, Ordering::Relaxed);
                self.renewed.notify_waiters();
            }
        });
        result.expect("the closure was called")
    }

    fn accept(&self, from: NodeId, renewal: Renewal) -> Option<u64> {
        self.update(|table, now| table.accept(from, renewal, now))
    }

    pub(crate) async fn wait_for(&self, condition: impl FnMut(&Table) -> bool) {
        drop(self.table.subscribe().wait_for(condition).await);
    }

    /// Logs each loss of the lease, and its return.
    async fn log_outages(&self) {
        self.wait_renewed().await;
        loop {
            while let Some(left @ 1..) = self.valid_until().0.checked_sub(lease_clock::now().0) {
                sleep(Duration::from_millis(left.min(LEASE.0))).await;
            }
            tracing::warn!(
                "cannot confirm that the metadata is current; this node is not ready, and its logins \
                 and publishes wait. Check that it reaches a majority of the nodes"
            );
            self.wait_renewed().await;
            tracing::info!("the metadata is current again");
        }
    }
}

impl Cluster {
    pub fn read_lease(&self) -> &ReadLease {
        &self.metadata_group.replica.metadata.read_lease
    }

    /// Returns whether this node has applied every completed change. The only voter has, even if a
    /// full disk delays its election.
    pub fn has_current_metadata(&self) -> bool {
        self.read_lease().is_valid() || self.is_only_voter()
    }

    /// Returns whether this node has no links to a majority, or is still restoring its other links.
    /// The lease can outlast the links by its whole duration.
    ///
    /// A voter among two cannot tell which node has failed, and assumes that it is the other one.
    pub(crate) fn may_be_cut_off(&self) -> bool {
        let proposer = &self.metadata_group.proposer;
        let needs_majority = !is_in_every_majority(self.local.node, &proposer.members().0);
        (needs_majority && !proposer.has_majority()) || self.expects_more_links()
    }

    /// Waits until this node may check the login of a client. The check must use a state that is
    /// loaded *after* this call.
    ///
    /// # Errors
    /// Returns 541 if the node may have missed a change of users or permissions, and obtains no
    /// lease within ten seconds or [`ReadLease::time_left`], or if it belongs to a second cluster.
    pub async fn admit_client(&self) -> Result<(), Refusal> {
        self.check_first_cluster()?;
        let lease = self.read_lease();
        if lease.is_valid()
            || self.has_all_changes(changes_access).await
            || timeout(LOGIN_TIMEOUT, lease.wait_valid()).await == Ok(true)
        {
            return Ok(());
        }
        Err(Refusal::unavailable(format!(
            "node '{}' cannot confirm its users and permissions with a majority of the cluster; use \
             another node or try again",
            self.name
        )))
    }

    /// Returns the other nodes that have not reported the last change as applied. Call it after that
    /// change has completed.
    pub async fn nodes_behind(&self) -> Vec<NodeId> {
        let lease = self.read_lease();
        let index = lease.last_change().index;
        let connected: Vec<NodeId> = self.peers.lock().keys().copied().collect();
        let reported =
            lease.wait_for(|table| table.behind(index).all(|it| !connected.contains(&it)));
        drop(timeout(REPORT_TIMEOUT, reported).await);
        lease.table.borrow().behind(index).collect()
    }

    /// Returns whether the local log proves that every completed change that `is_relevant` has been
    /// applied here.
    async fn has_all_changes(&self, is_relevant: impl Fn(&Command) -> bool) -> bool {
        let (applied, led_term) = {
            let table = self.read_lease().table.borrow();
            (table.applied, table.led_term)
        };
        let status = self.host.status(METADATA_GROUP).filter(|status| !status.is_changing);
        let Some(status) = status else { return false };
        if !is_in_every_majority(self.local.node, &self.host.voters(METADATA_GROUP)) {
            return false;
        }
        // No other leader can commit these entries without appending one of its own.
        if Some(status.last_term) == led_term && status.committed <= Some(applied) {
            return true;
        }
        let unapplied = self.host.proposals_after(METADATA_GROUP, applied).await;
        unapplied.is_ok_and(|proposals| !proposals.into_iter().any(|it| contains(it, &is_relevant)))
    }

    /// Keeps this node's lease valid until the node stops.
    pub async fn hold_read_lease(self: Arc<Self>) {
        let lease = self.read_lease();
        tokio::join!(self.renew_read_lease(), self.extend_by_log(), lease.log_outages());
    }

    /// Keeps a node current that is in every majority and gets no grants, such as the survivor of a
    /// cluster of two. The leader always assumes that such a node holds a lease.
    ///
    /// Changes of temporary queues are ignored, because one is pending at almost any failure.
    async fn extend_by_log(&self) {
        let lease = self.read_lease();
        lease.wait_renewed().await;
        loop {
            lease.wait_for(|table| table.other_members().next().is_some()).await;
            sleep(RENEWAL_INTERVAL).await;
            let checked_at = lease_clock::now();
            let ends_soon = lease.valid_until() < checked_at + Millis(LEASE.0 / 2);
            let is_relevant = |command: &Command| {
                let state = self.metadata_group.replica.metadata.state();
                needs_propagation(command) && !is_temporary(&state, command)
            };
            if ends_soon && self.has_all_changes(is_relevant).await {
                lease.update(|table, _| table.on_log_checked(checked_at));
            }
        }
    }

    async fn renew_read_lease(&self) {
        let (lease, mut has_served) = (self.read_lease(), false);
        loop {
            lease.wait_for(Table::needs_renewals).await;
            // After a partition, the publishes that have waited would fail on the missing links.
            while has_served && !lease.is_valid() && self.expects_more_links() {
                sleep(RETRY_INTERVAL).await;
            }
            let sent_at = lease_clock::now();
            let Some((renewal, read_index)) = self.request_grant().await else {
                sleep(RETRY_INTERVAL).await;
                continue;
            };
            lease.wait_for(|table| table.applied >= read_index).await;
            let was_valid = lease.is_valid();
            if lease.update(|table, now| table.on_caught_up(renewal, sent_at, now)) {
                has_served = true;
                if !was_valid {
                    self.metadata_group.changed.notify_one();
                }
                drop(timeout(RENEWAL_INTERVAL, lease.renew_now.notified()).await);
            }
        }
    }

    fn expects_more_links(&self) -> bool {
        let proposer = &self.metadata_group.proposer;
        let (voters, learners) = proposer.members();
        let mut others = voters.into_iter().chain(learners).filter(|it| *it != self.local.node);
        proposer.is_reconnecting() && others.any(|node| self.is_silent(node))
    }

    /// Gives up the lease for good, so that changes need not wait for its end.
    pub(crate) async fn release_read_lease(&self) {
        let needs_release = self.read_lease().update(|table, _| table.stop());
        let release = async {
            while self.request_grant().await.is_none() {
                sleep(RETRY_INTERVAL).await;
            }
        };
        if needs_release && self.metadata_group.proposer.has_majority() {
            drop(timeout(RELEASE_TIMEOUT, release).await);
        }
    }

    /// Sends a renewal to the leader, and returns it with the read index of its grant.
    async fn request_grant(&self) -> Option<(Renewal, u64)> {
        let lease = self.read_lease();
        let (leader, renewal) = lease.update(|table, _| table.renewal())?;
        let request = async {
            if leader == self.local.node {
                return self.grant(lease.accept(leader, renewal)?).await;
            }
            let (channel, request) = (channel::READ_LEASES, codec::encode(&renewal));
            let response = self.transport.request(leader, channel, request, RENEWAL_TIMEOUT);
            codec::decode::<Grant>(&response.await?).ok()
        };
        let grant = tokio::select! {
            grant = request => grant?,
            () = lease.wait_for(|table| table.leader() != Some(leader)) => return None,
        };
        lease.update(|table, now| table.on_grant(&grant, now));
        Some((renewal, grant.read_index))
    }

    /// On the leader: answers a renewal. Responds only on success.
    pub(crate) fn on_renewal(self: Arc<Self>, from: NodeId, request: &Bytes, responder: Responder) {
        let accept = |renewal| self.read_lease().accept(from, renewal);
        let Some(term) = codec::decode::<Renewal>(request).ok().and_then(accept) else { return };
        runtime::task::spawn(async move {
            if let Some(grant) = self.grant(term).await {
                responder.send(codec::encode(&grant));
            }
        });
    }

    async fn grant(&self, term: u64) -> Option<Grant> {
        let read_index = self.host.read_index(METADATA_GROUP).await.ok()?;
        let voters = self.host.voters(METADATA_GROUP);
        for &voter in voters.iter().filter(|voter| is_in_every_majority(**voter, &voters)) {
            self.read_lease().update(|table, now| table.assume_lease(voter, now));
        }
        self.read_lease().table.borrow().grant(term, read_index, lease_clock::now())
    }
}

/// Returns whether `voters` can commit nothing without `node`.
fn is_in_every_majority(node: NodeId, voters: &[NodeId]) -> bool {
    voters.len() <= 2 && voters.contains(&node)
}

/// Returns whether a proposal may contain a command that `is_relevant`.
fn contains(proposal: Bytes, is_relevant: &impl Fn(&Command) -> bool) -> bool {
    let Ok(Proposal { commands, .. }) = Proposal::decode(proposal) else { return true };
    commands.iter().any(|command| Command::decode(command).as_ref().is_ok_and(is_relevant))
}

/// Returns whether `command` concerns only objects that end with a connection or a node.
fn is_temporary(state: &State, command: &Command) -> bool {
    // A queue that is still unknown has a pending declaration, which decides.
    let is_temporary_queue = |vhost, name| state.queue(vhost, name).is_none_or(|it| !it.durable);
    match command {
        Command::Fenced { command, .. } => is_temporary(state, command),
        Command::DeclareQueue(declare) => !declare.durable || declare.exclusive_owner.is_some(),
        Command::DeclareExchange(declare) => !declare.durable,
        Command::DeleteQueue { vhost, name, .. } => is_temporary_queue(vhost, name),
        Command::Bind(binding) | Command::Unbind(binding) => matches!(
            &binding.destination,
            Destination::Queue(name) if is_temporary_queue(&binding.vhost, name)
        ),
        Command::DeleteExclusiveQueues { .. }
        | Command::ClaimClientId(_)
        | Command::BootEnded { .. } => true,
        _ => false,
    }
}

pub(crate) fn changes_access(command: &Command) -> bool {
    if let Command::Atomic(parts) = command {
        return parts.iter().any(changes_access);
    }
    matches!(
        command,
        Command::PutUser(_)
            | Command::DeleteUser { .. }
            | Command::PutPermission(_)
            | Command::DeletePermission { .. }
            | Command::PutTopicPermission(_)
            | Command::DeleteTopicPermission { .. }
            | Command::DeleteVhost { .. }
    )
}
