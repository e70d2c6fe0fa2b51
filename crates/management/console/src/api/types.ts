// Responses that several pages use. Statistics are optional, because the broker omits those of
// nodes that do not respond.

export type Table = Record<string, unknown>;

/** `samples` are newest first, and present only if the request asked for history. */
export interface Details {
  rate: number;
  samples?: { timestamp: number; sample: number }[];
}

/** Numeric fields, each with its `_details`. */
export type Measured<K extends string> = { [P in K]?: number } & {
  [P in K as `${P}_details`]?: Details;
};

export type MessageStats = Measured<
  | "publish"
  | "publish_in"
  | "publish_out"
  | "confirm"
  | "deliver_get"
  | "ack"
  | "redeliver"
  | "drop_unroutable"
  | "return_unroutable"
>;
export type Depths = Measured<"messages" | "messages_ready" | "messages_unacknowledged">;
export type Traffic = Measured<"recv_oct" | "send_oct">;

export interface Paged<T> {
  items: T[];
  page: number;
  page_count: number;
  filtered_count: number;
}

export interface Scoped {
  vhost: string;
  name: string;
}

export interface Overview {
  cluster_name: string;
  product_version: string;
  message_stats?: MessageStats;
  queue_totals?: Depths;
  object_totals: Partial<
    Record<"connections" | "channels" | "consumers" | "exchanges" | "queues", number>
  >;
  exchange_types: { name: string }[];
  listeners?: { node: string; protocol: string; ip_address: string; port: number; tls: boolean }[];
}

export interface ClusterNode extends Measured<
  "mem_used" | "disk_free" | "fd_used" | "io_read_bytes" | "io_write_bytes"
> {
  name: string;
  running: boolean;
  being_drained?: boolean;
  mem_alarm?: boolean;
  mem_limit?: number;
  disk_free_alarm?: boolean;
  disk_free_limit?: number;
  fd_total?: number;
  uptime?: number;
  processors?: number;
  product_version?: string;
  os_pid?: string;
  db_dir?: string;
  config_files?: string[];
  cluster_links?: {
    name: string;
    peer_addr: string | null;
    peer_port: number | null;
    stats: Measured<"recv_bytes" | "send_bytes">;
  }[];
}

export interface Queue extends Scoped, Depths {
  type: "classic" | "quorum" | "stream";
  state?: string;
  node?: string;
  members?: string[];
  online?: string[];
  durable: boolean;
  auto_delete: boolean;
  exclusive: boolean;
  arguments?: Table;
  policy?: string | null;
  operator_policy?: string | null;
  effective_policy_definition?: Table;
  consumers?: number;
  consumer_capacity?: number;
  consumer_details?: Consumer[];
  delivery_limit?: number | "unlimited";
  delayed_retry?: string;
  /** The exchange that owns this queue, if it is a delay queue. */
  delayed_exchange?: string | null;
  /** In a delay queue, the messages that are pending. */
  messages_delayed?: number;
  /** In a delay queue, the messages that are due. */
  messages_dlx?: number;
  messages_by_priority?: Record<string, number>;
  /** Present, like `deduplication_keys`, only while deduplication is in effect. */
  messages_deduplicated?: number;
  deduplication_keys?: number;
  memory?: number;
  message_bytes?: number;
  message_stats?: MessageStats;
  oldest_ready_at?: number | null;
  oldest_unacknowledged_at?: number | null;
  /** Only streams have this field and those below. */
  first_offset?: number;
  next_offset?: number;
  /** Arrival of the oldest retained message, in milliseconds since the Unix epoch. */
  first_timestamp?: number | null;
  segments?: number;
  /** The highest lag of a tracked offset, in messages. */
  max_lag?: number;
}

export interface Exchange extends Scoped {
  type: string;
  durable: boolean;
  auto_delete: boolean;
  internal: boolean;
  arguments: Table;
  policy?: string | null;
  message_stats?: MessageStats;
  /** Only delayed exchanges have this field and the counts below. */
  delay_queue?: string;
  messages_delayed?: number;
  messages_due?: number;
}

export interface Binding {
  vhost: string;
  source: string;
  destination: string;
  destination_type: "queue" | "exchange";
  routing_key: string;
  arguments: Table;
  properties_key: string;
}

export interface Connection extends Scoped, Traffic {
  /** Set by the client, to a value of any type. */
  user_provided_name?: unknown;
  user: string;
  node: string;
  state?: string;
  channels?: number;
  channel_max: number;
  frame_max: number;
  timeout: number;
  auth_mechanism: string;
  ssl: boolean;
  ssl_protocol: string | null;
  peer_cert_subject: string | null;
  connected_at: number;
  client_properties: Table;
}

export interface Channel extends Scoped {
  user: string;
  node: string;
  state?: string;
  confirm: boolean;
  transactional: boolean;
  prefetch_count: number;
  consumer_count: number;
  messages_unacknowledged: number;
  messages_unconfirmed: number;
  connection_details: { name: string };
  consumer_details?: Consumer[];
  message_stats?: MessageStats;
}

export interface Consumer {
  consumer_tag: string;
  queue: Scoped;
  channel_details: { name: string };
  ack_required: boolean;
  exclusive: boolean;
  active: boolean;
  prefetch_count: number;
  arguments: Table;
}

export interface Message {
  exchange: string;
  routing_key: string;
  redelivered?: boolean;
  properties: Table & { headers?: Table };
  payload: string;
  payload_bytes: number;
  payload_encoding: "string" | "base64";
}

export interface User {
  name: string;
  tags: string[];
}

export interface Vhost extends Depths, Traffic {
  name: string;
  description?: string;
  tags?: string[];
  default_queue_type?: string;
  protected_from_deletion?: boolean;
  message_stats?: MessageStats;
}
