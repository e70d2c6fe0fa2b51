//! The rules that find problems.
//!
//! Rules about traffic use ages, or counts over a minute. With slow traffic, the rate between two
//! samples alternates with 0, and the problem would appear and disappear.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use admin_api::body::federation::FederationStatus;
use admin_api::body::journals::JournalHealth;
use admin_api::cluster_stats::{ClusterStats, NodeInfo, NodeNames, QueueInfo, QueuePlacement};
use admin_api::links::LinkStatus;
use admin_api::member_health::{ClusterHealth, MemberHealth};
use admin_api::set_aside;
use admin_api::view::consumer::{ConsumerActivity, ConsumerInfo};
use admin_api::view::discards::SeriesReport;
use admin_api::view::node::{FillingQueue, ListenerCertificates, NodeStats, RemoteNodeStatus};
use admin_api::view::queue::{QueueState, QueueStats};
use journal_activation::status::NodeCopies;
use metadata::effective::QueueSettings;
use metadata::objects::member::MemberStage;
use metadata::objects::parameter::RESTORE_PARAMETER;
use metadata::objects::queue::{Location, Queue};
use metadata::state::State;
use model::balance::Exit;
use model::flow::FlowReason;
use model::holders::Report;
use model::id::QueueId;

use super::backlog::{self, Throughput};
use super::kind::ProblemKind;
use super::{Findings, ProblemExample, copies, discards, scheduling};
use crate::journals::{JournalInfo, JournalMember};

pub(super) const MINUTE_MS: u64 = 60_000;
pub(super) const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
/// A queue without consumers is reported from this many ready messages.
const MIN_BACKLOG: u64 = 10;
/// The age of the oldest message from which it is reported, so that consumers can restart.
const MIN_BACKLOG_AGE_MS: u64 = MINUTE_MS;
/// A backlog no longer counts as growing once the queue has been unused for this long.
const MAX_BACKLOG_IDLE_MS: u64 = 60 * MINUTE_MS;
/// How long a delivery may stay unacknowledged, unless a consumer has a longer timeout.
const MAX_UNSETTLED_AGE_MS: u64 = 5 * MINUTE_MS;
/// How long a delayed message may be due. Longer than a failover of its target queue.
const MAX_OVERDUE_MS: u64 = MINUTE_MS;
/// Larger than the error with which nodes measure the difference between their clocks.
const MIN_CLOCK_DIFFERENCE_MS: u64 = 5000;
/// Shorter than the 30 days at which certificates are commonly renewed.
const CERTIFICATE_NOTICE_MS: u64 = 14 * DAY_MS;

/// The state of the cluster as one node sees it.
#[derive(Debug)]
pub(crate) struct Facts {
    /// Milliseconds since the Unix epoch.
    pub(crate) now_ms: u64,
    pub(crate) state: Arc<State>,
    /// The queues to examine, each with its target size.
    pub(crate) queues: Vec<(Arc<Queue>, u64)>,
    pub(crate) names: NodeNames,
    pub(crate) local: NodeStats,
    pub(crate) others: Vec<RemoteNodeStatus>,
    /// Empty if the local node failed to report in time.
    pub(crate) stats: ClusterStats,
    pub(crate) health: ClusterHealth,
    pub(crate) lost_members: BTreeSet<QueueId>,
    pub(crate) copies: Vec<NodeCopies>,
    pub(crate) shovels: Vec<LinkStatus>,
    pub(crate) failing_links: Vec<FederationStatus>,
    /// The merged series that [`discards::query`] selects, newest first.
    pub(crate) discards: Vec<SeriesReport>,
    /// Only for queues that have a backlog and enough history.
    pub(crate) throughput: BTreeMap<QueueId, [Throughput; 2]>,
}

impl Facts {
    /// The report of a node, if it responded.
    fn report(&self, node: &str) -> Option<&NodeInfo> {
        // The metadata has no name for a node that has yet to register.
        let has_name = |info: &&NodeInfo| info.stats.as_ref().is_some_and(|own| own.name == node);
        self.stats.nodes.get(node).or_else(|| self.stats.nodes.values().find(has_name))
    }

    fn node_stats(&self, node: &str) -> Option<&NodeStats> {
        self.report(node)?.stats.as_ref()
    }

    /// Whether so many metadata voters have lost their data that the rest is no majority.
    fn is_majority_wiped(&self) -> bool {
        let is_wiped = |node| {
            let name = self.names.name_of(node);
            self.state.node(node).is_some_and(|record| record.lost)
                || self.others.iter().any(|other| other.is_wiped && other.name == name)
        };
        let wiped = self.health.voters(None).filter(|(node, _)| is_wiped(*node)).count();
        wiped > 0 && wiped * 2 >= self.health.voters(None).count()
    }

    /// The problem of one of `nodes` that explains why it does not do its work.
    fn failure_of<'a>(&self, nodes: impl IntoIterator<Item = &'a str>) -> Option<ProblemKind> {
        let failure = |node: &str| {
            let other = self.others.iter().find(|other| other.name == node)?;
            if other.is_wiped {
                // A warning must not hide critical problems among its consequences.
                self.is_majority_wiped().then_some(ProblemKind::NodeWiped)
            } else if other.running {
                self.report(node).is_none().then_some(ProblemKind::NodeUnresponsive)
            } else {
                Some(ProblemKind::NodeUnreachable)
            }
        };
        nodes.into_iter().filter_map(failure).min()
    }

    /// Like [`Self::failure_of`], for the nodes that store a queue.
    fn failure_of_queue_nodes(&self, queue: &Queue) -> Option<ProblemKind> {
        let nodes = self.state.storing_nodes(queue);
        self.failure_of(nodes.into_iter().map(|node| self.names.name_of(node)))
    }
}

/// Applies all rules.
pub(crate) fn evaluate(facts: &Facts) -> Findings {
    let mut findings = Findings::default();
    check_alarms(facts, &mut findings);
    check_nodes(facts, &mut findings);
    check_metadata(facts, &mut findings);
    check_journals(facts, &mut findings);
    super::links::check(facts, &mut findings);
    discards::check(facts, &mut findings);
    for (queue, target) in &facts.queues {
        if let Some(info) = facts.stats.queues.get(&queue.id) {
            check_queue(facts, queue, *target, info, &mut findings);
        }
    }
    findings
}

/// The node and resource (`memory` or `disk`) of each active alarm.
pub(crate) fn active_alarms<'a>(
    local: &'a NodeStats,
    others: &'a [RemoteNodeStatus],
) -> Vec<(&'a str, &'static str)> {
    let local = (local.name.as_str(), local.memory_alarm, local.disk_alarm);
    let others =
        others.iter().map(|other| (other.name.as_str(), other.memory_alarm, other.disk_alarm));
    let all = [local].into_iter().chain(others).flat_map(|(node, memory, disk)| {
        [memory.then_some((node, "memory")), disk.then_some((node, "disk"))]
    });
    all.flatten().collect()
}

/// Whether a member's node has left the cluster or lost the member's data. `lost` holds the queues
/// for which a node has reported such a loss.
pub(crate) fn has_lost_member(state: &State, queue: &Queue, lost: &BTreeSet<QueueId>) -> bool {
    lost.contains(&queue.id)
        || queue.members.iter().any(|member| {
            member.stage == MemberStage::Lost
                || state.node(member.node).is_none_or(|node| node.lost)
        })
}

pub(super) fn alarm_kind(resource: &str) -> ProblemKind {
    if resource == "memory" { ProblemKind::MemoryAlarm } else { ProblemKind::DiskAlarm }
}

fn check_alarms(facts: &Facts, findings: &mut Findings) {
    for vhost in &facts.local.full_vhosts {
        let cause = "The messages of the virtual host have reached its max-storage-bytes.";
        let example = ProblemExample { vhost: Some(vhost.clone()), ..ProblemExample::named(vhost) };
        findings.add(ProblemKind::StorageAlarm, cause, example);
    }
    for (node, resource) in active_alarms(&facts.local, &facts.others) {
        let is_memory = resource == "memory";
        let usage = match facts.node_stats(node) {
            None => String::new(),
            Some(stats) if is_memory => format!(
                " It uses {} MiB, and the limit is {} MiB.",
                stats.memory_used >> 20,
                stats.memory_limit >> 20
            ),
            Some(stats) => format!(
                " {} MiB are free. The alarm is raised below {} MiB, or when a journal cannot \
                 create a segment.",
                stats.disk_free >> 20,
                stats.disk_free_limit >> 20
            ),
        };
        let kind = alarm_kind(resource);
        let cause = format!("Publishes that need {node} are blocked: it is low on {resource}.");
        let held = if is_memory {
            String::new()
        } else {
            describe_saved(&facts.copies, node) + &describe_without_majority(facts, node)
        };
        findings.add(kind, format!("{cause}{usage}{held}"), ProblemExample::named(node));
        let cause = "A resource alarm is in effect.";
        findings.add(ProblemKind::PublishersBlocked, cause, ProblemExample::default());
    }
}

/// Returns a sentence about the queues on `node` that have no majority, or nothing if it has none.
fn describe_without_majority(facts: &Facts, node: &str) -> String {
    let queues = facts.queues.iter().filter(|(queue, _)| {
        let info = facts.stats.queues.get(&queue.id);
        queue.members.iter().any(|member| facts.names.name_of(member.node) == node)
            && info.is_some_and(|info| info.stats.state != QueueState::Running)
            && explain_missing_leader(facts, queue).0 == ProblemKind::QueueNoMajority
    });
    match queues.count() {
        0 => String::new(),
        count => format!(" Queues on this node that have no majority: {count}."),
    }
}

/// Returns a sentence about the saved journal copies on `node`, or nothing if it has none.
fn describe_saved(reports: &[NodeCopies], node: &str) -> String {
    let copies = reports.iter().filter(|report| report.node == node).flat_map(|own| &own.copies);
    let bytes: u64 = copies.flat_map(|copy| &copy.saved).map(|saved| saved.bytes).sum();
    if bytes == 0 {
        return String::new();
    }
    format!(
        " Saved copies of journal pairs take {} MiB in journals/*/saved; see 'Returning nodes' in \
         docs/journal-pairs.md.",
        bytes.div_ceil(1 << 20)
    )
}

fn check_nodes(facts: &Facts, findings: &mut Findings) {
    let local = facts.local.name.as_str();
    let has_reports = !facts.stats.nodes.is_empty();
    if !has_reports {
        let cause = format!("{local} did not collect statistics in time; this list is incomplete.");
        findings.add(ProblemKind::NodeUnresponsive, cause, ProblemExample::named(local));
    }
    // Without metadata, this node cannot tell which of the others are wiped and which are new.
    let is_empty = facts.state.nodes().next().is_none();
    let member = facts.others.iter().find(|other| is_empty && other.has_cluster);
    if let Some(RemoteNodeStatus { name, .. }) = member {
        let cause = format!(
            "{local} is wiped or new, and has not joined yet. To see whether the cluster has lost \
             its majority, run `leveretctl doctor` on {name}."
        );
        findings.add(ProblemKind::NodeRejoining, cause, ProblemExample::named(local));
    }
    for RemoteNodeStatus { name, running, is_wiped, error, .. } in &facts.others {
        if !running {
            let cause = format!("Down, or cut off from {local}.");
            let object = ProblemExample { detail: error.clone(), ..ProblemExample::named(name) };
            findings.add(ProblemKind::NodeUnreachable, cause, object);
        } else if *is_wiped && facts.is_majority_wiped() {
            let cause = "Cannot rejoin: half or more of the metadata voters have lost their data.";
            findings.add(ProblemKind::NodeWiped, cause, ProblemExample::named(name));
        } else if *is_wiped {
            let cause = "Connected without its previous data, and has not rejoined yet.";
            findings.add(ProblemKind::NodeRejoining, cause, ProblemExample::named(name));
        } else if has_reports && member.is_none() && facts.report(name).is_none() {
            let cause = "Connected, but did not send statistics in time.";
            findings.add(ProblemKind::NodeUnresponsive, cause, ProblemExample::named(name));
        }
    }
    let nodes = facts.stats.nodes.values().filter_map(|info| info.stats.as_ref());
    for stats in nodes.filter(|stats| !stats.broken_links.is_empty()) {
        let (name, peers) = (&stats.name, stats.broken_links.join(", "));
        let cause = format!("{name} is not ready, because it cannot reach running nodes: {peers}.");
        findings.add(ProblemKind::LinkBroken, cause, ProblemExample::named(name));
    }
    for node in facts.state.nodes() {
        if facts.health.node(node.id) == MemberHealth::DiskStalled {
            let name = facts.names.name_of(node.id);
            let cause = format!("Writes to the journal of {name} make no progress.");
            findings.add(ProblemKind::DiskStalled, cause, ProblemExample::named(name));
        }
    }
    for stats in facts.stats.nodes.values().filter_map(|info| info.stats.as_ref()) {
        check_node_stats(stats, facts.now_ms, findings);
    }
}

/// Describes by how much a clock is ahead of another, unless the difference is small.
fn clock_difference(ahead_ms: i64) -> Option<String> {
    let (ms, side) = (ahead_ms.unsigned_abs(), if ahead_ms > 0 { "ahead of" } else { "behind" });
    (ms >= MIN_CLOCK_DIFFERENCE_MS).then(|| format!("{} s {side}", ms / 1000))
}

/// A cause names the node, so that each node gets its own problem and command. Those of capacities
/// do not, because all nodes report the same declared objects.
pub(super) fn check_node_stats(stats: &NodeStats, now_ms: u64, findings: &mut Findings) {
    let name = stats.name.as_str();
    for FillingQueue { vhost, name: queue, reason, bytes, is_held } in &stats.filling_queues {
        let resource = if *reason == FlowReason::MemoryShortage { "memory" } else { "disk space" };
        let (kind, effect) = if *is_held {
            (ProblemKind::QueueBlocked, "The rest is kept for other queues.")
        } else {
            (ProblemKind::QueueFillingNode, "Queues that keep growing get blocked.")
        };
        let example = ProblemExample { vhost: Some(vhost.clone()), ..ProblemExample::named(queue) };
        let example = example.with_detail(format!("takes {} MiB", bytes.div_ceil(1 << 20)));
        findings.add(kind, format!("{name} is running out of {resource}. {effect}"), example);
    }
    let mut add =
        |kind: ProblemKind, cause: String| findings.add(kind, cause, ProblemExample::named(name));
    if stats.draining {
        add(ProblemKind::NodeDrained, format!("{name} accepts no clients and gets no new queues."));
    }
    if stats.shovels_suspended {
        add(ProblemKind::ShovelsSuspended, format!("{name} runs no shovels."));
    }
    if let Some(skew) = clock_difference(stats.clock_skew_ms) {
        add(ProblemKind::ClockSkew, format!("The system clock of {name} is {skew} the cluster's."));
    }
    if let Some(change) = clock_difference(stats.clock_correction_ms) {
        let cause = format!("The wall-clock time is {change} the time of the queues on {name}.");
        add(ProblemKind::ClockChanged, cause);
    }
    if let Some(loss) = &stats.journal_loss {
        add(ProblemKind::JournalDamaged, format!("{name} reports: {loss}."));
    }
    // AMQP connections are refused well before the descriptors run out.
    let percent = |used: u64, limit: u64| used.saturating_mul(100).checked_div(limit).unwrap_or(0);
    let files = (percent(stats.fd_used, stats.fd_total), stats.fd_used, "open files");
    let sockets = percent(stats.sockets_used, stats.amqp_socket_limit);
    let (share, used, resource) = files.max((sockets, stats.sockets_used, "AMQP connections"));
    let kind = match share {
        0..80 => None,
        80..98 => Some(ProblemKind::FileDescriptorsLow),
        _ => Some(ProblemKind::FileDescriptorsExhausted),
    };
    if let Some(kind) = kind {
        let limit = stats.fd_total;
        add(
            kind,
            format!("{name} has {used} {resource}, {share}% of what {limit} descriptors allow."),
        );
    }
    for cause in stats.capacities.iter().filter_map(Report::describe) {
        add(ProblemKind::CapacityLow, cause);
    }
    for ListenerCertificates { listener, chain, authorities } in &stats.certificates {
        // A chain needs all its certificates, whereas one valid authority may be enough.
        let files = [
            (chain, chain.expires_at_ms.iter().min()),
            (authorities, authorities.expires_at_ms.iter().max()),
        ];
        for (file, usable_until) in files {
            let Some(&first) = file.expires_at_ms.iter().min() else { continue };
            if first > now_ms.saturating_add(CERTIFICATE_NOTICE_MS) {
                continue;
            }
            let kind = if usable_until.is_some_and(|at| *at <= now_ms) {
                ProblemKind::CertificateExpired
            } else {
                ProblemKind::CertificateExpiring
            };
            let expiry = match first.checked_sub(now_ms) {
                Some(remaining @ 1..) => format!("expires in {}", format_duration(remaining)),
                _ => "has expired".to_owned(),
            };
            let path = file.path.as_ref().map(|path| path.display().to_string());
            let (path, protocol) = (path.unwrap_or_default(), &listener.protocol);
            add(
                kind,
                format!("A certificate of the {protocol} listener of {name} {expiry}: {path}"),
            );
        }
    }
}

fn check_metadata(facts: &Facts, findings: &mut Findings) {
    if facts.state.global_parameter(RESTORE_PARAMETER).is_some() {
        let cause = "A part of the backup may be missing. Shovels do not run, and backups fail.";
        findings.add(ProblemKind::RestoreUnfinished, cause, ProblemExample::default());
    }
    let voters = facts.health.voters(None).count();
    let down = facts.health.voters(None).filter(|(_, voter)| voter.health == MemberHealth::Down);
    let missing: Vec<&str> = down.map(|(node, _)| facts.names.name_of(node)).collect();
    let running = voters - missing.len();
    if running * 2 <= voters {
        // The names of the voters are in the metadata.
        let cause = if facts.state.nodes().next().is_none() {
            format!(
                "{} has no metadata yet, and sees no majority. Ask another node.",
                facts.local.name
            )
        } else {
            format!(
                "Declarations and other changes fail: {running} of {voters} voters are running. \
                 Missing: {}.",
                missing.join(", ")
            )
        };
        let (root, object) = (facts.failure_of(missing), ProblemExample::default());
        findings.add_consequence(root, ProblemKind::MetadataNoMajority, cause, object);
        return;
    }
    if facts.state.supported_versions().map(|(_, max)| max).min() > Some(facts.state.version()) {
        let cause = copies::explain_pending_upgrade(facts);
        findings.add(ProblemKind::UpgradeNotFinalised, cause, ProblemExample::default());
    }
    let nodes = facts.stats.nodes.values().filter_map(|info| info.stats.as_ref());
    for NodeStats { name, .. } in nodes.filter(|stats| !stats.metadata_current) {
        let cause = format!(
            "{name} cannot confirm that it has every change. It is not ready, and nacks publishes."
        );
        findings.add(ProblemKind::MetadataOutdated, cause, ProblemExample::named(name));
    }
}

fn check_journals(facts: &Facts, findings: &mut Findings) {
    for journal in facts.state.journals() {
        let info = JournalInfo::new(&facts.state, &facts.names, &facts.copies, journal);
        let kind = match info.health() {
            JournalHealth::Healthy => continue,
            JournalHealth::Degraded if info.members.iter().any(JournalMember::needs_operator) => {
                ProblemKind::JournalCopyBlocked
            }
            JournalHealth::Degraded => ProblemKind::JournalOutOfSync,
            JournalHealth::Starting | JournalHealth::Down => ProblemKind::JournalNotServed,
        };
        let reason = |member: &JournalMember| {
            info.wait_reason(member).map(|reason| format!("{}: {reason}.", member.name))
        };
        let reasons: Vec<String> = info.members.iter().filter_map(reason).collect();
        let object = ProblemExample::named(&journal.name).with_detail(info.summary());
        let root = facts.failure_of(info.members.iter().map(|member| &*member.name));
        findings.add_consequence(root, kind, reasons.join(" "), object);
    }
}

fn check_queue(
    facts: &Facts,
    queue: &Queue,
    target: u64,
    info: &QueueInfo,
    findings: &mut Findings,
) {
    if info.stats.state != QueueState::Running {
        let (kind, cause) = explain_outage(facts, queue, &info.placement);
        let root = facts.failure_of_queue_nodes(queue);
        findings.add_consequence(root, kind, cause, ProblemExample::queue(queue));
        return;
    }
    if queue.has_raft_group() {
        check_members(facts, queue, target, findings);
    }
    copies::check(facts, queue, target, findings);
    if queue.delayed_exchange.is_some() {
        if let Some(detail) = overdue_messages(&info.stats, facts.now_ms) {
            let cause = "Messages of a delayed exchange are due, but their target queues have not \
                         confirmed them.";
            let object = ProblemExample::queue(queue).with_detail(detail);
            findings.add(ProblemKind::DelayedMessagesOverdue, cause, object);
        }
        return;
    }
    if queue.is_set_aside_store() {
        if info.stats.ready > 0 {
            let cause = "These messages could not be delivered, and no application or operator has \
                         chosen to discard them.";
            // Without a detail, the store has only replies, which may turn out to need no report.
            let mut object = ProblemExample::queue(queue);
            let unresolved = set_aside::unresolved(&info.stats);
            object.detail = (unresolved > 0).then(|| format!("{unresolved} messages"));
            findings.add(ProblemKind::MessagesSetAside, cause, object);
        }
        if set_aside::is_nearly_full(&info.stats, &facts.state.effective_queue(queue)) {
            let cause = "The store has reached a fifth of a limit. From a quarter, messages may \
                         have to wait in their sources, and the oldest messages without a source \
                         are discarded.";
            let evicted =
                info.stats.balance.as_ref().map_or(0, |it| it.left[Exit::MaxLen as usize]);
            let object =
                ProblemExample::queue(queue).with_detail(format!("{evicted} discarded so far"));
            findings.add(ProblemKind::SetAsideStoreFull, cause, object);
        }
        return;
    }
    if queue.is_retained_store() {
        let (limits, stats) = (facts.state.effective_queue(queue), &info.stats);
        let is_near = |used, limit: Option<u64>| limit.is_some_and(|max| used >= max - max / 5);
        if is_near(stats.ready, limits.max_length) || is_near(stats.ready_bytes, limits.max_bytes) {
            let cause =
                "The store has reached 80% of a limit, at which it refuses further messages.";
            let detail = format!("{} topics, {} bytes", stats.ready, stats.ready_bytes);
            let object = ProblemExample::queue(queue).with_detail(detail);
            findings.add(ProblemKind::RetainedStoreFull, cause, object);
        }
        return;
    }
    if let Some(missed @ 1..) = info.stats.stream.map(|stream| stream.max_missed) {
        let cause = "Retention has removed messages that a consumer with a tracked offset had not \
                     acknowledged.";
        let object = ProblemExample::queue(queue).with_detail(format!("{missed} missed"));
        findings.add(ProblemKind::StreamMessagesMissed, cause, object);
    }
    for (argument, advice) in facts.state.ignored_arguments(queue) {
        let object = ProblemExample::queue(queue).with_detail(format!("{argument}: {advice}"));
        findings.add(
            ProblemKind::ArgumentIgnored,
            "An argument of the queue has no effect.",
            object,
        );
    }
    // A stream retains its messages whether or not they were consumed, and no client holds them.
    if !queue.kind.capabilities().destructive_reads {
        return;
    }
    let settings = facts.state.effective_queue(queue);
    scheduling::check(queue, &settings.scheduling, &info.stats, facts.now_ms, findings);
    // An offline MQTT session has no consumers by design, nor has a queue that expires into another.
    let expires_into_queue = settings.ttl.is_some() && settings.dead_letter_exchange.is_some();
    if let Some(detail) = unconsumed_backlog(&info.stats, facts.now_ms)
        && !expires_into_queue
        && !queue.name.starts_with(model::mqtt::SESSION_QUEUE_PREFIX)
    {
        let cause = "Messages are waiting in a queue that is in use but has no consumers.";
        let object = ProblemExample::queue(queue).with_detail(detail);
        findings.add(ProblemKind::QueueWithoutConsumers, cause, object);
    }
    let mut root = None;
    if let Some((id, count)) = info.stats.redelivery_loop {
        let cause = "Consumers keep requeueing the same message, or disconnect while they hold it.";
        let detail = format!("message {id} was requeued {count} times");
        let kind = *root.insert(ProblemKind::MessageRedeliveredInLoop);
        findings.add(kind, cause, ProblemExample::queue(queue).with_detail(detail));
    }
    if let Some((kind, cause, detail)) = diagnose_consumers(facts, queue, &settings, info) {
        let object = ProblemExample::queue(queue).with_detail(detail);
        findings.add_consequence(root, kind, cause, object);
    }
}

/// Returns the kind, cause and detail if a consumer is stuck or the consumers are too slow.
fn diagnose_consumers(
    facts: &Facts,
    queue: &Queue,
    settings: &QueueSettings,
    QueueInfo { stats, consumers, .. }: &QueueInfo,
) -> Option<(ProblemKind, &'static str, String)> {
    if let Some(detail) = stuck_delivery(stats, consumers, facts.now_ms) {
        let cause = "A client holds a message without acknowledging or rejecting it.";
        return Some((ProblemKind::ConsumerStuck, cause, detail));
    }
    let throughput = facts.throughput.get(&queue.id)?;
    let detail = backlog::describe(stats, settings, throughput, consumers, facts.now_ms)?;
    let cause = "Messages keep arriving faster than they are consumed.";
    Some((ProblemKind::ConsumersTooSlow, cause, detail))
}

fn explain_outage(
    facts: &Facts,
    queue: &Queue,
    placement: &QueuePlacement,
) -> (ProblemKind, String) {
    let node = &placement.node;
    match queue.location() {
        // Only monitoring users may see which journal it is.
        Location::Pair(_) => {
            let cause = "The journal that stores the messages has no active node.";
            (ProblemKind::QueueUnavailable, cause.to_owned())
        }
        Location::Node(_) => {
            (ProblemKind::QueueUnavailable, format!("The home node {node} does not respond."))
        }
        Location::RaftGroup => explain_missing_leader(facts, queue),
    }
}

/// Counts the voters of the Raft group, which can be fewer than the recorded members.
fn explain_missing_leader(facts: &Facts, queue: &Queue) -> (ProblemKind, String) {
    let voters = || facts.health.voters(Some(queue.id));
    let size = voters().count();
    if size == 0 {
        let members: Vec<&str> = queue.nodes().map(|node| facts.names.name_of(node)).collect();
        let cause = format!("No running member has the log. Members: {}.", members.join(", "));
        return (ProblemKind::QueueNoMajority, cause);
    }
    let mut missing = Vec::new();
    for (node, voter) in voters() {
        let reason = match voter.health {
            MemberHealth::Ready | MemberHealth::Lagging => continue,
            MemberHealth::Down if facts.health.node(node) == MemberHealth::Down => "",
            MemberHealth::Down => " (its node runs, but the member is lost or has failed)",
            MemberHealth::DiskFull => " (its disk is full)",
            MemberHealth::DiskStalled => " (its disk is stalled)",
        };
        missing.push(format!("{}{reason}", facts.names.name_of(node)));
    }
    let available = size - missing.len();
    if available * 2 > size {
        let cause = "A majority of the voters is running, but no leader responds.";
        return (ProblemKind::QueueNoLeader, cause.to_owned());
    }
    missing.sort_unstable();
    let cause =
        format!("{available} of {size} voters are available. Missing: {}.", missing.join(", "));
    (ProblemKind::QueueNoMajority, cause)
}

fn check_members(facts: &Facts, queue: &Queue, target: u64, findings: &mut Findings) {
    let object = || ProblemExample::queue(queue);
    let has_lost = has_lost_member(&facts.state, queue, &facts.lost_members);
    if has_lost {
        let cause = "The node of a member was forgotten or has lost the member's data.";
        findings.add(ProblemKind::QueueMemberLost, cause, object());
    }
    for node in queue.nodes().filter(|node| facts.state.node(*node).is_some_and(|node| !node.lost))
    {
        let name = facts.names.name_of(node);
        let voter = facts.health.voter(queue.id, node);
        if facts.report(name).is_none() {
            let (root, cause) = (facts.failure_of([name]), format!("{name} does not respond."));
            findings.add_consequence(root, ProblemKind::QueueMemberDown, cause, object());
        } else if facts.node_stats(name).is_some_and(|own| own.damaged_queues.contains(&queue.id.0))
        {
            let cause = format!("The member on {name} has unreadable records.");
            findings.add(ProblemKind::QueueMemberDamaged, cause, object());
        } else if !has_lost && facts.health.is_down(queue.id, node) {
            let cause = format!("The member on {name} has failed or has not started yet.");
            findings.add(ProblemKind::QueueMemberDown, cause, object());
        } else if let Some(voter) = voter.filter(|voter| voter.health == MemberHealth::Lagging) {
            let cause = format!("The member on {name} lacks entries committed seconds ago.");
            let detail = format!("{} entries behind", voter.lag);
            findings.add(ProblemKind::QueueMemberLagging, cause, object().with_detail(detail));
        }
    }
    if is_below_target(&facts.state, queue, target) {
        let cause = format!(
            "The size is {}, and the target is {target}. {} nodes can host members.",
            queue.members.len(),
            facts.state.storing_node_count()
        );
        findings.add(ProblemKind::QueueBelowTarget, cause, object());
    }
}

/// The default target is three, which is no reason to report every queue of a single node.
pub(super) fn is_below_target(state: &State, queue: &Queue, target: u64) -> bool {
    (queue.members.len() as u64) < target && state.storing_node_count() > 1
}

/// Describes the backlog of a queue that is in use but has no consumers.
pub(super) fn unconsumed_backlog(stats: &QueueStats, now_ms: u64) -> Option<String> {
    let age_ms = now_ms.saturating_sub(stats.oldest_ready_ms?);
    let idle_ms = stats.idle_since_ms.map_or(0, |since| now_ms.saturating_sub(since));
    let is_growing = stats.counters.publish > 0 && idle_ms < MAX_BACKLOG_IDLE_MS;
    (stats.consumers == 0
        && !stats.is_held_by_limit()
        && stats.ready >= MIN_BACKLOG
        && age_ms >= MIN_BACKLOG_AGE_MS
        && is_growing)
        .then(|| format!("{} ready, the oldest for {}", stats.ready, format_duration(age_ms)))
}

/// Describes the unacknowledged messages of a queue if one has been held for too long.
pub(super) fn stuck_delivery(
    stats: &QueueStats,
    consumers: &[ConsumerInfo],
    now_ms: u64,
) -> Option<String> {
    let age_ms = now_ms.saturating_sub(stats.oldest_unsettled_ms.unwrap_or(now_ms));
    let timeouts = consumers.iter().filter_map(|consumer| consumer.timeout_ms);
    if age_ms >= timeouts.fold(MAX_UNSETTLED_AGE_MS, u64::max) {
        let age = format_duration(age_ms);
        let mut parts = vec![format!("{} unacknowledged, the oldest for {age}", stats.unsettled)];
        let holders = consumers.iter().filter(|consumer| consumer.unsettled > Some(0));
        let largest = holders.max_by_key(|consumer| consumer.unsettled);
        parts.extend(largest.map(backlog::describe_consumer));
        return Some(parts.join("; "));
    }
    let suspended =
        consumers.iter().find(|consumer| consumer.activity == ConsumerActivity::TimedOut)?;
    Some(format!("consumer '{}' is suspended after a timeout", suspended.tag))
}

/// Describes the due messages of a delay queue if a target queue has confirmed none for too long.
pub(super) fn overdue_messages(stats: &QueueStats, now_ms: u64) -> Option<String> {
    let age_ms = now_ms.saturating_sub(stats.forwarding_stalled_ms?);
    (stats.dead_letters > 0 && age_ms >= MAX_OVERDUE_MS)
        .then(|| format!("{} due, stalled for {}", stats.dead_letters, format_duration(age_ms)))
}

pub(super) fn format_duration(millis: u64) -> String {
    match millis / MINUTE_MS {
        0 => format!("{} s", millis / 1000),
        minutes @ 1..120 => format!("{minutes} min"),
        minutes @ 120..2880 => format!("{} hours", minutes / 60),
        _ => format!("{} days", millis / DAY_MS),
    }
}
