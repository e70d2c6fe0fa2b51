//! Sample connections, channels and consumers.

use admin_api::view::connection::{ChannelInfo, ConnectionInfo, ConnectionState};
use admin_api::view::report::ConsumerReport;
use amq_protocol_types::{AMQPValue, FieldTable};
use model::counters::MessageCounters;
use model::id::ConnectionId;

/// Returns the only channel of `connection`.
pub(super) fn channel(connection: &ConnectionInfo) -> ChannelInfo {
    let connection = connection.clone();
    ChannelInfo {
        client_name: None,
        node: connection.node,
        connection: connection.id,
        connection_name: connection.name,
        peer_host: connection.peer_host,
        peer_port: connection.peer_port,
        number: 1,
        user: connection.user,
        user_backend: connection.user_backend,
        vhost: connection.vhost,
        confirm: true,
        transactional: false,
        in_flow: false,
        consumers: 1,
        prefetch_count: 10,
        global_prefetch_count: 0,
        unacknowledged: 3,
        unconfirmed: 0,
        uncommitted: 0,
        acks_uncommitted: 0,
        links: Vec::new(),
        consumed_queues: Vec::new(),
        counters: MessageCounters::default(),
    }
}

/// Returns the only consumer of `connection`.
pub(crate) fn consumer(connection: &ConnectionInfo) -> ConsumerReport {
    ConsumerReport {
        unsettled: Some(0),
        connection: connection.id,
        channel: 1,
        tag: "ctag".into(),
        ack_required: true,
        exclusive: false,
        prefetch_count: 10,
        arguments: FieldTable::default(),
        user: connection.user.clone(),
        timeout_ms: None,
        is_active: false,
        timed_out: false,
    }
}

/// Returns a `guest` connection to `/` from a loopback port.
pub(crate) fn connection(node: &str, port: u16) -> ConnectionInfo {
    let mut client_properties = FieldTable::default();
    client_properties.insert("connection_name".into(), AMQPValue::LongString("my-app".into()));
    ConnectionInfo {
        id: ConnectionId(u64::from(port)),
        node: node.into(),
        name: format!("127.0.0.1:{port} -> 127.0.0.1:5672"),
        vhost: "/".into(),
        user: "guest".into(),
        user_backend: None,
        host: "127.0.0.1".into(),
        port: 5672,
        peer_host: "127.0.0.1".into(),
        peer_port: port,
        tls: None,
        protocol: "AMQP 0-9-1".into(),
        auth_mechanism: "PLAIN".into(),
        state: ConnectionState::Running,
        wait_cause: None,
        last_nack_cause: None,
        channels: 1,
        consumers: 1,
        channel_max: 2047,
        frame_max: 131_072,
        heartbeat_s: 60,
        connected_at_ms: 1_700_000_000_000,
        client_properties,
        received_bytes: 100,
        received_count: 10,
        sent_bytes: 200,
        sent_count: 20,
        send_pending: 0,
    }
}
