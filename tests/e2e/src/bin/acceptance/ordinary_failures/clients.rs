//! Clients that stay with one node each, and record every error and delay that they see.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use e2e::client::confirms::Confirms;
use e2e::client::topology::{DURABLE, EXCLUSIVE};
use e2e::client::{Client, ClientError, ClientResult};
use e2e::cluster::{Cluster, channel_with_timeout, node_name, quorum_arguments};
use e2e::content::Properties;
use e2e::pair::await_in_sync;
use e2e::table;
use e2e::wait::until_ok_within;
use serde_json::json;

use super::{NODES, require};

/// The names of the queues, which are also their binding keys.
pub(super) const QUORUM: &str = "quorum";
pub(super) const STREAM: &str = "stream";
const PAIRED: &str = "paired";
const EXCHANGE: &str = "events";
/// The time between two messages of a publisher, and between two attempts to connect.
const INTERVAL: Duration = Duration::from_millis(200);
/// The lifetime of an exclusive queue, and the time between two logins.
const CHURN_INTERVAL: Duration = Duration::from_millis(500);
/// Longer than any fault and than the broker's own timeouts.
const REPLY_TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    ConfirmingPublisher(&'static str),
    PlainPublisher(&'static str),
    Consumer(&'static str),
    /// Declares, binds and deletes exclusive queues on one connection.
    Subscriber,
    /// Connects and disconnects.
    Visitor,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ClientId {
    node: usize,
    role: Role,
}

impl fmt::Display for ClientId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = match self.role {
            Role::ConfirmingPublisher(queue) => format!("{queue} publisher with confirms"),
            Role::PlainPublisher(queue) => format!("{queue} publisher without confirms"),
            Role::Consumer(queue) => format!("{queue} consumer"),
            Role::Subscriber => "temporary subscriber".to_owned(),
            Role::Visitor => "short-lived connection".to_owned(),
        };
        write!(formatter, "{} {role}", node_name(self.node))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Incident {
    Nack,
    /// A connection or channel was closed, or a request got no reply.
    Closed,
    Cancelled,
    /// A login failed. This is the only incident that is allowed.
    Refused,
    /// A confirmed message was not delivered.
    Lost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Delay {
    Confirm,
    DeliveryGap,
    /// Of one request to declare, bind or delete.
    Declaration,
}

/// What the clients of running nodes have seen.
#[derive(Debug, Default)]
pub(super) struct Observations {
    /// The clients that saw each incident, once for each time, keyed also by the broker's reason.
    incidents: BTreeMap<(Incident, String), Vec<ClientId>>,
    delays: BTreeMap<(Delay, usize), Duration>,
}

impl Observations {
    pub(super) fn count(&self, incident: Incident) -> usize {
        let matching = self.incidents.iter().filter(|((kind, _), _)| *kind == incident);
        matching.map(|(_, clients)| clients.len()).sum()
    }

    pub(super) fn longest(&self, delay: Delay, node: usize) -> Duration {
        self.delays.get(&(delay, node)).copied().unwrap_or_default()
    }

    pub(super) fn violations(&self) -> Vec<String> {
        let forbidden = self.incidents.iter().filter(|((kind, _), _)| *kind != Incident::Refused);
        let describe = |((kind, reason), clients): (&(Incident, String), &Vec<ClientId>)| {
            let counts = clients.iter().collect::<BTreeSet<_>>().into_iter().map(|client| {
                format!("{client} ({})", clients.iter().filter(|other| *other == client).count())
            });
            format!("{kind:?}{reason}: {}", counts.collect::<Vec<_>>().join(", "))
        };
        forbidden.map(describe).collect()
    }

    fn record(&mut self, incident: Incident, reason: String, client: ClientId) {
        self.incidents.entry((incident, reason)).or_default().push(client);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Pending,
    Confirmed,
    /// Nacked, sent without confirms, or unconfirmed when its connection closed.
    Unknown,
}

#[derive(Debug)]
struct Message {
    publisher: ClientId,
    sent: Instant,
    outcome: Outcome,
    /// The nodes whose consumer has received it.
    readers: BTreeSet<usize>,
}

impl Message {
    fn is_missing(&self) -> bool {
        let is_streamed = self.publisher.role == Role::ConfirmingPublisher(STREAM);
        let expected = if is_streamed { NODES.len() } else { 1 };
        self.outcome == Outcome::Confirmed && self.readers.len() < expected
    }
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum NodeState {
    #[default]
    Running,
    /// The scenario stops the node, and no client has noticed yet.
    Stopping,
    Stopped,
}

#[derive(Debug, Default)]
struct State {
    nodes: [NodeState; 3],
    /// How often each node was stopped.
    shutdowns: [usize; 3],
    /// Indexed by the number in the body.
    messages: Vec<Message>,
    /// The number of messages that were checked for loss.
    settled: usize,
    /// When each client began the latest operation that has succeeded.
    progress: BTreeMap<ClientId, Option<Instant>>,
    seen: Observations,
}

impl State {
    fn record_progress(&mut self, client: ClientId, began: Instant) {
        let latest = self.progress.entry(client).or_default();
        *latest = Some(began).max(*latest);
    }
}

/// The clients of all nodes. They run until the process exits.
#[derive(Debug, Default, Clone)]
pub(super) struct Clients(Arc<Mutex<State>>);

impl Clients {
    /// Declares a queue of each replicated type, and starts the clients.
    pub(super) fn start(&self, cluster: &Cluster) {
        let response = cluster.api(0).put("journals/j", &json!({ "node": "n0", "backup": "n1" }));
        assert_eq!(response.status, 201, "{}", response.text());
        await_in_sync(cluster, 0);
        let mut client = cluster.channel(0);
        client.declare_exchange(1, EXCHANGE, "topic", DURABLE, &table! {}).expect("declare");
        let mut roles = vec![Role::Subscriber, Role::Visitor];
        for (queue, arguments) in [
            (QUORUM, quorum_arguments()),
            (STREAM, table! { "x-queue-type" => "stream" }),
            (PAIRED, table! { "x-journal" => "j" }),
        ] {
            client.declare_queue(1, queue, DURABLE, &arguments).expect("declare");
            client.bind(1, queue, EXCHANGE, queue, &table! {}).expect("bind");
            roles.extend([
                Role::ConfirmingPublisher(queue),
                Role::PlainPublisher(queue),
                Role::Consumer(queue),
            ]);
        }
        for node in NODES {
            for &role in &roles {
                let id = ClientId { node, role };
                self.lock().progress.insert(id, None);
                let worker = Worker { id, clients: self.clone(), shutdowns: 0, next_offset: 0 };
                let address = cluster.amqp(node);
                thread::spawn(move || worker.run(address));
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("a client panicked")
    }

    /// Ignores the errors on the present connections to `node`, and opens no new ones.
    pub(super) fn expect_shutdown(&self, node: usize) {
        let mut state = self.lock();
        state.nodes[node] = NodeState::Stopping;
        state.shutdowns[node] += 1;
    }

    /// Lets the clients of `node` connect again. Returns whether any had been disconnected.
    pub(super) fn reconnect(&self, node: usize) -> bool {
        std::mem::take(&mut self.lock().nodes[node]) == NodeState::Stopped
    }

    /// Returns whether `node` has confirmed a message for the quorum queue that was sent after
    /// `since`.
    pub(super) fn has_quorum_confirm(&self, node: usize, since: Instant) -> bool {
        let publisher = ClientId { node, role: Role::ConfirmingPublisher(QUORUM) };
        self.lock().progress[&publisher] > Some(since)
    }

    /// Fails unless every client has completed an operation that began after `since`.
    pub(super) fn check_progress(&self, since: Instant) -> Result<(), String> {
        let state = self.lock();
        let stuck = state.progress.iter().filter(|(_, latest)| **latest < Some(since));
        let stuck: Vec<String> = stuck.map(|(client, _)| client.to_string()).collect();
        require(stuck.is_empty(), format!("no progress: {}", stuck.join(", ")))
    }

    /// Waits until the messages so far are confirmed and delivered, and records the lost ones.
    /// Fails if a publish gets neither a confirm nor a nack.
    pub(super) fn await_settled(&self, timeout: Duration) -> Result<(), String> {
        let range = {
            let mut state = self.lock();
            let end = state.messages.len();
            std::mem::replace(&mut state.settled, end)..end
        };
        let publishers_of = |is_selected: fn(&Message) -> bool| -> Vec<ClientId> {
            let state = self.lock();
            let selected = state.messages[range.clone()].iter().filter(|item| is_selected(item));
            selected.map(|message| message.publisher).collect()
        };
        let await_none = |is_selected: fn(&Message) -> bool| {
            until_ok_within(timeout, || {
                let publishers = publishers_of(is_selected);
                if publishers.is_empty() { Ok(()) } else { Err(publishers) }
            })
        };
        let answered = await_none(|message| message.outcome == Outcome::Pending);
        for publisher in await_none(Message::is_missing).err().unwrap_or_default() {
            self.lock().seen.record(Incident::Lost, String::new(), publisher);
        }
        answered.map_err(|publishers| {
            format!("{} publishes got no reply, first of {}", publishers.len(), publishers[0])
        })
    }

    /// Returns what the clients have seen since the last call.
    pub(super) fn take_observations(&self) -> Observations {
        std::mem::take(&mut self.lock().seen)
    }
}

/// The thread of one client.
struct Worker {
    id: ClientId,
    clients: Clients,
    /// How often the node had been stopped when the present connection was opened.
    shutdowns: usize,
    /// Where a stream consumer resumes.
    next_offset: i64,
}

impl Worker {
    fn run(mut self, address: SocketAddr) {
        loop {
            sleep(INTERVAL);
            let state = self.clients.lock();
            if state.nodes[self.id.node] != NodeState::Running {
                continue;
            }
            self.shutdowns = state.shutdowns[self.id.node];
            drop(state);
            let began = Instant::now();
            let Ok(mut client) = channel_with_timeout(address, REPLY_TIMEOUT) else {
                self.record(Incident::Refused, String::new());
                continue;
            };
            let result = match self.id.role {
                Role::ConfirmingPublisher(queue) => self.publish(&mut client, queue, true),
                Role::PlainPublisher(queue) => self.publish(&mut client, queue, false),
                Role::Consumer(queue) => self.consume(&mut client, queue),
                Role::Subscriber => self.subscribe(&mut client),
                Role::Visitor => client.close().map(|()| {
                    self.clients.lock().record_progress(self.id, began);
                    sleep(CHURN_INTERVAL);
                }),
            };
            if let Err(error) = result {
                self.on_closed(&error);
            }
        }
    }

    fn on_closed(&self, error: &ClientError) {
        let reason = match error.reply() {
            Some((code, text)) => format!(" with {code} {text}"),
            None => format!(" ({error:?})"),
        };
        self.record(Incident::Closed, reason);
        let mut state = self.clients.lock();
        if state.nodes[self.id.node] == NodeState::Stopping {
            state.nodes[self.id.node] = NodeState::Stopped;
        }
        for message in &mut state.messages {
            if message.publisher == self.id && message.outcome == Outcome::Pending {
                message.outcome = Outcome::Unknown;
            }
        }
    }

    fn record(&self, incident: Incident, reason: String) {
        let mut state = self.clients.lock();
        if state.shutdowns[self.id.node] == self.shutdowns {
            state.seen.record(incident, reason, self.id);
        }
    }

    fn record_delay(&self, delay: Delay, began: Instant) {
        let mut state = self.clients.lock();
        let longest = state.seen.delays.entry((delay, self.id.node)).or_default();
        *longest = began.elapsed().max(*longest);
    }

    /// Publishes at a fixed rate, however many messages are unconfirmed.
    fn publish(&self, client: &mut Client, queue: &str, has_confirms: bool) -> ClientResult<()> {
        if has_confirms {
            client.confirm_select(1)?;
        }
        let mut confirms = Confirms::default();
        // The number of the message with each delivery tag.
        let mut numbers = BTreeMap::new();
        for tag in 1_u64.. {
            let sent = Instant::now();
            let outcome = if has_confirms { Outcome::Pending } else { Outcome::Unknown };
            let mut state = self.clients.lock();
            let number = state.messages.len();
            let readers = BTreeSet::new();
            state.messages.push(Message { publisher: self.id, sent, outcome, readers });
            drop(state);
            numbers.insert(tag, number);
            client.publish(1, EXCHANGE, queue, &Properties::persistent(), number.to_string())?;
            // Without confirms, this only waits for the broker to close the connection.
            loop {
                client.timeout = INTERVAL.saturating_sub(sent.elapsed());
                let count = confirms.count() + 1;
                match client.await_confirms(1, &mut confirms, count) {
                    Err(ClientError::Timeout) => break,
                    result => result?,
                }
                for (tag, is_ack) in &confirms.results {
                    if let Some(number) = numbers.remove(tag) {
                        self.on_confirm(number, *is_ack);
                    }
                }
                confirms.prune();
            }
        }
        Ok(())
    }

    fn on_confirm(&self, number: usize, is_ack: bool) {
        if !is_ack {
            self.record(Incident::Nack, String::new());
        }
        let sent = self.clients.lock().messages[number].sent;
        self.record_delay(Delay::Confirm, sent);
        let mut state = self.clients.lock();
        state.messages[number].outcome = if is_ack { Outcome::Confirmed } else { Outcome::Unknown };
        if is_ack {
            state.record_progress(self.id, sent);
        }
    }

    /// Returns `Ok` if the broker cancels the consumer.
    fn consume(&mut self, client: &mut Client, queue: &str) -> ClientResult<()> {
        let arguments = match queue {
            STREAM => table! { "x-stream-offset" => self.next_offset },
            _ => table! {},
        };
        client.qos(1, 20, false)?;
        client.consume_with(1, queue, "c", 0, &arguments)?;
        client.timeout = INTERVAL;
        let mut last_delivery = Instant::now();
        while client.take_event(1, |event| event.id == (60, 30)).is_none() {
            let delivery = match client.await_delivery(1) {
                Err(ClientError::Timeout) => continue,
                result => result?,
            };
            self.record_delay(Delay::DeliveryGap, last_delivery);
            last_delivery = Instant::now();
            if queue == STREAM {
                self.next_offset = delivery.offset().cast_signed() + 1;
            }
            let number: usize = delivery.text().parse().expect("the body is a number");
            let mut state = self.clients.lock();
            state.messages[number].readers.insert(self.id.node);
            let Message { publisher, sent, .. } = state.messages[number];
            state.record_progress(self.id, sent);
            if matches!(publisher.role, Role::PlainPublisher(_)) {
                state.record_progress(publisher, sent);
            }
            drop(state);
            client.ack(1, delivery.tag, false)?;
        }
        self.record(Incident::Cancelled, String::new());
        Ok(())
    }

    fn subscribe(&self, client: &mut Client) -> ClientResult<()> {
        loop {
            let began = Instant::now();
            let queue = self.timed(|| client.declare_queue(1, "", EXCLUSIVE, &table! {}))?.name;
            self.timed(|| client.bind(1, &queue, EXCHANGE, "#", &table! {}))?;
            self.clients.lock().record_progress(self.id, began);
            sleep(CHURN_INTERVAL);
            self.timed(|| client.delete_queue(1, &queue))?;
        }
    }

    fn timed<T>(&self, request: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let reply = request();
        self.record_delay(Delay::Declaration, began);
        reply
    }
}
