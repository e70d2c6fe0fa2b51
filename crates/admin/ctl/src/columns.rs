//! The columns of the `list_*` commands.

/// Maps `rabbitmqctl` column names to dotted JSON paths where they differ.
pub(crate) type Aliases = &'static [(&'static str, &'static str)];

/// The columns of one listing. Names are separated by spaces.
pub(crate) struct Columns {
    pub(crate) defaults: &'static str,
    others: &'static str,
    pub(crate) aliases: Aliases,
}

impl Columns {
    pub(crate) fn names(&self) -> impl Iterator<Item = &'static str> {
        let defaults = self.defaults.split_whitespace();
        let others = self.others.split_whitespace();
        defaults.clone().chain(others.filter(move |name| !defaults.clone().any(|it| it == *name)))
    }

    pub(crate) fn list(&self) -> String {
        self.names().collect::<Vec<_>>().join(", ")
    }

    pub(crate) fn help(&self) -> String {
        format!("Columns to print (default: {}). Valid columns: {}", self.defaults, self.list())
    }
}

pub(crate) const QUEUES: Columns = Columns {
    defaults: "name messages",
    others: "vhost type durable auto_delete exclusive arguments policy operator_policy \
             effective_policy_definition state paused paused_groups node pid owner_pid leader members \
             online \
             consumers consumer_capacity consumer_utilisation exclusive_consumer_tag \
             single_active_consumer_tag messages_ready messages_unacknowledged messages_ram \
             messages_persistent messages_delayed messages_dlx message_bytes message_bytes_ready \
             message_bytes_unacknowledged message_bytes_ram message_bytes_persistent memory \
             head_message_timestamp idle_since delivery_limit delayed_exchange \
             messages_deduplicated deduplication_keys first_offset next_offset first_timestamp \
             messages_evicted segments tracked_offsets max_lag waiting_for delayed_retry \
             delivery_rate delivery_burst max_unacked message_groups message_balance",
    aliases: &[("pid", "node"), ("owner_pid", "owner_pid_details.name")],
};

pub(crate) const EXCHANGES: Columns = Columns {
    defaults: "name type",
    others: "durable auto_delete internal arguments policy messages_delayed messages_due delay_queue \
             message_balance",
    aliases: &[],
};

pub(crate) const BINDINGS: Columns = Columns {
    defaults: "source_name source_kind destination_name destination_kind routing_key arguments",
    others: "vhost",
    aliases: &[
        ("source_name", "source"),
        ("destination_name", "destination"),
        ("destination_kind", "destination_type"),
    ],
};

pub(crate) const CONNECTIONS: Columns = Columns {
    defaults: "user peer_host peer_port state",
    others: "pid name node vhost host port protocol auth_mechanism ssl ssl_protocol ssl_cipher \
             peer_cert_subject peer_cert_issuer peer_cert_validity channels channel_max frame_max \
             timeout connected_at client_properties recv_oct recv_cnt send_oct send_cnt send_pend \
             user peer_host peer_port state conn_name client_id wait_cause last_nack_cause",
    aliases: &[
        ("pid", "name"),
        ("conn_name", "name"),
        ("client_id", "client_properties.client_id"),
    ],
};

pub(crate) const MQTT_CONNECTIONS: Columns =
    Columns { defaults: "client_id conn_name", ..CONNECTIONS };

pub(crate) const CHANNELS: Columns = Columns {
    defaults: "pid user consumer_count messages_unacknowledged",
    others: "name connection number node vhost state confirm transactional prefetch_count \
             global_prefetch_count messages_unconfirmed messages_uncommitted acks_uncommitted",
    aliases: &[("pid", "name"), ("connection", "connection_details.name")],
};

pub(crate) const CONSUMERS: Columns = Columns {
    defaults: "queue_name channel_pid consumer_tag ack_required prefetch_count active arguments",
    others: "activity_status exclusive consumer_timeout",
    aliases: &[("queue_name", "queue.name"), ("channel_pid", "channel_details.name")],
};

pub(crate) const VHOSTS: Columns = Columns {
    defaults: "name",
    others: "description tags default_queue_type protected_from_deletion tracing cluster_state \
             metadata messages messages_ready messages_unacknowledged",
    aliases: &[],
};

pub(crate) const USERS: Columns =
    Columns { defaults: "user tags", others: "", aliases: &[("user", "name")] };

pub(crate) const FEATURE_FLAGS: Columns =
    Columns { defaults: "name state", others: "stability provided_by desc doc_url", aliases: &[] };
