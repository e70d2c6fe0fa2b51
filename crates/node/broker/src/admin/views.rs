//! Converts node state to the types that the HTTP API and the metrics expose.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use admin_api::view::node::{
    CertificateFile, ClusterLink, Listener, ListenerCertificates, NodeStats, RemoteNodeStatus,
};
use admin_api::view::queue::{QueueState, QueueStats};
use admin_api::view::report::ExchangeReport;
use cluster::admission::HandshakeInfo;
use metadata::objects::Name;
use metadata::objects::exchange::ExchangeKind;
use model::address::qualified_node_name;
use model::counters::{
    AuthCounters, ByteCounters, ChurnCounters, ExchangeCounters, GlobalCounters, MessageCounters,
    MessageSizes, QueueExchangeCounter,
};
use model::gauges::QueueSums;
use model::scheduling::GroupTotals;
use model::time::Timestamp;
use queue_shard::totals::Counters;
use queue_shard::view::QueueView;
use runtime::clock;

use crate::limits::usage;
use crate::node::{BoundListener, Node};

/// A queue that has been unused for this long is reported as idle.
const IDLE_THRESHOLD_MS: u64 = 10_000;

pub(super) fn queue_stats(view: &QueueView, now: Timestamp) -> QueueStats {
    let QueueSums { persistent, persistent_bytes, consumer_capacity, memory, .. } =
        view.gauges(now).sums;
    let idle = now.0.saturating_sub(view.last_used_at) >= IDLE_THRESHOLD_MS;
    // Whole seconds, because an entry that is still being committed can end a wait slightly before
    // `now`, and a counter must not decrease.
    let limited_seconds = view.limited_time.totals(now).map(|total| total.0 / 1000);
    QueueStats {
        ready: view.ready,
        unsettled: view.unsettled,
        ready_bytes: view.ready_bytes,
        unsettled_bytes: view.unsettled_bytes,
        ready_by_priority: view.ready_by_priority.clone(),
        delayed: view.delayed,
        delayed_bytes: view.delayed_bytes,
        dead_letters: view.dead_letters,
        dead_letter_bytes: view.dead_letter_bytes,
        deduplication_keys: view.deduplication_keys,
        duplicates: view.duplicates,
        evicted: view.evicted,
        balance: view.balance,
        waiting_for: view.waiting_for,
        limited_seconds: limited_seconds.iter().any(|total| *total > 0).then_some(limited_seconds),
        groups: view.groups.map(|groups| GroupTotals {
            blocked_since: groups.blocked_since.map(|at| Timestamp(clock::to_wall_time(at.0))),
            ..groups
        }),
        recent_without_key: view.recent_without_key,
        counters_id: view.counters_id,
        persistent,
        persistent_bytes,
        in_memory: view.in_memory,
        in_memory_bytes: view.in_memory_bytes,
        consumers: view.consumers.len() as u64,
        consumer_capacity: f64::from(u16::try_from(consumer_capacity).unwrap_or(0)) / 1000.0,
        memory,
        idle_since_ms: idle.then(|| clock::to_wall_time(view.last_used_at)),
        state: QueueState::Running,
        counters: queue_counters(&view.counters),
        conversion_percent: view.conversion_percent,
        head_message_timestamp: view.head_timestamp.get(),
        oldest_ready_ms: view.oldest_ready_at.map(clock::to_wall_time),
        redelivery_loop: view.redelivery_loop,
        oldest_unsettled_ms: view.oldest_unsettled_at.map(clock::to_wall_time),
        forwarding_stalled_ms: view.forwarding_stalled_at.map(clock::to_wall_time),
        commit_latency: view.commit_latency.map(|latency| latency.as_secs_f64()),
        stream: view.stream.map(|mut stream| {
            stream.first_timestamp_ms = stream.first_timestamp_ms.map(clock::to_wall_time);
            stream
        }),
    }
}

fn queue_counters(counters: &Counters) -> MessageCounters {
    MessageCounters {
        publish: counters.enqueued,
        deliver: counters.delivered,
        deliver_no_ack: counters.delivered_no_ack,
        get: counters.gets,
        get_no_ack: counters.gets_no_ack,
        get_empty: counters.gets_empty,
        redeliver: counters.redelivered,
        ack: counters.acknowledged,
        disk_reads: counters.disk_reads,
        disk_writes: counters.disk_writes,
        ..MessageCounters::default()
    }
}

/// Exchanges that had traffic through this node.
pub(super) fn exchanges(node: &Node) -> Vec<ExchangeReport> {
    let mut all: BTreeMap<_, ExchangeCounters> = BTreeMap::new();
    for (key, counts) in node.gateway.exchange_counts.all() {
        let counters = ExchangeCounters {
            publish_in: counts.published_in.load(Ordering::Relaxed),
            routed: counts.routed.load(Ordering::Relaxed),
            publish_out: counts.published_out.load(Ordering::Relaxed),
            confirm: counts.confirm_requested.load(Ordering::Relaxed),
            return_unroutable: counts.returned.load(Ordering::Relaxed),
            drop_unroutable: counts.dropped.load(Ordering::Relaxed),
            ..ExchangeCounters::default()
        };
        all.insert(key, counters);
    }
    // A shovelled message keeps the name of an exchange on another broker.
    let (state, mut rejected) = (node.router.state(), node.totals.discards.rejected_copies());
    rejected.retain(|((vhost, name), _)| name.is_empty() || state.exchange(vhost, name).is_some());
    for (key, copies) in rejected {
        let counters = all.entry(key).or_default();
        (counters.refused, counters.duplicate) = (copies.refused, copies.duplicate);
    }
    let to_report = |((vhost, name), counters): ((Name, Name), _)| ExchangeReport {
        vhost: vhost.to_string(),
        name: name.to_string(),
        counters,
    };
    all.into_iter().map(to_report).collect()
}

pub(super) fn queue_exchange_counters(node: &Node) -> Vec<QueueExchangeCounter> {
    let mut counters = Vec::new();
    for ((_, name), totals) in node.gateway.exchange_counts.all() {
        // An older snapshot could lack a queue that has already been published to.
        for (queue, published) in
            totals.by_queue(|id| node.router.state().queue_by_id(id).is_some())
        {
            counters.push(QueueExchangeCounter { queue, exchange: name.to_string(), published });
        }
    }
    counters
}

pub(super) fn counters(node: &Node) -> GlobalCounters {
    let counters = node.totals.get();
    GlobalCounters {
        clients: node.totals.traffic.node_totals(),
        queues: queue_counters(&counters),
        received_confirm: counters.published_confirm,
        routed_copies: counters.routed_copies,
        discards: node.totals.discards.get(),
        churn: ChurnCounters {
            connection_created: counters.connections_opened,
            connection_closed: counters.connections_closed,
            channel_created: counters.channels_opened,
            channel_closed: counters.channels_closed,
            queue_declared: counters.queues_declared,
            queue_created: counters.queues_created,
            queue_deleted: counters.queues_deleted,
        },
        auth: AuthCounters {
            // The two counters are not read atomically.
            succeeded: counters.auth_attempts.saturating_sub(counters.auth_failures),
            failed: counters.auth_failures,
        },
        http_auth: AuthCounters {
            succeeded: counters.http_auth_attempts.saturating_sub(counters.http_auth_failures),
            failed: counters.http_auth_failures,
        },
        sizes: MessageSizes { buckets: node.gateway.sizes.get(), sum: counters.published_bytes },
        publishers: node.gateway.publishers.load(Ordering::Relaxed),
    }
}

/// Returns the IDs of the quorum queues whose local member needs repair.
fn damaged_queues(node: &Node) -> BTreeSet<u64> {
    let keyspaces = node.cluster.host.damaged_keyspaces().to_set();
    if keyspaces.is_empty() {
        return BTreeSet::new();
    }
    let (state, local_id) = (node.router.state(), node.cluster.local.node);
    let queues = state.all_queues().filter(|queue| {
        queue.member(local_id).is_some_and(|member| keyspaces.contains(&member.keyspace))
    });
    queues.map(|queue| queue.id.0).collect()
}

pub(super) fn node_stats(node: &Node) -> NodeStats {
    let config = &node.config;
    let resources = node.resource_limits.borrow().clone();
    let connection_limit = node.limits.lock().connections;
    let usage = *node.usage.borrow();
    let alarms = node.resource_alarms.local_alarms();
    let stopping = node.gateway.stopping.load(Ordering::Acquire);
    let connections = node.gateway.connections.count() as u64;
    let mechanisms = config.auth.mechanisms.iter();
    let GlobalCounters { auth, http_auth, .. } = counters(node);
    NodeStats {
        name: qualified_node_name(&config.node.name),
        cluster_name: node.cluster_name(),
        pid: std::process::id(),
        processors: resources.processors,
        cpu_time: usage::cpu_time(),
        started_at_ms: node.started_at_ms,
        serving: !stopping && node.has_started.load(Ordering::Acquire),
        metadata_current: node.metadata_store.read_lease.is_valid(),
        broken_links: node.cluster.broken_links(),
        clock_skew_ms: node.cluster.clock.skew_ms(),
        clock_correction_ms: clock::correction_ms(),
        draining: stopping || *node.maintenance.borrow(),
        shovels_suspended: config.shovels_suspended,
        memory_used: usage.resident,
        memory_limit: resources.memory_limit,
        memory_alarm: alarms.memory,
        disk_free: usage.disk_free,
        disk_free_limit: resources.disk_free_limit,
        disk_alarm: alarms.disk,
        full_vhosts: node.resource_alarms.full_vhosts().iter().map(ToString::to_string).collect(),
        filling_queues: node.filling_queues.lock().clone(),
        fd_used: usage::open_files(),
        fd_total: resources.open_files,
        sockets_used: node.sockets.used(runtime::sockets::Protocol::Client) as u64,
        connections,
        connection_limit,
        amqp_socket_limit: node.sockets.limit(runtime::sockets::Protocol::Client) as u64,
        capacities: crate::limits::capacities::reports(node),
        data_dir: config.data_dir.clone(),
        config_files: node.config_file.iter().cloned().collect(),
        log_files: vec!["<stderr>".to_owned()],
        listeners: node.listeners.lock().iter().map(listener_info).collect(),
        certificates: Vec::new(),
        links: cluster_links(node),
        auth_mechanisms: mechanisms.map(|mechanism| mechanism.name().to_owned()).collect(),
        // As in RabbitMQ, the type that only federation links declare is not offered.
        exchange_types: ExchangeKind::ALL
            .into_iter()
            .filter(|kind| *kind != ExchangeKind::FederationUpstream)
            .map(|kind| kind.as_str().to_owned())
            .collect(),
        default_queue_type: node.config.default_queue_type.as_str().to_owned(),
        journal_loss: node.journal_loss.borrow().clone(),
        journal_stalled: node.journal.is_stalled(),
        damaged_queues: damaged_queues(node),
        emptied_queues: node.totals.emptied.recent(),
        cluster_mismatch: node.cluster.is_foreign(),
        auth,
        http_auth,
        journal: node.subsystems.pairs.journals.total_with(&node.journal),
    }
}

fn cluster_links(node: &Node) -> Vec<ClusterLink> {
    let Some(links) = node.cluster.transport.links() else { return Vec::new() };
    let up = links.peers().into_iter().filter_map(|peer| {
        let identity = peer.up?;
        Some(ClusterLink {
            name: qualified_node_name(&peer.name),
            local_address: links.local_identity().address.clone(),
            peer_address: identity.address,
            unwritten_bytes: links.unwritten_bytes(identity.id) as u64,
            bytes: ByteCounters {
                received: peer.traffic.received.load(Ordering::Relaxed),
                sent: peer.traffic.sent.load(Ordering::Relaxed),
            },
        })
    });
    up.collect()
}

fn listener_info(bound: &BoundListener) -> Listener {
    Listener {
        protocol: bound.protocol.to_owned(),
        address: bound.address.ip().to_string(),
        port: bound.address.port(),
        tls: bound.tls.is_some() || bound.protocol == "clustering",
    }
}

/// The certificates that the open TLS listeners use. These differ from the files after a failed
/// reload.
pub(super) fn certificates(node: &Node) -> Vec<ListenerCertificates> {
    let config = &node.config;
    let describe = |bound: &BoundListener| {
        let ([chain, authorities], chain_path, authorities_path) = if bound.protocol == "clustering"
        {
            let (links, files) = (node.cluster.transport.links()?, config.cluster.tls.as_ref()?);
            (links.certificates()?, Some(&files.certificate), Some(&files.authorities))
        } else {
            let tls = bound.tls.as_ref()?;
            let (certificates, files) = (tls.current().certificates.clone(), tls.settings());
            (certificates, Some(&files.certificate), files.authorities.as_ref())
        };
        let [chain, authorities] =
            [(chain, chain_path), (authorities, authorities_path)].map(|(all, path)| {
                CertificateFile {
                    path: path.cloned(),
                    expires_at_ms: all.iter().map(|der| expires_at_ms(der)).collect(),
                }
            });
        Some(ListenerCertificates { listener: listener_info(bound), chain, authorities })
    };
    let bound = node.listeners.lock().clone();
    bound.iter().filter_map(describe).collect()
}

/// A certificate without a readable date counts as expired.
fn expires_at_ms(der: &[u8]) -> u64 {
    let validity = connection_driver::certificate::validity(der);
    validity.and_then(|(_, end)| end.timestamp_millis().try_into().ok()).unwrap_or(0)
}

/// Describes the other members and all connected peers. Until this node is a member itself, it also
/// includes the peers that it cannot reach, whose errors explain why it has not joined.
pub(super) fn other_nodes(node: &Node) -> Vec<RemoteNodeStatus> {
    let links = node.cluster.transport.links().map_or_default(|links| links.peers());
    let state = node.router.state();
    let local_name = node.config.node.name.as_str();
    let known = state.nodes().filter(|known| !known.lost).map(|known| known.name.to_string());
    let mut names: BTreeSet<String> = known.collect();
    // A forgotten node keeps its link for as long as it is in the running `cluster.peers`.
    let is_member = |name: &str| state.nodes().any(|known| *known.name == *name);
    let has_joined = is_member(local_name);
    let listed =
        links.iter().filter(|peer| !has_joined || peer.up.is_some() || is_member(&peer.name));
    names.extend(listed.map(|peer| peer.name.to_string()));
    names.remove(local_name);
    let describe = |name: String| {
        let link = links.iter().find(|peer| *peer.name == *name);
        let up = link.and_then(|link| link.up.as_ref());
        let alarms = up.map_or_default(|up| node.resource_alarms.remote_alarms(up.id));
        let mut incarnations = state.nodes().filter(|known| !known.lost && *known.name == *name);
        let is_unknown = up.is_some_and(|up| state.node(up.id).is_none());
        let info = up.and_then(|up| HandshakeInfo::decode(&up.handshake_info));
        RemoteNodeStatus {
            is_wiped: is_unknown && is_member(&name),
            has_cluster: info.is_some_and(|info| info.cluster_id.is_some()),
            has_stopped: up.is_none() && incarnations.all(|it| !node.cluster.is_silent(it.id)),
            memory_alarm: alarms.memory,
            disk_alarm: alarms.disk,
            running: up.is_some(),
            error: link.and_then(|link| link.error.clone()),
            name: qualified_node_name(&name),
        }
    };
    names.into_iter().map(describe).collect()
}
