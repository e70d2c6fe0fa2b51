//! Ensures that every group has a leader, without relying on election timers. A node sends *leader
//! probes*: batched requests for a peer's view of the leaders, which also serve as a pre-vote.
//! A *suspect* is a group that may have no leader.
//!
//! One task runs per host and idles while all groups have a leader. It wakes when a node connects
//! or disconnects, a group starts, a leader closes its session, an election is lost or a peer
//! probes a leaderless group, and for a cheap periodic scan. It then probes the other nodes about
//! all leaderless groups in batches, most recently used first, decides for each group ([`plan`]),
//! and repeats until none is left.
//!
//! Concurrent elections are limited. Each needs several syncs and messages, and the most urgent
//! groups should not have to compete with all others for them. A round therefore campaigns in small
//! waves, and elects the [`wanted`] groups after each.
//!
//! A leader that is no longer connected to a majority steps down: it cannot commit, and the other
//! members may have elected a new leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, FuturesUnordered};
use model::codec;
use model::id::NodeId;
use openraft::Instant;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::InstantOf;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::group::{Group, GroupId};
use crate::host::{FailureDetection, HostShared};
use crate::rpc::Request;
use crate::supervisor::plan::{ElectionPlanner, LeaderProbeReply, Plan};
use crate::types::{LogId, Types};
use crate::vote_guard::ContactSource::{Session, Sessionless};

pub(crate) mod ballot;
pub(crate) mod plan;
pub(crate) mod wanted;

/// The first probe of a round is small so that the most urgent groups get a fast reply.
const FIRST_PROBE_GROUPS: usize = 8;
const MAX_PROBE_GROUPS: usize = 512;
const MAX_CONCURRENT_ELECTIONS: usize = 64;
/// A wanted group waits for one wave, and shares the CPU and the disks with those of other nodes.
const ELECTIONS_PER_WAVE: usize = 16;
/// Timeouts for the first probe response and for each subsequent response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const NEXT_PROBE_RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long an election may occupy a concurrency slot.
const ELECTION_SLOT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a catch-up may occupy a concurrency slot.
const CATCH_UP_SLOT_TIMEOUT: Duration = Duration::from_secs(1);
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// Backoff between rounds: reset by a wake-up, doubled after each unsuccessful round.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Bounds for the delay that batches wake-ups. Within them, the delay is the duration of the last
/// round.
const MIN_BATCH_DELAY: Duration = Duration::from_millis(2);
const MAX_BATCH_DELAY: Duration = Duration::from_millis(50);

/// Wakes the supervisor.
#[derive(Debug, Default)]
pub(crate) struct Wakeup {
    notify: Notify,
    to_probe: Mutex<GroupsToProbe>,
}

/// Groups that may have no leader.
#[derive(Debug, Default)]
struct GroupsToProbe {
    all: bool,
    groups: BTreeSet<GroupId>,
}

impl Wakeup {
    /// Schedules a leader check of every group.
    pub(crate) fn check_all(&self) {
        self.to_probe.lock().all = true;
        self.notify.notify_one();
    }

    /// Schedules a leader check of `group`.
    pub(crate) fn check_group(&self, group: GroupId) {
        self.to_probe.lock().groups.insert(group);
        self.notify.notify_one();
    }

    /// Takes the groups to check; `None` means all groups.
    fn take(&self) -> Option<BTreeSet<GroupId>> {
        let GroupsToProbe { all, groups } = std::mem::take(&mut *self.to_probe.lock());
        (!all).then_some(groups)
    }
}

/// The supervisor's per-group state.
#[derive(Debug, Default)]
pub(crate) struct ElectionState {
    /// When this node began deferring to a better candidate.
    deferred_since: Option<InstantOf<Types>>,
    last_decision: Option<DecisionInputs>,
    /// The term in which this node lost its majority as leader.
    pub(crate) quorum_lost_term: Option<u64>,
    probe: ProbeValidity,
    /// A leader that has closed its session and may still lead, so probes get no definite reply.
    /// Lasts until the next round has decided, or until that leader sends a probe itself.
    ///
    /// While a leader replaces its session, this node has no contact with it. If it replied that it
    /// has no leader, a voter that cannot reach the leader would campaign and depose it.
    unverified_leader: Option<NodeId>,
    /// Whether this node must not campaign.
    pub(crate) is_paused: bool,
}

/// Tracks the race between a probe reply and the end of an append session.
///
/// A leader can reply that it leads and then stop, and the end of its session can arrive before
/// that reply. A contact made from the reply would last forever, because nothing reports the stop
/// again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum ProbeValidity {
    /// No session has closed since the last probe was sent.
    #[default]
    Current,
    /// A session has closed, so a reply may be outdated. It makes no contact, and the next round
    /// probes again.
    Overtaken,
}

/// The inputs of an election decision. While they are unchanged, a peer's probe need not trigger
/// another round.
#[derive(Debug, PartialEq, Eq)]
struct DecisionInputs {
    /// This node's term.
    term: u64,
    last: Option<LogId>,
    /// Voters that reported having no leader.
    leaderless_peers: BTreeSet<NodeId>,
}

/// Runs until the host is closed or dropped.
pub(crate) async fn run(shared: Weak<HostShared>, wakeup: Arc<Wakeup>) {
    let mut retry_delay = MIN_RETRY_DELAY;
    // Groups to retry after the backoff, and groups that did not fit into the last round.
    let (mut leaderless, mut next) = (BTreeSet::new(), BTreeSet::new());
    loop {
        if Types::timeout(FULL_SCAN_INTERVAL, wakeup.notify.notified()).await.is_err() {
            wakeup.to_probe.lock().all = true;
        }
        loop {
            let started_at = Types::now();
            let RoundOutcome { mut probed, remaining } = {
                let Some(shared) = shared.upgrade() else { return };
                if shared.is_closed() {
                    return;
                }
                let to_probe = wakeup.take();
                if to_probe.is_none() {
                    leaderless.clear();
                    next.clear();
                }
                let to_probe = to_probe.map(|mut to_probe| {
                    let others = if next.is_empty() { &mut leaderless } else { &mut next };
                    to_probe.append(others);
                    to_probe
                });
                run_round(&shared, to_probe).await
            };
            let elapsed = started_at.elapsed();
            leaderless.append(&mut probed);
            next = remaining;
            if !next.is_empty() {
                // Start a new round, since priorities may have changed.
                continue;
            }
            if leaderless.is_empty() {
                retry_delay = MIN_RETRY_DELAY;
                break;
            }
            let woken = Types::timeout(retry_delay, wakeup.notify.notified()).await.is_ok();
            retry_delay =
                if woken { MIN_RETRY_DELAY } else { (retry_delay * 2).min(MAX_RETRY_DELAY) };
            if woken {
                Types::sleep(elapsed.clamp(MIN_BATCH_DELAY, MAX_BATCH_DELAY)).await;
            }
        }
    }
}

/// The groups that still need attention after a round.
struct RoundOutcome {
    /// Groups that were probed or have an election in progress.
    probed: BTreeSet<GroupId>,
    /// Groups that did not fit into the round.
    remaining: BTreeSet<GroupId>,
}

/// Probes the leaderless groups among `to_probe` (all groups if `None`), most recently used first.
async fn run_round(shared: &Arc<HostShared>, to_probe: Option<BTreeSet<GroupId>>) -> RoundOutcome {
    shared.wanted.lock().expire();
    let mut leaderless: Vec<Arc<Group>> = match to_probe {
        Some(to_probe) => to_probe.into_iter().filter_map(|id| shared.group(id)).collect(),
        None => shared.all_groups(),
    };
    let without_quorum: Vec<Arc<Group>> =
        leaderless.iter().filter(|group| shared.has_lost_quorum(group)).cloned().collect();
    let step_downs = stream::iter(without_quorum).map(step_down);
    step_downs.buffer_unordered(MAX_CONCURRENT_ELECTIONS).collect::<()>().await;
    leaderless.retain(|group| {
        let is_leaderless = shared.is_leaderless(group);
        if !is_leaderless {
            let mut election = group.election.lock();
            (election.deferred_since, election.last_decision) = (None, None);
            election.unverified_leader = None;
        }
        is_leaderless
    });
    let mut probed: BTreeSet<GroupId> = leaderless.iter().map(|group| group.id).collect();
    order_for_election(shared, &mut leaderless);
    let (first, others) = leaderless.split_at(FIRST_PROBE_GROUPS.min(leaderless.len()));
    let (others, rest) = others.split_at(MAX_PROBE_GROUPS.min(others.len()));
    for batch in [first, others] {
        if !batch.is_empty() {
            probe_and_elect(shared, batch).await;
        }
    }
    let remaining: BTreeSet<GroupId> = rest.iter().map(|group| group.id).collect();
    probed.retain(|id| !remaining.contains(id));
    RoundOutcome { probed, remaining }
}

/// Sorts `groups` by urgency, and removes those whose election is in progress.
fn order_for_election(shared: &HostShared, groups: &mut Vec<Arc<Group>>) {
    groups.retain(|group| !group.state_machine.ballot.is_busy(|node| shared.is_up(node)));
    groups.sort_by_cached_key(|group| {
        let is_critical = group.detection == FailureDetection::Heartbeats;
        std::cmp::Reverse((is_critical, group.state_machine.last_used()))
    });
}

/// Steps down as leader of a group that has lost its majority.
async fn step_down(group: Arc<Group>) {
    let Some(term) = group.state_machine.elected_term() else { return };
    tracing::info!(
        group = group.state_machine.display_name.as_str(),
        term,
        "stepping down as leader: a majority of voters does not respond, or one has a later term"
    );
    group.state_machine.stop_proposing();
    // An error means that the group has stopped, which is reported to its state machine.
    drop(group.advance_term(term + 1).await);
    if group.state_machine.elected_term() != Some(term) {
        group.election.lock().quorum_lost_term = None;
    }
}

async fn probe_and_elect(shared: &Arc<HostShared>, groups: &[Arc<Group>]) {
    let link_changes = shared.links.change_count();
    let elections = plan_elections(shared, groups).await;
    for wave in elections.chunks(ELECTIONS_PER_WAVE) {
        hold_elections(shared, wave.to_vec(), link_changes).await;
        if shared.links.change_count() != link_changes {
            return;
        }
        elect_wanted(shared).await;
    }
}

/// Probes and elects one batch of wanted groups. The other groups continue afterwards, even if
/// these cannot get a leader.
async fn elect_wanted(shared: &Arc<HostShared>) {
    let link_changes = shared.links.change_count();
    let ids = shared.wanted.lock().ids();
    let mut groups: Vec<Arc<Group>> = ids.into_iter().filter_map(|id| shared.group(id)).collect();
    // A leader without a majority must step down first, which the next round does.
    groups.retain(|group| shared.is_leaderless(group) && !shared.has_lost_quorum(group));
    order_for_election(shared, &mut groups);
    groups.truncate(MAX_PROBE_GROUPS);
    let elections = plan_elections(shared, &groups).await;
    hold_elections(shared, elections, link_changes).await;
}

/// Probes `groups`, and returns those in which this node should campaign, with the term to exceed.
async fn plan_elections(shared: &Arc<HostShared>, groups: &[Arc<Group>]) -> Vec<(Arc<Group>, u64)> {
    let voters: Vec<Vec<NodeId>> = groups.iter().map(|group| group.voters()).collect();
    let votes: Vec<_> = groups.iter().map(|group| group.log.vote()).collect();
    for group in groups {
        group.election.lock().probe = ProbeValidity::Current;
    }
    let all_replies = probe_voters(shared, groups, &voters).await;
    let mut elections = Vec::new();
    for (((group, voters), replies), vote) in groups.iter().zip(&voters).zip(all_replies).zip(votes)
    {
        if group.log.vote() != vote {
            // The replies may predate an election, and acting on them could depose its winner.
            continue;
        }
        if let Some(above_term) = apply_probe_replies(shared, group, voters, &replies) {
            elections.push((Arc::clone(group), above_term));
        }
    }
    elections
}

/// Stops if connectivity changes, because the best candidates may then be different.
async fn hold_elections(shared: &HostShared, elections: Vec<(Arc<Group>, u64)>, link_changes: u64) {
    let elections = stream::iter(elections)
        .take_while(|_| std::future::ready(shared.links.change_count() == link_changes))
        .map(|(group, above_term)| campaign(shared, group, above_term));
    elections.buffer_unordered(MAX_CONCURRENT_ELECTIONS).collect::<()>().await;
}

/// Probes the other connected voters and returns their replies per group.
async fn probe_voters(
    shared: &Arc<HostShared>,
    groups: &[Arc<Group>],
    voters: &[Vec<NodeId>],
) -> Vec<Vec<(NodeId, LeaderProbeReply)>> {
    let mut probes: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
    for (index, voters) in voters.iter().enumerate() {
        let others = voters.iter().filter(|voter| **voter != shared.options.local_id);
        for voter in others.filter(|voter| shared.is_up(**voter)) {
            probes.entry(*voter).or_default().push(index);
        }
    }
    let send_probe = |(node, probed): (NodeId, Vec<usize>)| {
        let probed_groups = probed.iter().map(|index| &groups[*index]);
        let groups = probed_groups
            .map(|group| (group.address.get(), group.log.term(), group.applied()))
            .collect();
        let request = Request::LeaderProbe { groups }.encode();
        let response = shared.transport.request(node, request, PROBE_TIMEOUT);
        async move {
            let replies: Vec<LeaderProbeReply> = codec::decode(&response.await.ok()?).ok()?;
            (replies.len() == probed.len()).then_some((node, probed, replies))
        }
    };
    let mut responses: FuturesUnordered<_> = probes.into_iter().map(send_probe).collect();
    let mut all_replies: Vec<Vec<(NodeId, LeaderProbeReply)>> = vec![Vec::new(); groups.len()];
    let mut timeout = PROBE_TIMEOUT;
    while let Ok(Some(response)) = Types::timeout(timeout, responses.next()).await {
        let Some((node, probed, replies)) = response else { continue };
        for (index, reply) in probed.into_iter().zip(replies) {
            all_replies[index].push((node, reply));
        }
        timeout = NEXT_PROBE_RESPONSE_TIMEOUT;
    }
    all_replies
}

/// Acts on the probe replies for a group. If this node should campaign, returns the term to exceed.
fn apply_probe_replies(
    shared: &HostShared,
    group: &Group,
    voters: &[NodeId],
    replies: &[(NodeId, LeaderProbeReply)],
) -> Option<u64> {
    let term = group.log.term();
    let deferred_since = group.election.lock().deferred_since;
    let deferred_for = deferred_since.map_or(Duration::ZERO, |since| since.elapsed());
    let (id, local_id, last) = (group.id, shared.options.local_id, group.log.last());
    let planner = ElectionPlanner { group: id, local_id, term, last, voters, deferred_for };
    let plan = planner.decide(replies);
    let mut unverified_leader = None;
    if let Plan::Follow { leader, term } = plan {
        shared.on_leader_contact(group, leader, term, Sessionless);
        group.state_machine.on_leader(term, leader);
        // Checked after the contact is recorded, so that a session that closes later finds it.
        if group.election.lock().probe == ProbeValidity::Overtaken {
            let dropped = group.contact.lock().take_if(|contact| contact.source == Sessionless);
            unverified_leader = dropped.map(|contact| contact.leader);
        }
    }
    let is_leaderless = |reply: &&(NodeId, LeaderProbeReply)| {
        matches!(reply.1, LeaderProbeReply::Leaderless { .. })
    };
    let leaderless_peers = replies.iter().filter(is_leaderless).map(|(node, _)| *node).collect();
    let mut election = group.election.lock();
    election.unverified_leader = unverified_leader;
    election.last_decision = Some(DecisionInputs { term, last, leaderless_peers });
    match plan {
        Plan::Defer => _ = election.deferred_since.get_or_insert_with(Types::now),
        Plan::Campaign { above_term } => return Some(above_term),
        Plan::Follow { .. } | Plan::Wait => election.deferred_since = None,
    }
    None
}

/// Starts an election and waits up to [`ELECTION_SLOT_TIMEOUT`] for the outcome.
async fn campaign(shared: &HostShared, group: Arc<Group>, above_term: u64) {
    // Another candidate or a leader may have appeared since the probe.
    let is_busy = group.state_machine.ballot.is_busy(|node| shared.is_up(node));
    if is_busy || !shared.is_leaderless(&group) {
        return;
    }
    tracing::debug!(group = %group.id, above_term, "starting election");
    if group.campaign(above_term).await.is_err() {
        // The group has stopped, which is reported to its state machine.
        return;
    }
    let settled = async {
        let is_pending = || {
            group.state_machine.ballot.is_candidate()
                || group.state_machine.elected_term() != group.state_machine.leader_term()
        };
        while is_pending() && !shared.is_closed() {
            group.state_machine.ballot.changed.notified().await;
        }
    };
    drop(Types::timeout(ELECTION_SLOT_TIMEOUT, settled).await);
}

/// Wakes hibernating leaders, with limited concurrency, to replicate to a lagging `member`.
pub(crate) async fn catch_up(groups: Vec<Arc<Group>>, member: NodeId) {
    let catch_up_group = |group: Arc<Group>| async move {
        let Ok(instance) = group.wake().await else { return };
        let is_caught_up = |metrics: &openraft::RaftMetrics<Types>| {
            let matched =
                metrics.replication.as_ref().and_then(|all| all.get(&member.0).copied()?);
            matched.is_some_and(|id| Some(id.index) >= metrics.last_log_index)
                || metrics.running_state.is_err()
        };
        // After the timeout the group stays awake to finish, without delaying the other groups.
        let wait = instance.raft.wait(Some(CATCH_UP_SLOT_TIMEOUT));
        drop(wait.metrics(is_caught_up, "member caught up").await);
    };
    let catch_ups = stream::iter(groups).map(catch_up_group);
    catch_ups.buffer_unordered(MAX_CONCURRENT_ELECTIONS).collect::<()>().await;
}

impl HostShared {
    /// Returns whether `node` is connected or is this node.
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        node == self.options.local_id || self.links.generation(node).is_some()
    }

    /// Whether a majority of a group's voters is connected.
    pub(crate) fn has_majority(&self, group: &Group) -> bool {
        let membership = group.membership();
        let sets = membership.membership().get_joint_config();
        sets.iter()
            .all(|set| set.iter().filter(|node| self.is_up(NodeId(**node))).count() > set.len() / 2)
    }

    /// Returns whether this node lost its majority as leader and has not stepped down yet.
    fn has_lost_quorum(&self, group: &Group) -> bool {
        let elected_term = group.state_machine.elected_term();
        elected_term.is_some()
            && (group.election.lock().quorum_lost_term == elected_term || !self.has_majority(group))
    }

    /// Returns whether this node won the latest known election and is connected to a majority.
    pub(crate) fn is_leader(&self, group: &Group) -> bool {
        group.state_machine.elected_term().is_some() && !self.has_lost_quorum(group)
    }

    /// Returns whether this node should look for a leader of the group. Learners do so too: they
    /// may have missed their promotion, and only a probe wakes a hibernating leader.
    fn is_leaderless(&self, group: &Group) -> bool {
        !group.state_machine.has_failed()
            && !group.election.lock().is_paused
            && !self.is_leader(group)
            && self.live_leader(group).is_none()
            && group.is_member(self.options.local_id)
    }

    fn live_leader(&self, group: &Group) -> Option<NodeId> {
        self.vote_guard(group, &[]).live_leader(|node| self.links.generation(node))
    }

    /// Clears the leader contact when its session closes. The leader may open another session, be
    /// transferring leadership or have stopped, so the supervisor probes.
    pub(crate) fn on_session_closed(&self, group: &Group, leader: NodeId, session: u64) {
        if group.detection == FailureDetection::Heartbeats {
            return;
        }
        // Set before the contact is cleared: `apply_probe_replies` uses the opposite order, so one
        // of the two drops a contact that it records concurrently.
        group.election.lock().probe = ProbeValidity::Overtaken;
        let closed = group.contact.lock().take_if(|contact| {
            contact.leader == leader && [Session(session), Sessionless].contains(&contact.source)
        });
        if closed.is_some() {
            group.election.lock().unverified_leader = Some(leader);
            self.wakeup.check_group(group.id);
        }
    }

    /// Describes this node's view of the group's leader.
    pub(crate) fn probe_reply(&self, group: &Group) -> LeaderProbeReply {
        if group.state_machine.has_failed() {
            // A failed replica cannot take part until it is restarted.
            return LeaderProbeReply::Unknown;
        }
        let term = group.log.term();
        if self.is_leader(group) {
            return LeaderProbeReply::Leader { term };
        }
        if let Some(leader) = self.live_leader(group) {
            return LeaderProbeReply::Following { leader, term };
        }
        let (last, is_candidate) = (group.log.last(), group.state_machine.ballot.is_candidate());
        // An election that has begun, as in a leadership transfer, must be reported.
        let unverified_leader = group.election.lock().unverified_leader;
        let is_following = !is_candidate && group.log.vote().is_some_and(|vote| vote.committed);
        if is_following && unverified_leader.is_some_and(|leader| self.is_up(leader)) {
            return LeaderProbeReply::Unknown;
        }
        LeaderProbeReply::Leaderless { term, last, is_candidate }
    }

    /// Replies to a leader probe. Also wakes the supervisor for each group that is leaderless here,
    /// unless the probe adds nothing to the inputs of the last decision.
    pub(crate) fn handle_probe(
        &self,
        from: NodeId,
        groups: &[(GroupId, u64, Option<LogId>)],
    ) -> Vec<LeaderProbeReply> {
        let mut lagging = Vec::new();
        let mut reply_for = |(id, term, applied): &(GroupId, u64, Option<LogId>)| {
            let Some(group) = self.group_by_address(*id) else { return LeaderProbeReply::Unknown };
            // A leader does not send probes, so stop treating the sender as the leader. An open
            // append session is better evidence: it can overtake a probe sent before the election.
            group.contact.lock().take_if(|it| it.leader == from && it.source == Sessionless);
            group.election.lock().unverified_leader.take_if(|leader| *leader == from);
            // A hibernating leader sends nothing, so only this tells it of a later term.
            let elected_term = group.state_machine.elected_term();
            if elected_term.is_some_and(|elected| elected < *term) && group.voters().contains(&from)
            {
                group.election.lock().quorum_lost_term = elected_term;
                self.wakeup.check_group(group.id);
            }
            let reply = self.probe_reply(&group);
            if matches!(reply, LeaderProbeReply::Leader { .. })
                && group.needs_catch_up(from, *applied)
            {
                lagging.push(Arc::clone(&group));
            }
            if let LeaderProbeReply::Leaderless { term, last, .. } = reply {
                let election = group.election.lock();
                let is_known = |inputs: &DecisionInputs| {
                    inputs.term == term
                        && inputs.last == last
                        && inputs.leaderless_peers.contains(&from)
                };
                if !election.last_decision.as_ref().is_some_and(is_known) {
                    self.wakeup.check_group(group.id);
                }
            }
            reply
        };
        let replies = groups.iter().map(&mut reply_for).collect();
        if !lagging.is_empty() {
            drop(Types::spawn(catch_up(lagging, from)));
        }
        replies
    }
}
