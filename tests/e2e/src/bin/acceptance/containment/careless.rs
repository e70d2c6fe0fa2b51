//! Applications that each make one mistake.

use std::net::SocketAddr;
use std::time::Duration;

use e2e::client::confirms::Confirms;
use e2e::client::topology::{DURABLE, EXCLUSIVE};
use e2e::client::{Client, ClientError, ClientResult};
use e2e::content::Properties;
use e2e::http::Api;
use e2e::table;
use e2e::wait::DEFAULT_TIMEOUT;
use serde_json::json;

use super::connect;

/// No queue has this in its name, so `doctor` prints it only if it names the user.
pub(super) const USER: &str = "careless";
/// The queue or delayed exchange that has no consumer.
const BACKLOG: &str = "abandoned";
/// The queue whose consumer does not acknowledge.
const HOARD: &str = "hoard";
const BACKLOG_BODY_BYTES: usize = 8 << 10;
/// The unconfirmed messages of a publisher. They fit into the socket buffers when it is blocked.
const WINDOW: usize = 64;
/// After this time without progress, a client looks for `connection.blocked`.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECTION_BLOCKED: (u16, u16) = (10, 60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mistake {
    /// Publishes to a queue of this type without consumers.
    Backlog(&'static str),
    DelayedBacklog,
    ConnectionLeak,
    QueueLeak,
    UnacknowledgedLeak,
}

pub(super) trait Application {
    /// Makes the mistake for a while. Returns whether the broker has blocked or refused it.
    fn misbehave(&mut self) -> ClientResult<bool>;

    /// Does what an operator would, and releases everything that the application holds.
    fn end(self: Box<Self>, api: &Api) -> Result<(), String>;
}

impl Mistake {
    pub(super) const ALL: [Self; 7] = [
        Self::Backlog("classic"),
        Self::Backlog("quorum"),
        Self::Backlog("stream"),
        Self::DelayedBacklog,
        Self::ConnectionLeak,
        Self::QueueLeak,
        Self::UnacknowledgedLeak,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Backlog(kind) => kind,
            Self::DelayedBacklog => "delayed",
            Self::ConnectionLeak => "connections",
            Self::QueueLeak => "queues",
            Self::UnacknowledgedLeak => "unacknowledged",
        }
    }

    /// The name that `doctor` must print.
    pub(super) fn cause(self) -> &'static str {
        match self {
            Self::Backlog(_) | Self::DelayedBacklog => BACKLOG,
            Self::ConnectionLeak | Self::QueueLeak | Self::UnacknowledgedLeak => USER,
        }
    }

    pub(super) fn start(self, address: SocketAddr) -> ClientResult<Box<dyn Application>> {
        let mut client = connect(address, USER)?;
        match self {
            Self::Backlog(kind) => {
                client.declare_queue(1, BACKLOG, DURABLE, &table! { "x-queue-type" => kind })?;
            }
            Self::DelayedBacklog => {
                let arguments = table! { "x-delayed-type" => "direct" };
                client.declare_exchange(1, BACKLOG, "x-delayed-message", DURABLE, &arguments)?;
            }
            Self::ConnectionLeak => {
                return Ok(Box::new(ConnectionLeak { address, open: vec![client] }));
            }
            Self::QueueLeak => return Ok(Box::new(QueueLeak(client))),
            Self::UnacknowledgedLeak => {
                client.declare_queue(1, HOARD, DURABLE, &table! {})?;
                return Ok(Box::new(UnacknowledgedLeak { address, client: None }));
            }
        }
        client.confirm_select(1)?;
        client.timeout = STALL_TIMEOUT;
        Ok(Box::new(Backlog { mistake: self, client, published: 0, confirms: Confirms::default() }))
    }
}

/// Connects, declares a queue and gets a message through it.
pub(super) fn work_again(address: SocketAddr) -> ClientResult<()> {
    let mut client = connect(address, USER)?;
    client.timeout = STALL_TIMEOUT;
    let queue = client.declare_queue(1, "", EXCLUSIVE, &table! {})?.name;
    client.consume(1, &queue, "probe")?;
    client.publish_to_queue(1, &queue, "probe")?;
    client.await_delivery(1)?;
    client.close()
}

/// Publishes as fast as it can.
struct Backlog {
    mistake: Mistake,
    client: Client,
    published: usize,
    confirms: Confirms,
}

impl Application for Backlog {
    fn misbehave(&mut self) -> ClientResult<bool> {
        let exchange = if self.mistake == Mistake::DelayedBacklog { BACKLOG } else { "" };
        let headers = Some(table! { "x-delay" => 3_600_000 });
        let properties = Properties { headers, ..Properties::persistent() };
        let body = vec![b'x'; BACKLOG_BODY_BYTES];
        // More than the disk holds.
        for _ in 0..100_000 {
            let count = self.published.saturating_sub(WINDOW);
            match self.client.await_confirms(1, &mut self.confirms, count) {
                Err(ClientError::Timeout) => return Ok(is_blocked(&self.client)),
                result => result?,
            }
            self.client.publish(1, exchange, BACKLOG, &properties, &body)?;
            self.published += 1;
        }
        Ok(false)
    }

    fn end(mut self: Box<Self>, api: &Api) -> Result<(), String> {
        let is_delayed = self.mistake == Mistake::DelayedBacklog;
        let path = format!("{}/%2F/{BACKLOG}", if is_delayed { "exchanges" } else { "queues" });
        let policy_path = format!("policies/%2F/{BACKLOG}");
        let response = if self.mistake == Mistake::Backlog("stream") {
            let policy = json!({ "pattern": BACKLOG, "definition": { "max-age": "1s" } });
            api.put(&policy_path, &policy)
        } else {
            api.delete(&format!("{path}/contents"))
        };
        if response.status >= 300 {
            return Err(response.text());
        }
        self.client.timeout = DEFAULT_TIMEOUT;
        let confirmed = self.client.await_confirms(1, &mut self.confirms, self.published);
        confirmed.map_err(|error| format!("the held publishes are not confirmed: {error:?}"))?;
        api.delete(&path);
        api.delete(&policy_path);
        match self.confirms.nacked().len() {
            0 => Ok(()),
            count => Err(format!("{count} publishes were nacked")),
        }
    }
}

/// Opens a connection for each message.
struct ConnectionLeak {
    address: SocketAddr,
    open: Vec<Client>,
}

impl Application for ConnectionLeak {
    fn misbehave(&mut self) -> ClientResult<bool> {
        let body = vec![b'x'; 100_000];
        for _ in 0..500 {
            let mut client = match connect(self.address, USER) {
                Err(error) if error.reply().is_some() => return Ok(true),
                result => result?,
            };
            client.publish(1, "amq.fanout", "", &Properties::persistent(), &body)?;
            client.flush()?;
            self.open.push(client);
        }
        Ok(false)
    }

    fn end(self: Box<Self>, _: &Api) -> Result<(), String> {
        Ok(())
    }
}

/// Declares a reply queue for each request, on a connection that stays open.
struct QueueLeak(Client);

impl Application for QueueLeak {
    fn misbehave(&mut self) -> ClientResult<bool> {
        for _ in 0..2000 {
            match self.0.declare_queue(1, "", EXCLUSIVE, &table! {}) {
                Err(ClientError::Channel { .. }) => return self.0.open_channel(1).map(|()| true),
                result => drop(result?),
            }
        }
        Ok(false)
    }

    fn end(self: Box<Self>, _: &Api) -> Result<(), String> {
        Ok(())
    }
}

/// Consumes its own small messages without a prefetch count, and reconnects after an error.
struct UnacknowledgedLeak {
    address: SocketAddr,
    client: Option<Client>,
}

impl UnacknowledgedLeak {
    /// Takes few enough messages for `doctor` to run between the warning and the error.
    fn take_messages(client: &mut Client) -> ClientResult<()> {
        const BATCH: usize = 1000;
        for _ in 0..20 {
            for _ in 0..BATCH {
                client.publish_to_queue(1, HOARD, "x")?;
            }
            client.await_deliveries(1, BATCH)?;
        }
        Ok(())
    }
}

impl Application for UnacknowledgedLeak {
    fn misbehave(&mut self) -> ClientResult<bool> {
        let mut client = if let Some(client) = self.client.take() {
            client
        } else {
            let mut client = connect(self.address, USER)?;
            client.consume(1, HOARD, "hoarder")?;
            client.timeout = STALL_TIMEOUT;
            // A blocked connection is not read.
            client.stream().set_write_timeout(Some(STALL_TIMEOUT)).expect("set the write timeout");
            client
        };
        let is_stopped = match Self::take_messages(&mut client) {
            Ok(()) => false,
            Err(ClientError::Timeout) => is_blocked(&client),
            Err(_) => return Ok(true),
        };
        self.client = Some(client);
        Ok(is_stopped)
    }

    fn end(self: Box<Self>, api: &Api) -> Result<(), String> {
        drop(self);
        let response = api.delete(&format!("queues/%2F/{HOARD}"));
        if response.status < 300 { Ok(()) } else { Err(response.text()) }
    }
}

/// Whether the last notification that the client has read is `connection.blocked`.
fn is_blocked(client: &Client) -> bool {
    client.pending_methods(0).last() == Some(&CONNECTION_BLOCKED)
}
