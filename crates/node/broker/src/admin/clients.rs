//! Describes this node's connections and their channels.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin_api::stats_query::{ClientDetail, StatsQuery};
use admin_api::view::connection::{ChannelInfo, ConnectionInfo, ConnectionState, TlsInfo};
use admin_api::view::report::ClientReport;
use client_api::status::ConnectionStatus;
use futures_util::future::OptionFuture;
use gateway::connections::ConnectionRecord;
use model::address::qualified_node_name;
use model::counters::MessageCounters;
use model::gauges::ClientGauges;

use crate::node::Node;

/// How long to wait for connections to report their status. A busy connection replies between
/// reads.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// The fields of a [`NodeReport`](admin_api::view::report::NodeReport) about clients.
#[derive(Default)]
pub(super) struct Clients {
    pub(super) connections: Vec<ConnectionInfo>,
    pub(super) channels: Vec<ChannelInfo>,
    pub(super) idle: BTreeMap<String, ClientGauges>,
}

/// Wakes only the connections that `query` selects.
pub(super) async fn describe(node: &Node, query: &StatsQuery) -> Clients {
    let (registry, mut clients) = (&node.gateway.connections, Clients::default());
    let mut records = match (&query.only_connections, query.client_detail) {
        _ if !query.connections => return clients,
        (Some(names), _) => names.iter().flat_map(|name| registry.named(name)).collect(),
        (None, ClientDetail::Sums) => {
            let active;
            (active, clients.idle) = registry.active_and_idle();
            active
        }
        (None, _) => registry.all(),
    };
    records.retain(|record| record.is_open_as(query.only_user.as_deref()));
    let statuses = if query.client_detail == ClientDetail::Names {
        records.iter().map(|record| record.busy_status()).collect()
    } else {
        statuses(&records).await
    };
    let local_name = qualified_node_name(&node.config.node.name);
    clients.connections.reserve(records.len());
    for (record, status) in records.iter().zip(statuses) {
        let Some(status) = status else { continue };
        if query.channels {
            clients.channels.extend(channel_infos(&local_name, record, &status));
        }
        clients.connections.push(connection_info(&local_name, record, status));
    }
    clients
}

/// Asks each connection for its status. One that closes meanwhile has none.
async fn statuses(records: &[Arc<ConnectionRecord>]) -> Vec<Option<ConnectionStatus>> {
    let ask = |record: &Arc<ConnectionRecord>| Some(record.handle.sink.mailbox()?.request_status());
    let pending: Vec<_> = records.iter().map(ask).collect();
    let deadline = tokio::time::Instant::now() + STATUS_TIMEOUT;
    let mut statuses = Vec::with_capacity(pending.len());
    for (record, reply_rx) in records.iter().zip(pending) {
        statuses.push(
            match tokio::time::timeout_at(deadline, OptionFuture::from(reply_rx)).await {
                Ok(reply) => {
                    reply.and_then(Result::ok).inspect(|status| record.save_counters(status))
                }
                Err(_) => record.busy_status(),
            },
        );
    }
    statuses
}

/// The connections to which the report on a queue that `query` selects can refer.
pub(super) fn summaries(node: &Node, query: &StatsQuery) -> Vec<ClientReport> {
    let (state, registry) = (node.router.state(), &node.gateway.connections);
    let records = query.selected_queues().map_or_else(
        || registry.all(),
        |queues| {
            let owners = queues.iter().filter_map(|id| state.queue_by_id(*id)?.exclusive_owner);
            registry.users_of(&queues, owners)
        },
    );
    let summaries = records.iter().map(|record| ClientReport {
        id: record.id,
        name: record.name.clone(),
        peer_host: record.peer.remote.ip().to_string(),
        peer_port: record.peer.remote.port(),
        user_backend: record.user_backend(),
    });
    summaries.collect()
}

fn connection_info(
    local_name: &str,
    record: &ConnectionRecord,
    status: ConnectionStatus,
) -> ConnectionInfo {
    let session = status.session;
    let wait = record.wait.lock().clone().or_else(|| record.handle.in_flight.outage());
    let state = match session.state {
        "blocked" => ConnectionState::Blocked,
        "blocking" => ConnectionState::Blocking,
        "closing" | "closed" => ConnectionState::Closing,
        // A shovel, or a connection whose request waits.
        _ if wait.as_ref().is_some_and(|cause| cause.reason.blocks()) => ConnectionState::Blocked,
        _ if status.is_throttled => ConnectionState::Flow,
        _ => ConnectionState::Running,
    };
    ConnectionInfo {
        id: record.id,
        node: local_name.to_owned(),
        name: record.name.clone(),
        vhost: session.vhost,
        user: session.user,
        user_backend: record.user_backend(),
        host: record.peer.local.ip().to_string(),
        port: record.peer.local.port(),
        peer_host: record.peer.remote.ip().to_string(),
        peer_port: record.peer.remote.port(),
        tls: record.peer.tls.as_ref().map(|tls| TlsInfo {
            protocol: tls.protocol.clone(),
            cipher: tls.cipher.clone(),
            peer_subject: tls.distinguished_name.clone(),
            peer_issuer: tls.issuer.clone(),
            peer_validity: tls.validity.clone(),
            key_exchange: tls.key_exchange.clone(),
        }),
        protocol: session.protocol,
        auth_mechanism: session.mechanism.to_owned(),
        state,
        wait_cause: wait.as_ref().map(ToString::to_string),
        last_nack_cause: record.last_nack.lock().as_ref().map(ToString::to_string),
        channels: u32::try_from(session.channels.len()).unwrap_or(u32::MAX),
        consumers: session.channels.iter().map(|channel| channel.consumers.len() as u64).sum(),
        channel_max: session.channel_max,
        frame_max: session.frame_max,
        heartbeat_s: u16::try_from(session.heartbeat).unwrap_or(u16::MAX),
        connected_at_ms: record.connected_at_ms,
        client_properties: session.client_properties,
        received_bytes: status.bytes_in,
        received_count: session.frames_in,
        sent_bytes: status.bytes_out,
        sent_count: session.frames_out,
        send_pending: status.bytes_pending,
    }
}

/// Every channel repeats the name of its client.
const MAX_CLIENT_NAME_CHARS: usize = 255;

fn channel_infos(
    local_name: &str,
    record: &ConnectionRecord,
    status: &ConnectionStatus,
) -> impl Iterator<Item = ChannelInfo> {
    let property = |key| metadata::arguments::string(&status.session.client_properties, key);
    status.session.channels.iter().map(move |channel| ChannelInfo {
        node: local_name.to_owned(),
        connection: record.id,
        connection_name: record.name.clone(),
        client_name: property("connection_name")
            .or_else(|| property("client_id"))
            .map(|name| name.chars().take(MAX_CLIENT_NAME_CHARS).collect()),
        peer_host: record.peer.remote.ip().to_string(),
        peer_port: record.peer.remote.port(),
        number: channel.number,
        user: status.session.user.clone(),
        user_backend: record.user_backend(),
        vhost: status.session.vhost.clone(),
        confirm: channel.confirm,
        transactional: channel.transactional,
        in_flow: status.is_throttled,
        consumers: u32::try_from(channel.consumers.len()).unwrap_or(u32::MAX),
        prefetch_count: u32::from(channel.prefetch),
        global_prefetch_count: channel.global_prefetch,
        unacknowledged: channel.unsettled as u64,
        unconfirmed: channel.unconfirmed,
        uncommitted: channel.uncommitted as u64,
        acks_uncommitted: channel.uncommitted_settlements as u64,
        links: channel.links.clone(),
        consumed_queues: channel.consumers.iter().map(|consumer| consumer.queue.0).collect(),
        counters: MessageCounters {
            publish: channel.counts.published,
            confirm: channel.counts.confirmed,
            return_unroutable: channel.counts.returned,
            drop_unroutable: channel.counts.dropped,
            deliver: channel.counts.delivered,
            deliver_no_ack: channel.counts.delivered_no_ack,
            get: channel.counts.get,
            get_no_ack: channel.counts.get_no_ack,
            get_empty: channel.counts.get_empty,
            redeliver: channel.counts.redelivered,
            ack: channel.counts.acked,
            ..MessageCounters::default()
        },
    })
}
