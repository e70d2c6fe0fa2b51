//! Registry of the node's client connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use amq_protocol_types::AMQPValue;
use auth::Principal;
use client_api::mailbox::Mailbox;
use client_api::request::{ChannelId, Error, Event};
use client_api::status::{AMQP_PROTOCOL, ClientProtocol, ConnectionStatus, SessionStatus};
use cluster::holds::Holds;
use metadata::access::Access;
use metadata::objects::Name;
use metadata::state::State;
use model::flow::{FlowCause, FlowReason};
use model::gauges::ClientGauges;
use model::id::{ConnectionId, ConsumerId, QueueId};
use model::refusal::code;
use parking_lot::Mutex;
use queue_core::command::Detach;
use queue_shard::command::{Batch, Command};
use queue_shard::connection_handle::ConnectionHandle;
use queue_shard::event_sink::EventSink;
use queue_shard::rpc::command::QueueCommand;
use queue_shard::shards::Shards;
use runtime::clock;
use tokio::sync::SetOnce;

use crate::ClientEndpoint;
use crate::id_generator::IdGenerator;

/// How long a request may still wait after a forced close, so that those to healthy queues complete.
const CLOSE_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The state of a connection that is visible outside its task.
#[derive(Debug)]
pub struct ConnectionRecord {
    pub id: ConnectionId,
    pub name: String,
    pub peer: ClientEndpoint,
    pub handle: Arc<ConnectionHandle>,
    pub connected_at_ms: u64,
    /// The reason, if the broker rather than the client has closed the connection.
    forced_close: SetOnce<Error>,
    login: Mutex<LoginState>,
    /// The user and the name that the client gave, once the connection is admitted.
    pub(crate) client: OnceLock<(Name, Option<String>)>,
    /// Set if the client speaks another protocol than the listener's usual one.
    pub(crate) protocol_name: OnceLock<&'static str>,
    /// The session knows these too, but does not answer while one of its requests waits.
    consumers: Mutex<BTreeMap<ConsumerId, ConsumerRecord>>,
    /// Set with the first consumer of a queue.
    pub(crate) shards: OnceLock<Arc<Shards>>,
    /// The bytes and frames in the last status, so that these counters never decrease.
    counters: Mutex<[u64; 4]>,
    /// Why the connection takes no further publishes.
    pub wait: Mutex<Option<FlowCause>>,
    pub last_nack: Mutex<Option<FlowCause>>,
}

/// Identifies the channel and queue of a consumer, so that another task can cancel it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConsumerRecord {
    pub(crate) channel: ChannelId,
    pub(crate) queue: QueueId,
    /// Whether a queue removes each message as it delivers it.
    pub(crate) no_ack: bool,
    /// Whether the queue has accepted the consumer. An earlier cancellation could overtake it.
    pub(crate) is_subscribed: bool,
}

/// The results of authentication and `connection.open`.
#[derive(Debug, Clone, Default)]
pub struct LoginState {
    pub user: Option<Principal>,
    /// The virtual host and the permissions last checked; `None` before `connection.open`.
    pub access: Option<Access>,
}

impl ConnectionRecord {
    fn new(name: String, peer: ClientEndpoint, handle: ConnectionHandle, now_ms: u64) -> Self {
        Self {
            id: handle.id,
            name,
            peer,
            handle: Arc::new(handle),
            connected_at_ms: now_ms,
            forced_close: SetOnce::new(),
            login: Mutex::default(),
            client: OnceLock::new(),
            consumers: Mutex::default(),
            shards: OnceLock::new(),
            counters: Mutex::default(),
            protocol_name: OnceLock::new(),
            wait: Mutex::default(),
            last_nack: Mutex::default(),
        }
    }

    pub fn login(&self) -> LoginState {
        self.login.lock().clone()
    }

    /// Whether the connection has completed its handshake, as `user` if that is given.
    pub fn is_open_as(&self, user: Option<&str>) -> bool {
        let login = self.login.lock();
        let name = login.user.as_ref().map(|it| &*it.name);
        login.access.is_some() && (user.is_none() || user == name)
    }

    /// See [`Principal::user_backend`]. `None` before the login.
    pub fn user_backend(&self) -> Option<String> {
        self.login.lock().user.as_ref().and_then(Principal::user_backend).map(str::to_owned)
    }

    /// Keeps the counters of `status` for [`Self::busy_status`].
    pub fn save_counters(&self, status: &ConnectionStatus) {
        let ConnectionStatus { bytes_in, bytes_out, ref session, .. } = *status;
        *self.counters.lock() = [bytes_in, bytes_out, session.frames_in, session.frames_out];
    }

    /// Describes a connection that does not answer while its request waits, so that an operator can
    /// still find and close it. Returns `None` before `connection.open`.
    pub fn busy_status(&self) -> Option<ConnectionStatus> {
        let LoginState { user, access } = self.login();
        let [bytes_in, bytes_out, frames_in, frames_out] = *self.counters.lock();
        let name = self.client.get().and_then(|(_, name)| name.as_deref());
        let name = name.map(|it| ("connection_name".into(), AMQPValue::LongString(it.into())));
        let session = SessionStatus {
            client_properties: BTreeMap::from_iter(name).into(),
            protocol: match self.peer.protocol {
                ClientProtocol::Amqp => {
                    (*self.protocol_name.get().unwrap_or(&AMQP_PROTOCOL)).to_owned()
                }
                other => other.label().to_uppercase(),
            },
            state: if self.is_force_closed() { "closing" } else { "running" },
            user: user?.name.to_string(),
            vhost: access?.vhost.to_string(),
            frames_in,
            frames_out,
            ..SessionStatus::default()
        };
        Some(ConnectionStatus {
            session,
            bytes_in,
            bytes_out,
            bytes_pending: 0,
            is_throttled: true,
        })
    }

    pub(crate) fn set_user(&self, user: Principal) {
        self.login.lock().user = Some(user);
    }

    pub(crate) fn consumers(&self) -> BTreeMap<ConsumerId, ConsumerRecord> {
        self.consumers.lock().clone()
    }

    pub(crate) fn add_consumer(&self, id: ConsumerId, consumer: ConsumerRecord) {
        self.consumers.lock().insert(id, consumer);
    }

    /// Returns `false` if a revocation has removed the consumer.
    pub(crate) fn on_subscribed(&self, id: ConsumerId) -> bool {
        self.consumers.lock().get_mut(&id).map(|consumer| consumer.is_subscribed = true).is_some()
    }

    pub(crate) fn remove_consumer(&self, id: ConsumerId) -> Option<ConsumerRecord> {
        self.consumers.lock().remove(&id)
    }

    fn alarm_reason(&self, holds: &Holds) -> Option<FlowReason> {
        holds.of_connection(self.login.lock().access.as_ref().map(|access| &*access.vhost))
    }

    /// Reloads the permissions and returns whether they may have changed.
    pub(crate) fn refresh_access(&self, state: &State) -> bool {
        let mut login = self.login.lock();
        let Some(access) = &mut login.access else { return false };
        let before = access.clone();
        access.refresh(state);
        !access.has_same_permission(&before)
    }

    pub(crate) fn is_force_closed(&self) -> bool {
        self.forced_close.initialized()
    }

    /// Fails with the reason for a forced close.
    pub(crate) fn check_open(&self) -> Result<(), Error> {
        self.forced_close.get().cloned().map_or(Ok(()), Err)
    }

    /// Waits for a forced close, and returns its reason.
    pub(crate) async fn closed(&self) -> &Error {
        self.forced_close.wait().await
    }

    /// Drops `request` soon after a forced close, because the session cannot release its consumers,
    /// messages and exclusive queues while it waits.
    pub(crate) async fn until_closed<T>(
        &self,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let closed = async {
            let error = self.forced_close.wait().await;
            tokio::time::sleep(CLOSE_GRACE_PERIOD).await;
            error.clone()
        };
        tokio::select! {
            biased;
            result = request => result,
            error = closed => Err(error),
        }
    }

    /// Closes the connection with 320 (`CONNECTION_FORCED`).
    pub fn close(&self, reason: &str) {
        self.close_with(Error::new(code::CONNECTION_FORCED, reason));
    }

    pub(crate) fn close_with(&self, error: Error) {
        // The first reason stays.
        drop(self.forced_close.set(error.clone()));
        self.handle.sink.post_one(Event::Close(error));
        // The session may see the event much later, and drops the deliveries that follow it.
        let Some(shards) = self.shards.get() else { return };
        let mut by_queue = BTreeMap::<QueueId, Box<Detach>>::new();
        for (id, consumer) in self.consumers.lock().iter().filter(|(_, it)| it.no_ack) {
            by_queue.entry(consumer.queue).or_default().consumers.insert(*id);
        }
        for (queue, detach) in by_queue {
            let detach = QueueCommand::Detach { connection: self.id, detach };
            shards.post(queue, Batch::single(Command::cast(queue, detach)));
        }
    }
}

/// Assigns connection IDs and tracks the open connections.
#[derive(Debug, Default)]
pub struct Connections {
    ids: IdGenerator,
    open: Mutex<OpenConnections>,
}

#[derive(Debug, Default)]
struct OpenConnections {
    records: BTreeMap<ConnectionId, Arc<ConnectionRecord>>,
    by_name: BTreeSet<(String, ConnectionId)>,
    /// The connections that have been used since they last reported their status.
    active: BTreeSet<ConnectionId>,
    /// The sums of the others, by protocol.
    idle: BTreeMap<String, ClientGauges>,
    /// The alarms last sent to the connections. Shares a lock with `records`, so that a new
    /// connection sees each change exactly once.
    holds: Holds,
}

impl OpenConnections {
    fn select(&self, ids: impl Iterator<Item = ConnectionId>) -> Vec<Arc<ConnectionRecord>> {
        ids.filter_map(|id| self.records.get(&id).cloned()).collect()
    }
}

/// The protocol of an idle connection, and what it adds to the sums.
pub(crate) type Share = (String, ClientGauges);

impl Connections {
    /// Registers a connection that is named after its addresses.
    pub fn add(
        &self,
        peer: ClientEndpoint,
        make_handle: impl FnOnce(ConnectionId) -> ConnectionHandle,
    ) -> Arc<ConnectionRecord> {
        self.add_named(format!("{} -> {}", peer.remote, peer.local), peer, make_handle)
    }

    /// Registers a connection, and posts `Blocked` to its mailbox if an alarm is active.
    pub(crate) fn add_named(
        &self,
        name: String,
        peer: ClientEndpoint,
        make_handle: impl FnOnce(ConnectionId) -> ConnectionHandle,
    ) -> Arc<ConnectionRecord> {
        let handle = make_handle(self.next_id());
        let record = Arc::new(ConnectionRecord::new(name, peer, handle, clock::system_time_ms()));
        let mut open = self.open.lock();
        if let Some(reason) = open.holds.of_connection(None) {
            record.handle.sink.post_one(Event::Blocked(reason));
        }
        open.records.insert(record.id, Arc::clone(&record));
        open.by_name.insert((record.name.clone(), record.id));
        open.active.insert(record.id);
        record
    }

    /// Records the virtual host of a connection, and posts `Blocked` if that has an alarm.
    pub(crate) fn set_access(&self, record: &ConnectionRecord, access: Access) {
        let open = self.open.lock();
        let reason = open.holds.of_connection(Some(&access.vhost));
        if reason != record.alarm_reason(&open.holds) {
            record.handle.sink.post_one(alarm_event(reason));
        }
        record.login.lock().access = Some(access);
    }

    /// Creates a record for a management request. The record has a unique ID but is not registered.
    pub fn internal(&self) -> ConnectionRecord {
        let handle =
            ConnectionHandle::new(self.next_id(), EventSink::new(Mailbox::new()), Arc::default());
        let peer = ClientEndpoint::without_socket(Ipv4Addr::UNSPECIFIED);
        ConnectionRecord::new("operator".to_owned(), peer, handle, 0)
    }

    fn next_id(&self) -> ConnectionId {
        ConnectionId(self.ids.next())
    }

    /// Sets the node and boot numbers embedded in new connection IDs.
    pub(crate) fn set_node_boot(&self, node: u16, boot: u64) {
        self.ids.set_node(node, boot);
    }

    /// The connection must be active.
    pub(crate) fn remove(&self, record: &ConnectionRecord) {
        let mut open = self.open.lock();
        open.records.remove(&record.id);
        open.by_name.remove(&(record.name.clone(), record.id));
        open.active.remove(&record.id);
    }

    /// Replaces the share of a connection in the sums. An active one has none.
    pub(crate) fn set_idle(&self, id: ConnectionId, old: Option<&Share>, new: Option<&Share>) {
        let mut open = self.open.lock();
        if let Some((protocol, gauges)) = old {
            open.idle.get_mut(protocol).into_iter().for_each(|sum| *sum -= *gauges);
            open.active.insert(id);
        }
        if let Some((protocol, gauges)) = new {
            *open.idle.entry(protocol.clone()).or_default() += *gauges;
            open.active.remove(&id);
        }
    }

    /// The connections that must be asked for their status, and the sums of the others by protocol.
    pub fn active_and_idle(&self) -> (Vec<Arc<ConnectionRecord>>, BTreeMap<String, ClientGauges>) {
        let open = self.open.lock();
        (open.select(open.active.iter().copied()), open.idle.clone())
    }

    /// Usually one. A link that restarts can have two for a moment.
    pub fn named(&self, name: &str) -> Vec<Arc<ConnectionRecord>> {
        let open = self.open.lock();
        let later = open.by_name.range((name.to_owned(), ConnectionId(0))..);
        open.select(later.take_while(|(other, _)| other == name).map(|(_, id)| *id))
    }

    /// The `owners` on this node, and the connections that consume from the sorted `queues`.
    pub fn users_of(
        &self,
        queues: &[QueueId],
        owners: impl Iterator<Item = ConnectionId>,
    ) -> Vec<Arc<ConnectionRecord>> {
        let is_selected = |it: &ConsumerRecord| queues.binary_search(&it.queue).is_ok();
        let open = self.open.lock();
        let consumers = open.records.values().filter(|record| {
            record.shards.get().is_some() && record.consumers.lock().values().any(is_selected)
        });
        open.select(consumers.map(|record| record.id).chain(owners))
    }

    /// Returns the open connections, oldest first.
    pub fn all(&self) -> Vec<Arc<ConnectionRecord>> {
        self.open.lock().records.values().map(Arc::clone).collect()
    }

    pub fn count(&self) -> usize {
        self.open.lock().records.len()
    }

    /// Closes the connections that match `predicate` and returns their number.
    pub fn close(&self, reason: &str, predicate: impl Fn(&ConnectionRecord) -> bool) -> usize {
        let mut count = 0;
        for record in self.all() {
            if predicate(&record) {
                record.close(reason);
                count += 1;
            }
        }
        count
    }

    /// Notifies the connections whose alarm has changed.
    pub(crate) fn notify_alarms(&self, holds: Holds) {
        let mut open = self.open.lock();
        for record in open.records.values() {
            let reason = record.alarm_reason(&holds);
            if reason != record.alarm_reason(&open.holds) {
                record.handle.sink.post_one(alarm_event(reason));
            }
        }
        open.holds = holds;
    }
}

fn alarm_event(reason: Option<FlowReason>) -> Event {
    reason.map_or(Event::Unblocked, Event::Blocked)
}
