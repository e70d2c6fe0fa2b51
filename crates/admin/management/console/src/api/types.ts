// Generated from the bodies of the HTTP API by `make fix`. Do not edit.

export interface AbandonedJournal {
  name: string;
  node: string;
  queues?: number | null;
  reason?: string | null;
  sequence?: number | null;
  state_file_summary: string;
  uid: string;
}

export interface Activation {
  adopted?: AdoptedCopy | null;
  claim_open: boolean;
  coordinated_sequence?: number | null;
  copies: Array<ActivationCopy>;
  health: JournalHealth;
  incarnation?: string | null;
  journal: string;
  lock?: JournalLock | null;
  paired: boolean;
  summary: string;
  uid: string;
}

export interface ActivationCopy {
  class?: string | null;
  details?: JournalCopy | null;
  incarnation?: string | null;
  local_sequence?: number | null;
  may_activate: boolean;
  node: string;
  running: boolean;
  serves: boolean;
  state?: JournalState | null;
  state_file_summary?: string | null;
  wait_reason?: string | null;
}

export interface AddMemberRequest {
  membership?: string | null;
  node: string;
}

export interface AdoptedCopy {
  incarnation: string;
  sequence: number;
}

export interface AffectedJournal {
  active?: string | null;
  may_activate: Array<string>;
  name: string;
  summary: string;
  waiting: Array<WaitingCopy>;
}

export interface AffectedQueue {
  name: string;
  readable_name: string;
  type: string;
  virtual_host: string;
}

export interface Alarm {
  node: string;
  resource: string;
}

export interface AuthAttempts {
  auth_attempts: number;
  auth_attempts_failed: number;
  auth_attempts_succeeded: number;
  protocol: string;
}

export interface AuthSettings {
  oauth_client_id?: string;
  oauth_enabled: boolean;
  oauth_provider_url?: string;
  oauth_resource_id?: string;
  oauth_scopes?: string;
}

export type BackupData = string;

export interface Binding {
  arguments: Record<string, unknown>;
  destination: string;
  destination_type: string;
  properties_key: string;
  routing_key: string;
  source: string;
  vhost: string;
}

export interface BindingDefinition {
  arguments?: Record<string, unknown>;
  destination: string;
  destination_type?: string | null;
  encoded_arguments?: string;
  routing_key?: string;
  source: string;
  vhost?: string;
}

export interface BindingRequest {
  arguments?: Record<string, unknown>;
  routing_key?: string;
}

export interface Capability {
  description: string;
  enabled: boolean;
  name: string;
}

export interface Channel {
  acks_uncommitted: number;
  confirm: boolean;
  connection_details: ConnectionReference;
  consumer_count: number;
  consumer_details?: Array<Consumer>;
  global_prefetch_count: number;
  message_stats: MessageStats;
  messages_unacknowledged: number;
  messages_uncommitted: number;
  messages_unconfirmed: number;
  name: string;
  node: string;
  number: number;
  prefetch_count: number;
  state: string;
  transactional: boolean;
  user: string;
  user_provided_name?: string;
  user_who_performed_action: string;
  vhost: string;
}

export interface ChannelReference {
  connection_name: string;
  name: string;
  node: string;
  number: number;
  peer_host: string;
  peer_port: number;
  user: string;
}

export interface Churn {
  channel_closed: number;
  channel_closed_details: Rate;
  channel_created: number;
  channel_created_details: Rate;
  connection_closed: number;
  connection_closed_details: Rate;
  connection_created: number;
  connection_created_details: Rate;
  queue_created: number;
  queue_created_details: Rate;
  queue_declared: number;
  queue_declared_details: Rate;
  queue_deleted: number;
  queue_deleted_details: Rate;
}

export interface ClassChange {
  after?: string | null;
  before?: string | null;
  node: string;
}

export interface ClusterLink {
  name: string;
  peer_addr?: string | null;
  peer_port?: number | null;
  recv_bytes: number;
  send_bytes: number;
  sock_addr?: string | null;
  sock_port?: number | null;
  stats: LinkTraffic;
}

export interface ConfigSetting {
  key: string;
  origin: string;
  reloadable: boolean;
  value: string;
}

export interface ConfigValue {
  value: string;
}

export interface Connection {
  auth_mechanism: string;
  channel_max: number;
  channels: number;
  client_properties: Record<string, unknown>;
  connected_at: number;
  frame_max: number;
  host: string;
  last_nack_cause?: string;
  name: string;
  node: string;
  peer_cert_issuer?: string | null;
  peer_cert_subject?: string | null;
  peer_cert_validity?: string | null;
  peer_host: string;
  peer_port: number;
  port: number;
  protocol: string;
  recv_cnt: number;
  recv_oct: number;
  recv_oct_details: Rate;
  send_cnt: number;
  send_oct: number;
  send_oct_details: Rate;
  send_pend: number;
  ssl: boolean;
  ssl_cipher?: string | null;
  ssl_hash?: string | null;
  ssl_key_exchange?: string | null;
  ssl_protocol?: string | null;
  state: string;
  timeout: number;
  type: string;
  user: string;
  user_provided_name?: unknown;
  user_who_performed_action: string;
  vhost: string;
  wait_cause?: string;
}

export interface ConnectionReference {
  name: string;
  peer_host: string;
  peer_port: number;
}

export interface Consumer {
  ack_required: boolean;
  active: boolean;
  activity_status: string;
  arguments: Record<string, unknown>;
  channel_details: ChannelReference;
  consumer_tag: string;
  consumer_timeout: number;
  exclusive: boolean;
  messages_unacknowledged?: number;
  prefetch_count: number;
  queue: QueueReference;
}

export interface ConsumerOffset {
  lag: number;
  name: string;
  offset: number;
}

export interface CopyChange {
  bindings?: number;
  copy?: string;
  done: boolean;
  from?: string;
  node: string;
  queues?: number;
  risks: Array<string>;
  sequence?: number;
  to?: NumberOrText;
  uid?: string;
}

export interface CopyCounters {
  activations: number;
  backups_lost: number;
  failbacks: number;
  initial_syncs: number;
  leases_lost: number;
  own_claim_repairs: number;
  peer_claim_repairs: number;
  switchovers: number;
  takeovers: number;
}

export interface CopyRequest {
  confirm?: string;
  dry_run?: boolean;
  force?: boolean;
  node?: string;
  sequence?: number | null;
  to?: number | null;
  uid?: string | null;
}

export interface CurrentUser {
  is_internal_user: boolean;
  name: string;
  tags: Array<string>;
}

export interface Definitions {
  bindings?: Array<BindingDefinition>;
  exchanges?: Array<ExchangeDefinition>;
  global_parameters?: Array<GlobalParameter>;
  parameters?: Array<Parameter>;
  permissions?: Array<Permission>;
  policies?: Array<PolicyDefinition>;
  queues?: Array<QueueDefinition>;
  topic_permissions?: Array<TopicPermission>;
  users?: Array<User>;
  vhosts?: Array<VhostDefinition>;
}

export interface DefinitionsForm {
  file: string;
}

export interface DeletedMessages {
  deleted: number;
  not_deleted?: Array<string>;
}

export interface Discard {
  app_id?: string | null;
  connection?: string | null;
  correlation_id?: string | null;
  exchange: string;
  message_id?: string | null;
  payload_bytes: number;
  routing_key: string;
  time: number;
  user?: string | null;
}

export interface DiscardGroup {
  count: number;
  first_at: number;
  last_at: number;
  listed: number;
  messages: Array<Discard>;
  reason: string;
  source: string;
  source_type: string;
  vhost: string;
}

export interface DrainFailure {
  name: string;
  reason: string;
  vhost?: string | null;
}

export interface DrainReport {
  connections: number;
  journals_moved: number;
  journals_stayed: Array<DrainFailure>;
  leaders_moved: number;
  leaders_stayed: Array<DrainFailure>;
}

export type Encoding = "auto" | "base64";

export interface EndedWaits {
  count: number;
}

export interface ErrorBody {
  detail?: string | null;
  error?: string | null;
  reason: string;
}

export interface Exchange {
  arguments: Record<string, unknown>;
  auto_delete: boolean;
  delay_queue?: string;
  durable: boolean;
  internal: boolean;
  message_balance?: ExchangeBalance;
  message_stats?: ExchangeStats;
  messages_delayed?: number;
  messages_due?: number;
  name: string;
  policy?: string | null;
  type: string;
  user_who_performed_action: string;
  vhost: string;
}

export interface ExchangeBalance {
  copies: number;
  duplicate: number;
  received: number;
  refused: number;
  returned: number;
  routed: number;
  unroutable: number;
}

export interface ExchangeDeclaration {
  arguments?: Record<string, unknown>;
  auto_delete?: boolean;
  durable?: boolean;
  internal?: boolean;
  type?: string | null;
}

export interface ExchangeDefinition {
  arguments?: Record<string, unknown>;
  auto_delete?: boolean;
  durable?: boolean | null;
  encoded_arguments?: string;
  internal?: boolean;
  name: string;
  type?: string | null;
  vhost?: string;
}

export interface ExchangeStats {
  confirm: number;
  confirm_details: Rate;
  drop_unroutable: number;
  drop_unroutable_details: Rate;
  publish_in: number;
  publish_in_details: Rate;
  publish_out: number;
  publish_out_details: Rate;
  return_unroutable: number;
  return_unroutable_details: Rate;
}

export interface ExpiringListener {
  cacertfile?: string | null;
  cacertfile_expires_on: Array<string>;
  certfile?: string | null;
  certfile_expires_on: Array<string>;
  interface: string;
  node: string;
  port: number;
  protocol: string;
}

export interface Feature {
  deprecation_phase?: string;
  desc: string;
  doc_url: string;
  name: string;
  provided_by: string;
  stability?: string;
  state: string;
}

export type FederationKind = "exchange" | "queue";

export interface FederationLink {
  backlog?: number;
  consumer_tag: string;
  error?: string;
  exchange?: string;
  forwarded: number;
  id: string;
  node: string;
  notice?: string;
  pending: number;
  queue?: string;
  status: FederationState;
  timestamp: string;
  type: FederationKind;
  upstream: string;
  upstream_exchange?: string;
  upstream_queue: string;
  uri: string;
  vhost: string;
}

export type FederationState = "starting" | "running" | "error" | "shutdown";

export interface FetchRequest {
  ackmode: GetMode;
  count: number;
  encoding: Encoding;
  truncate?: number | null;
}

export interface FetchedMessage {
  exchange: string;
  message_count?: number | null;
  payload: string;
  payload_bytes: number;
  payload_encoding: PayloadEncoding;
  position?: number | null;
  properties: MessageProperties;
  redelivered: boolean;
  routing_key: string;
}

export interface ForceShrinkRequest {
  force?: boolean;
  queue_pattern?: string | null;
  vhost_pattern?: string | null;
}

export interface ForgetRequest {
  force?: boolean;
  keep_members?: boolean;
}

export interface ForgetResult {
  queues: Array<QueueResult>;
}

export interface FoundMessage {
  arrived_at?: number;
  correlation_id?: string;
  death_queue?: string;
  death_reason?: string;
  delivery_count: number;
  due_at?: number;
  holder?: MessageHolder;
  id: string;
  last_error?: string;
  message_id?: string;
  reason?: string;
  routing_key: string;
  set_aside_from?: string;
  source: string;
  source_type: string;
  state: QueuedState;
}

export type GetMode = "ack_requeue_true" | "ack_requeue_false" | "reject_requeue_true" | "reject_requeue_false";

export interface GlobalParameter {
  name: string;
  value: unknown;
}

export interface GroupName {
  group: string;
}

export interface GrowRequest {
  count?: number | null;
  membership?: string | null;
  queue_pattern?: string | null;
  strategy?: string | null;
  vhost_pattern?: string | null;
}

export interface HealthCheck {
  alarms?: Array<Alarm>;
  booting?: boolean;
  connections?: number;
  expired?: Array<ExpiringListener>;
  journals?: Array<AffectedJournal>;
  missing?: unknown;
  nodes?: Array<string>;
  online?: number;
  port?: number;
  ports?: Array<number>;
  protocols?: Array<string>;
  queues?: Array<AffectedQueue>;
  reason?: string;
  running?: boolean;
  status: HealthStatus;
  target?: number;
}

export type HealthStatus = "ok" | "failed";

export interface ImportDryRun {
  objects: Array<ImportDryRunObject>;
  would_succeed: boolean;
}

export interface ImportDryRunObject {
  changed_fields: Array<string>;
  effective_policy_definition?: Record<string, unknown> | null;
  object: string;
  reason?: string | null;
  result: ImportDryRunResult;
  vhost?: string | null;
}

export type ImportDryRunResult = "created" | "changed" | "unchanged" | "skipped" | "refused";

export interface ImportProgress {
  done?: number;
  error?: ErrorBody | null;
  nodes_behind?: Array<string>;
  skipped?: Array<SkippedDefinition> | null;
  total?: number;
}

export interface ImportResult {
  skipped: Array<SkippedDefinition>;
}

export interface Journal {
  active?: string | null;
  backup?: string | null;
  coordinated_sequence?: number | null;
  here?: JournalCopy | null;
  name: string;
  nodes: Array<string>;
  paired: boolean;
  queues: number;
  term: number;
  uid: string;
}

export interface JournalCopy {
  backup_lag_bytes: number;
  backup_lag_ms: number;
  counts: CopyCounters;
  empty: boolean;
  incarnation?: string | null;
  initial_member: boolean;
  lease_ms?: number | null;
  reason?: string | null;
  saved: Array<SavedCopy>;
  sequence?: number | null;
  state: JournalState;
  state_file: StateFileStatus;
  state_file_summary: string;
  uid: string;
  unconfirmed_operations: number;
}

export type JournalHealth = "healthy" | "degraded" | "starting" | "down";

export interface JournalLock {
  lease: number;
  node: string;
  token: number;
}

export interface JournalRequest {
  backup?: string | null;
  node?: string | null;
}

export type JournalState = "stopped" | "starting" | "waiting" | "loading" | "unpaired" | "pairing" | "activating" | "active_unreplicated" | "active_syncing" | "active_finishing_sync" | "active_replicated" | "incrementing" | "closing" | "awaiting_successor" | "discovering" | "syncing" | "in_sync" | "blocked" | "failed";

export interface LeaderCount {
  "Node name": string;
  "Number of quorum queues": number;
}

export interface LimitValue {
  value: number;
}

export interface Link {
  credit: number;
  delivery_count: number;
  handle: number;
  link_name: string;
  source_address?: string;
  target_address?: string;
}

export interface LinkSession {
  channel_number: number;
  incoming_links: Array<Link>;
  outgoing_links: Array<Link>;
  outgoing_unsettled_deliveries: number;
}

export type LinkState = "starting" | "running" | "terminated";

export interface LinkTraffic {
  recv_bytes: number;
  recv_bytes_details: Rate;
  send_bytes: number;
  send_bytes_details: Rate;
}

export interface Listener {
  ip_address: string;
  node: string;
  port: number;
  protocol: string;
  socket_opts: Record<string, unknown>;
  tls: boolean;
}

export interface LogEvent {
  level: string;
  message: string;
  node: string;
  timestamp: number;
}

export interface LoginForm {
  password: string;
  username: string;
}

export interface Loss {
  messages: number;
  queue_count: number;
  queues: Array<QueueLoss>;
  token: string;
}

export interface MemberLag {
  lag: number;
  lagging: boolean;
  name: string;
  node: string;
  vhost: string;
}

export interface MemberRequest {
  force?: boolean;
  node: string;
}

export interface MessageDeletion {
  group?: string | null;
  group_id?: string | null;
  ids?: Array<string> | null;
}

export interface MessageGroup {
  blocked_since?: number | null;
  due_at?: number | null;
  holder?: MessageHolder | null;
  id: string;
  key?: string | null;
  key_encoding: PayloadEncoding;
  key_truncated: boolean;
  messages_delayed: number;
  messages_ready: number;
  messages_unacknowledged: number;
  oldest_age_ms?: number | null;
  oldest_id: string;
  parked_id?: string | null;
  paused: boolean;
}

export interface MessageGroups {
  blocked_since?: number;
  burst?: number;
  by: string;
  concurrency?: number;
  count: number;
  eligible: number;
  max_length?: number;
  messages_without_key: number;
  mode: string;
  parked: number;
  rate?: string;
  table_full: boolean;
}

export interface MessageHolder {
  channel?: number | null;
  connection_name?: string | null;
  consumer_tag?: string | null;
  kind: MessageHolderKind;
  node?: string | null;
  user?: string | null;
}

export type MessageHolderKind = "consumer" | "cancelled_consumer" | "get" | "move";

export interface MessageProperties {
  app_id?: string;
  cluster_id?: string;
  content_encoding?: string;
  content_type?: string;
  correlation_id?: string;
  delivery_mode?: number;
  expiration?: string;
  headers?: Record<string, unknown>;
  message_id?: string;
  priority?: number;
  reply_to?: string;
  timestamp?: number;
  type?: string;
  user_id?: string;
}

export interface MessageStats {
  ack?: number;
  ack_details?: Rate;
  confirm?: number;
  confirm_details?: Rate;
  deliver?: number;
  deliver_details?: Rate;
  deliver_get?: number;
  deliver_get_details?: Rate;
  deliver_no_ack?: number;
  deliver_no_ack_details?: Rate;
  disk_reads?: number;
  disk_reads_details?: Rate;
  disk_writes?: number;
  disk_writes_details?: Rate;
  drop_unroutable?: number;
  drop_unroutable_details?: Rate;
  get?: number;
  get_details?: Rate;
  get_empty?: number;
  get_empty_details?: Rate;
  get_no_ack?: number;
  get_no_ack_details?: Rate;
  publish?: number;
  publish_details?: Rate;
  redeliver?: number;
  redeliver_details?: Rate;
  return_unroutable?: number;
  return_unroutable_details?: Rate;
}

export type MoveState = "running" | "cancelling" | "completed" | "cancelled" | "failed";

export interface MoveStatus {
  destination?: string | null;
  error?: string | null;
  finished_at?: number | null;
  id: string;
  moved: number;
  node: string;
  possible_duplicates: number;
  replay: boolean;
  skip_reasons: SkipReasons;
  skipped: number;
  source: string;
  started_at: number;
  state: MoveState;
  total?: number | null;
  user: string;
  user_backend?: string | null;
  vhost: string;
  waiting?: string | null;
}

export interface Named {
  name: string;
}

export interface NewMessage {
  payload: string;
  payload_encoding: PayloadEncoding;
  properties: MessageProperties;
  routing_key: string;
}

export interface NewMove {
  destination?: string | null;
  group?: string | null;
  ids?: Array<string> | null;
  limit?: number | null;
  reason?: string | null;
  replay?: boolean;
  source: string;
}

export interface Node {
  auth_mechanisms?: Array<Capability>;
  being_drained?: boolean;
  channel_closed?: number;
  channel_closed_details?: Rate;
  channel_created?: number;
  channel_created_details?: Rate;
  cluster_links?: Array<ClusterLink>;
  config_files?: Array<string>;
  connection_closed?: number;
  connection_closed_details?: Rate;
  connection_created?: number;
  connection_created_details?: Rate;
  crypto_lib_version?: string;
  db_dir?: string;
  disk_free?: number;
  disk_free_alarm?: boolean;
  disk_free_details?: Rate;
  disk_free_limit?: number;
  enabled_plugins?: Array<string>;
  erlang_full_version?: string;
  erlang_version?: string;
  exchange_types?: Array<Capability>;
  fd_total?: number;
  fd_used?: number;
  fd_used_details?: Rate;
  io_read_avg_time?: number;
  io_read_bytes?: number;
  io_read_bytes_details?: Rate;
  io_read_count?: number;
  io_read_count_details?: Rate;
  io_sync_avg_time?: number;
  io_sync_count?: number;
  io_sync_count_details?: Rate;
  io_write_avg_time?: number;
  io_write_bytes?: number;
  io_write_bytes_details?: Rate;
  io_write_count?: number;
  io_write_count_details?: Rate;
  link_error?: string;
  log_files?: Array<string>;
  mem_alarm?: boolean;
  mem_calculation_strategy?: string;
  mem_limit?: number;
  mem_used?: number;
  mem_used_details?: Rate;
  name: string;
  os_pid?: string;
  processors?: number;
  product_name?: string;
  product_version?: string;
  queue_created?: number;
  queue_created_details?: Rate;
  queue_declared?: number;
  queue_declared_details?: Rate;
  queue_deleted?: number;
  queue_deleted_details?: Rate;
  rabbitmq_version?: string;
  running: boolean;
  sockets_total?: number;
  sockets_used?: number;
  sockets_used_details?: Rate;
  type: string;
  uptime?: number;
}

export interface NodeMemory {
  memory: unknown;
}

export interface NodeReplicas {
  lagging: number;
  leaders: number;
  max_lag?: number | null;
  members: number;
  node: string;
  running: boolean;
}

export type NumberOrText = number | string;

export interface ObjectTotals {
  channels: number;
  connections: number;
  consumers?: number | null;
  exchanges: number;
  queues: number;
}

export interface OffsetRequest {
  offset: number;
}

export interface Overview {
  churn_rates: Churn;
  cluster_name: string;
  cluster_tags: Record<string, unknown>;
  crypto_lib_version: string;
  default_queue_type: string;
  erlang_full_version: string;
  erlang_version: string;
  exchange_types: Array<Capability>;
  listeners?: Array<Listener> | null;
  message_stats: MessageStats;
  node?: string | null;
  object_totals: ObjectTotals;
  product_name: string;
  product_version: string;
  queue_totals: QueueTotals;
  rabbitmq_version: string;
}

export interface PageCounts {
  filtered_count: number;
  item_count: number;
  page: number;
  page_count: number;
  page_size: number;
  total_count: number;
}

export interface Parameter {
  component: string;
  name: string;
  owner?: unknown;
  value: unknown;
  vhost?: string | null;
}

export interface ParameterValue {
  value: unknown;
}

export interface ParkedResult {
  count: number;
}

export interface ParkedSelection {
  all?: boolean | null;
  group?: string | null;
  ids?: Array<string> | null;
}

export interface PasswordHash {
  ok: string;
}

export type PayloadEncoding = "string" | "base64";

export interface PendingMessage {
  delay_id?: string | null;
  due: number;
  exchange?: string | null;
  id: string;
  message_id?: string | null;
  overdue: boolean;
  payload_bytes: number;
  routing_key: string;
}

export interface PendingMessagePage {
  items: Array<PendingMessage>;
  next?: string | null;
  token: string;
}

export interface Permission {
  configure: string;
  read: string;
  user: string;
  vhost: string;
  write: string;
}

export interface PermissionSettings {
  configure: string;
  read: string;
  write: string;
}

export interface PlanBlocker {
  kind: string;
  reason: string;
}

export interface PlanReport {
  afterwards: Array<PlanBlocker>;
  blockers: Array<PlanBlocker>;
  last_failure?: string | null;
  leader: string;
  members: Array<PlannedMember>;
  size_afterwards: number;
  steps: Array<PlannedStep>;
  target: number;
}

export interface PlannedMember {
  behind?: number | null;
  node: string;
  running: boolean;
  state: string;
}

export interface PlannedStep {
  kind: string;
  reason: string;
  step: string;
}

export interface Policy {
  "apply-to"?: string;
  definition: Record<string, unknown>;
  name: string;
  owner?: string | null;
  pattern: string;
  priority?: number;
  vhost: string;
}

export interface PolicyDefinition {
  "apply-to"?: string;
  definition: Record<string, unknown>;
  name: string;
  owner?: string | null;
  pattern: string;
  priority?: number;
  vhost?: string;
}

export interface PolicyDryRun {
  applies: number;
  count: number;
  dropped: number;
  objects: Array<PolicyEffect>;
  queues_losing_messages: number;
}

export interface PolicyEffect {
  changes: Array<string>;
  dropped: number;
  is_exchange: boolean;
  may_lose_more: boolean;
  name: string;
  other_policy?: string | null;
  result: PolicyResult;
  warnings: Array<string>;
}

export type PolicyResult = "removed" | "overridden" | "unsupported" | "applies";

export interface PolicySettings {
  "apply-to"?: string;
  definition: Record<string, unknown>;
  owner?: string | null;
  pattern: string;
  priority?: number;
}

export interface Problem {
  cause: string;
  command?: string | null;
  consequences: Array<Problem>;
  count: number;
  examples: Array<ProblemExample>;
  kind: string;
  manual: string;
  object: ProblemObject;
  remedy: string;
  severity: ProblemSeverity;
  summary: string;
}

export interface ProblemExample {
  detail?: string | null;
  name: string;
  routing_keys?: Array<UnroutableKey>;
  vhost?: string | null;
}

export interface ProblemList {
  collected_at: number;
  omitted: number;
  problems: Array<Problem>;
}

export interface ProblemObject {
  name?: string | null;
  type: ProblemObjectType;
  vhost?: string | null;
}

export type ProblemObjectType = "cluster" | "node" | "vhost" | "journal" | "queue" | "connection" | "shovel" | "exchange" | "federation";

export type ProblemSeverity = "critical" | "warning";

export interface PublishResult {
  routed: boolean;
}

export interface Queue {
  arguments: Record<string, unknown>;
  auto_delete: boolean;
  consumer_capacity?: number;
  consumer_details?: Array<Consumer>;
  consumer_utilisation?: number;
  consumers?: number;
  conversion_percent?: number;
  counters_id?: string;
  deduplication_keys?: number;
  delayed_exchange?: string;
  delayed_retry?: string;
  delivery_burst?: number;
  delivery_limit?: NumberOrText;
  delivery_rate?: string;
  durable: boolean;
  effective_policy_definition: Record<string, unknown>;
  exclusive: boolean;
  exclusive_consumer_tag?: string | null;
  first_offset?: number;
  first_timestamp?: number | null;
  head_message_timestamp?: number | null;
  idle_since?: string;
  leader?: string | null;
  max_lag?: number;
  max_unacked?: number;
  members: Array<string>;
  memory?: number;
  message_balance?: QueueBalance;
  message_bytes?: number;
  message_bytes_dlx?: number;
  message_bytes_paged_out?: number;
  message_bytes_persistent?: number;
  message_bytes_ram?: number;
  message_bytes_ready?: number;
  message_bytes_unacknowledged?: number;
  message_groups?: MessageGroups;
  message_stats?: MessageStats;
  messages?: number;
  messages_by_priority?: Record<string, number>;
  messages_deduplicated?: number;
  messages_delayed?: number;
  messages_details?: Rate;
  messages_dlx?: number;
  messages_evicted?: number;
  messages_paged_out?: number;
  messages_persistent?: number;
  messages_ram?: number;
  messages_ready?: number;
  messages_ready_details?: Rate;
  messages_unacknowledged?: number;
  messages_unacknowledged_details?: Rate;
  name: string;
  next_offset?: number;
  node: string;
  oldest_ready_at?: number | null;
  oldest_unacknowledged_at?: number | null;
  online: Array<string>;
  operator_policy?: string | null;
  owner_pid_details?: ConnectionReference;
  paused?: boolean;
  paused_groups?: number;
  policy?: string | null;
  readers?: Record<string, number>;
  segments?: number;
  single_active_consumer_tag?: string | null;
  slave_nodes?: Array<string>;
  state?: string;
  storage_version: number;
  synchronised_slave_nodes?: Array<string>;
  tracked_offsets?: number;
  type: string;
  user_who_performed_action: string;
  vhost: string;
  waiting_for?: string;
}

export interface QueueAction {
  action: string;
}

export interface QueueBalance {
  entered: number;
  initial: number;
  left: Record<string, number>;
  present: number;
}

export interface QueueDeclaration {
  arguments?: Record<string, unknown>;
  auto_delete?: boolean;
  durable?: boolean;
  queue_type?: string | null;
}

export interface QueueDefinition {
  arguments?: Record<string, unknown>;
  auto_delete?: boolean;
  durable?: boolean | null;
  encoded_arguments?: string;
  name: string;
  precedes_policies?: boolean;
  type?: string | null;
  vhost?: string;
}

export interface QueueLoss {
  may_lose_more: boolean;
  messages: number;
  name: string;
  vhost: string;
}

export interface QueueReference {
  name: string;
  vhost: string;
}

export interface QueueResult {
  name: string;
  result: string;
  size?: NumberOrText;
  vhost: string;
}

export interface QueueSelection {
  queue_pattern?: string | null;
  vhost_pattern?: string | null;
}

export interface QueueSetting {
  name: string;
  overruled: Array<string>;
  source: string;
  value: string;
}

export interface QueueToReconcile {
  has_lost_member: boolean;
  members: number;
  name: string;
  target: number;
  vhost: string;
}

export interface QueueTotals {
  messages: number;
  messages_details: Rate;
  messages_ready: number;
  messages_ready_details: Rate;
  messages_unacknowledged: number;
  messages_unacknowledged_details: Rate;
}

export interface QueuedMessage {
  arrived_at?: number | null;
  dead_letter_reason?: string | null;
  delivery_count: number;
  exchange: string;
  expires_in_ms?: number | null;
  headers_omitted: boolean;
  id: string;
  payload: string;
  payload_bytes: number;
  payload_encoding: PayloadEncoding;
  payload_truncated: boolean;
  properties: MessageProperties;
  redelivered: boolean;
  routing_key: string;
  state: QueuedState;
}

export interface QueuedMessagePage {
  items: Array<QueuedMessage>;
  next?: string | null;
  scanned: number;
  token: string;
}

export type QueuedState = "ready" | "unacknowledged" | "delayed" | "dead_letter";

export interface QuorumMember {
  "Commit Index": NumberOrText;
  Hibernated: unknown;
  "Last Applied": NumberOrText;
  "Last Log Index": NumberOrText;
  "Last Log Term": NumberOrText;
  "Last Written": NumberOrText;
  "Machine Version": unknown;
  Membership: string;
  "Node Name": string;
  "Raft State": string;
  "Snapshot Index": NumberOrText;
  Term: NumberOrText;
  Warning?: string;
}

export interface Rate {
  avg?: number;
  avg_rate?: number;
  rate: number;
  samples?: Array<Sample>;
}

export interface RebalanceResult {
  failed: number;
  nodes: Array<LeaderCount>;
}

export interface RecentDiscards {
  omitted: number;
  series: Array<DiscardGroup>;
  unreachable_nodes: Array<string>;
}

export interface ReconciliationReport {
  auto_remove: boolean;
  below_target: number;
  blocked: Record<string, number>;
  checked: number;
  done: Record<string, number>;
  enabled: boolean;
  failed: Record<string, number>;
  last_duration?: number | null;
  last_pass?: number | null;
  next_pass?: number | null;
  node: string;
  now: number;
  passes: number;
  queues: number;
  remaining: number;
  running: number;
  target_group_size: number;
  waiting: number;
}

export interface ReconciliationResult {
  node: string;
  reason?: string;
  result: string;
}

export interface ReloadReport {
  applied: Array<string>;
  restart_required: Array<string>;
}

export interface ReplicaOverview {
  collected_at: number;
  most_lagging: Array<MemberLag>;
  nodes: Array<NodeReplicas>;
  to_reconcile: Array<QueueToReconcile>;
  to_reconcile_count: number;
}

export interface ResetRequest {
  force?: boolean;
  seed?: string | null;
}

export interface Retirement {
  is_member: boolean;
  progress: Array<string>;
}

export interface RouteTestBinding {
  arguments: Record<string, unknown>;
  destination: string;
  destination_type: string;
  matched_key?: string | null;
  properties_key: string;
  routing_key: string;
}

export interface RouteTestKey {
  key: string;
  source: string;
}

export interface RouteTestNearMatch {
  binding: RouteTestBinding;
  exchange: string;
  reason: string;
}

export interface RouteTestRequest {
  correlation_id?: string | null;
  headers?: Record<string, unknown>;
  message_id?: string | null;
  routing_key?: string;
  timestamp?: number | null;
}

export interface RouteTestResult {
  near_matches: Array<RouteTestNearMatch>;
  near_matches_truncated: boolean;
  permission_refusal?: string | null;
  queues: Array<string>;
  random: boolean;
  refusal?: string | null;
  routing_keys: Array<RouteTestKey>;
  steps: Array<RouteTestStep>;
  truncated: boolean;
}

export type RouteTestSelection = "match" | "hash" | "random" | "delay";

export interface RouteTestStep {
  alternate_exchange?: string | null;
  bindings: Array<RouteTestBinding>;
  exchange: string;
  exchange_type: string;
  has_bindings: boolean;
  selection: RouteTestSelection;
}

export interface Sample {
  sample: number;
  timestamp: number;
}

export interface SavedCopy {
  bytes: number;
  incarnation?: string | null;
  name: string;
  sequence?: number | null;
  state_file_summary: string;
}

export interface SearchProgress {
  messages: number;
  messages_searched: number;
  queues: number;
  queues_done: number;
}

export interface SearchStep {
  discards: Array<DiscardGroup>;
  items: Array<FoundMessage>;
  next?: string | null;
  not_covered: Array<string>;
  progress: SearchProgress;
  settled: Array<SettledMessage>;
  skipped_queues: Record<string, Array<string>>;
  unreachable_nodes: Array<string>;
}

export interface SequenceChange {
  copies: Array<ClassChange>;
  done: boolean;
  from?: number | null;
  risks: Array<string>;
  to: number;
}

export interface SettledMessage {
  correlation_id?: string | null;
  delivery_count: number;
  holder: MessageHolder;
  id: string;
  last_error?: string | null;
  message_id?: string | null;
  outcome: string;
  routing_key: string;
  settled_at: number;
  source: string;
}

export interface Shovel {
  blocked_status: string;
  dest_exchange?: string;
  dest_exchange_key?: string;
  dest_protocol?: string;
  dest_queue?: string;
  dest_uri?: string;
  forwarded: number;
  forwarded_again: number;
  is_halted: boolean;
  name: string;
  node: string;
  pending: number;
  possible_duplicates: number;
  reason?: string;
  remaining: NumberOrText;
  remaining_unacked: NumberOrText;
  skipped: number;
  src_exchange?: string;
  src_exchange_key?: string;
  src_offset?: number;
  src_protocol?: string;
  src_queue?: string;
  src_uri?: string;
  started_at: number;
  state: LinkState;
  timestamp: string;
  type: string;
  unforwardable: Array<UnforwardableMessage>;
  unforwardable_count: number;
  vhost: string;
}

export interface ShrinkRequest {
  force?: boolean;
}

export interface SkipReasons {
  access_refused: number;
  not_dead_lettered: number;
  not_found: number;
  not_ready: number;
  queue_deleted: number;
  same_queue: number;
}

export interface SkippedDefinition {
  object: string;
  reason: string;
  vhost: string;
}

export type StateFileStatus = "none" | "valid" | "syncing" | "damaged" | "quarantined" | "unreadable";

export interface StopCheck {
  node: string;
  reasons: Array<Problem>;
  safe: boolean;
}

export interface TailBatch {
  messages: Array<TailedMessage>;
  skipped: number;
  started_nodes: Array<string>;
  unreachable_nodes: Array<string>;
}

export interface TailRequest {
  body?: string | null;
  exchange?: string | null;
  header?: string | null;
  header_value?: string | null;
  id: string;
  queue?: string | null;
  routing_key?: string | null;
}

export interface TailedMessage {
  connection?: string | null;
  exchange: string;
  headers_omitted: boolean;
  payload: string;
  payload_bytes: number;
  payload_encoding: PayloadEncoding;
  properties: MessageProperties;
  queue_count: number;
  queues: Array<string>;
  routing_key: string;
  time: number;
  user?: string | null;
}

export interface TargetNode {
  node: string;
}

export interface TopicPermission {
  exchange: string;
  read: string;
  user: string;
  vhost: string;
  write: string;
}

export interface TopicPermissionSettings {
  exchange: string;
  read: string;
  write: string;
}

export interface UnacknowledgedList {
  items: Array<UnacknowledgedMessage>;
  next?: string | null;
}

export interface UnacknowledgedMessage {
  age_ms?: number | null;
  delivered_at?: number | null;
  delivery_count: number;
  holder: MessageHolder;
  id: string;
  payload_bytes: number;
  redelivered: boolean;
}

export interface UnforwardableMessage {
  message: string;
  reason: string;
}

export interface UnroutableKey {
  near_match?: string | null;
  routing_key: string;
}

export interface User {
  hashing_algorithm?: string | null;
  limits?: Record<string, number> | null;
  name: string;
  password?: string | null;
  password_hash?: string | null;
  tags: Array<string>;
}

export interface UserLimits {
  user: string;
  value: Record<string, number>;
}

export interface UserNames {
  users: Array<string>;
}

export interface UserSettings {
  hashing_algorithm?: string | null;
  limits?: Record<string, number> | null;
  password?: string | null;
  password_hash?: string | null;
  tags: Array<string>;
}

export interface Vhost {
  cluster_state: Record<string, string>;
  default_queue_type: string;
  description: string;
  message_stats: MessageStats;
  messages: number;
  messages_details: Rate;
  messages_ready: number;
  messages_ready_details: Rate;
  messages_unacknowledged: number;
  messages_unacknowledged_details: Rate;
  metadata: VhostMetadata;
  name: string;
  protected_from_deletion: boolean;
  recv_oct: number;
  recv_oct_details: Rate;
  send_oct: number;
  send_oct_details: Rate;
  tags: Array<string>;
  tracing: boolean;
}

export interface VhostDefinition {
  default_queue_type?: string | null;
  description?: string | null;
  metadata?: Record<string, unknown> | null;
  name: string;
  protected_from_deletion?: boolean | null;
  tags?: Array<string> | null;
  tracing?: boolean | null;
}

export interface VhostLimits {
  value: Record<string, number>;
  vhost: string;
}

export interface VhostMetadata {
  default_queue_type: string;
  description: string;
  tags: Array<string>;
}

export interface VhostSettings {
  default_queue_type?: string | null;
  description?: string | null;
  metadata?: Record<string, unknown> | null;
  protected_from_deletion?: boolean | null;
  tags?: Array<string> | null;
  tracing?: boolean | null;
}

export interface WaitingCopy {
  node: string;
  reason: string;
}

export interface WaitingSelection {
  all?: boolean | null;
  group?: string | null;
  ids?: Array<string> | null;
}
