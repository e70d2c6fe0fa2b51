//! Test fixture: a node without listeners, and clients that call gateways directly.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use amq_protocol_types::{AMQPValue, FieldTable};
use client_api::mailbox::Mailbox;
use client_api::request::{
    Consume, Delivery, Flow, Outcome, Publish, QueueDeclare, Reply, Request, SaslCredentials,
    Unsettled,
};
use client_api::session::ClientSession;
use config::{Config, MemoryLimit};
use gateway::{ClientEndpoint, Gateway};
use model::id::{ConsumerId, QueueId};
use model::message::Message;
use queue_shard::command::{Command, ConsumeRequest};
use queue_shard::connection_handle::ConnectionHandle;
use queue_shard::credit::BaseCredit;
use queue_shard::event_sink::EventSink;
use queue_shard::rpc::command::{AckMode, ConsumerSpec};
use queue_shard::rpc::reply_to::ReplyTo;
use queue_shard::rpc::response::Reply as QueueReply;
use queue_shard::view::QueueView;
use tempfile::TempDir;
use tokio::sync::oneshot;

use crate::node::Node;
use crate::platform::{Platform, System};
use crate::reload::Reloader;
use crate::start::{self, RunningNode};

/// A single node in a temporary directory.
pub(super) struct Fixture {
    pub(super) running: RunningNode,
    pub(super) dir: TempDir,
}

fn config(dir: &Path) -> Config {
    let mut config = Config { data_dir: dir.join("data"), ..Config::default() };
    // With a single shard, commands run in the order in which the test posts them.
    config.node.shards = 1;
    config
}

impl Fixture {
    pub(super) async fn start() -> Self {
        Self::start_with(|_| ()).await
    }

    pub(super) async fn start_with(configure: impl FnOnce(&mut Config)) -> Self {
        Self::start_on(&System, configure).await
    }

    pub(super) async fn start_on(
        platform: &'static dyn Platform,
        configure: impl FnOnce(&mut Config),
    ) -> Self {
        let dir = tempfile::tempdir().expect("create temporary directory");
        let mut config = config(dir.path());
        configure(&mut config);
        let running = Box::pin(start::start_node(config, Reloader::default(), platform))
            .await
            .expect("the node starts");
        Self { running, dir }
    }

    /// Starts a node with a memory limit of 0, which spills transient messages as soon as one is in
    /// memory.
    pub(super) async fn start_without_memory() -> Self {
        Self::start_with(|config| config.memory.limit = MemoryLimit::Bytes(0)).await
    }

    pub(super) async fn restart(self) -> Self {
        let Self { running, dir } = self;
        let config = running.node.config.clone();
        running.stop(Duration::from_secs(10)).await;
        let running = Box::pin(start::start_node(config, Reloader::default(), &System))
            .await
            .expect("the node starts again");
        Self { running, dir }
    }

    pub(super) async fn client(&self) -> Client {
        let node = &self.running.node;
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let peer = ClientEndpoint {
            protocol: client_api::status::ClientProtocol::Amqp,
            local: address,
            remote: address,
            is_proxied: false,
            tls: None,
            certificate_user: None,
        };
        let record = node.gateway.connections.add(peer, |id| {
            ConnectionHandle::new(id, EventSink::new(Mailbox::new()), Arc::clone(&node.totals))
        });
        let origin = Arc::clone(&record.handle);
        let gateway = Gateway::new(Arc::clone(&node.gateway), record);
        let mut client = Client { gateway, origin, node: Arc::clone(node) };
        let mechanism = SaslCredentials::Password {
            name: "PLAIN",
            user: "guest".into(),
            password: b"guest".to_vec(),
        };
        let client_properties = FieldTable::default();
        client.call(Request::Authenticate { mechanism, client_properties, vhost: None }).await;
        client.call(Request::Open { vhost: "/".into() }).await;
        client.call(Request::ChannelOpen { channel: 1 }).await;
        client
    }

    pub(super) fn queue_id(&self, queue: &str) -> Option<QueueId> {
        self.running.node.router.state().queue("/", queue).map(|queue| queue.id)
    }

    /// Returns the statistics of a queue. Panics if the queue does not exist.
    pub(super) async fn view(&self, queue: &str) -> QueueView {
        let id = self.queue_id(queue).expect("the queue is known");
        let views = self.running.node.local_view(queue_shard::view::Scope::All).await.queues;
        views.into_iter().find(|view| view.id == id).expect("the shard has the queue")
    }
}

/// A connection without a socket.
pub(super) struct Client {
    pub(super) gateway: Gateway,
    origin: Arc<ConnectionHandle>,
    node: Arc<Node>,
}

impl Client {
    pub(super) fn mailbox(&self) -> &Mailbox {
        self.origin.sink.mailbox().expect("the connection is local")
    }

    pub(super) async fn call(&mut self, request: Request) -> Reply {
        let reply = self.gateway.call(request).await;
        self.gateway.wait_until_durable().await;
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
        reply
    }

    pub(super) async fn declare(&mut self, queue: QueueDeclare) {
        self.call(Request::QueueDeclare(queue)).await;
    }

    pub(super) fn publish(&mut self, queue: &str, persistent: bool, body: &[u8]) {
        let properties = message::properties::Properties {
            delivery_mode: Some(1 + u8::from(persistent)),
            ..message::properties::Properties::default()
        };
        let message = Message::from_parts("", queue, &properties.encode(), body);
        let publish =
            Publish { channel: 1, confirm: None, mandatory: false, message, options: None };
        self.try_publish(publish).expect("the publish is accepted");
        self.gateway.end_of_batch();
    }

    /// Unlike a connection, this ignores holds.
    pub(super) fn try_publish(
        &mut self,
        publish: Publish,
    ) -> Result<(), client_api::request::Error> {
        self.gateway.can_publish_at_once(&publish);
        self.gateway.publish(publish)
    }

    pub(super) async fn consume(&mut self, queue: &str, no_ack: bool, prefetch: u16) -> ConsumerId {
        let consume = Consume {
            channel: 1,
            queue: queue.into(),
            tag: "t".into(),
            no_ack,
            exclusive: false,
            arguments: FieldTable::default(),
            flow: Flow::Prefetch(prefetch),
        };
        match self.call(Request::Consume(consume)).await {
            Reply::Consuming { consumer, .. } => consumer,
            other => panic!("{other:?}"),
        }
    }

    /// Builds a consume command to post to the shard, with its consumer ID and reply receiver.
    pub(super) fn consume_command(
        &self,
        queue: QueueId,
        no_ack: bool,
    ) -> (ConsumerId, Command, oneshot::Receiver<QueueReply>) {
        let consumer = self.node.gateway.next_consumer_id();
        let (reply_to, reply_rx) = ReplyTo::channel();
        let spec = ConsumerSpec {
            node_boot: self.node.cluster.local,
            connection: self.origin.id,
            channel: 1,
            consumer,
            tag: "t".into(),
            acks: if no_ack { AckMode::Untracked } else { AckMode::Client },
            exclusive: false,
            priority: 0,
            timeout: None,
            flow: Flow::Prefetch(0),
            window: self.node.gateway.config.consumer_window,
            credit: 0,
            arguments: FieldTable::default().into(),
            user: "guest".into(),
            user_incarnation: 1,
        };
        let (connection, credit) = (Arc::clone(&self.origin), BaseCredit::default());
        let consume = ConsumeRequest { spec, connection, credit, reply_to };
        (consumer, Command::consume(queue, consume), reply_rx)
    }

    pub(super) async fn get(&mut self, queue: &str) -> Option<Delivery> {
        let get =
            Request::Get { channel: 1, queue: queue.into(), no_ack: false, max_bytes: u64::MAX };
        match self.call(get).await {
            Reply::Get(result) => result.map(|fetched| fetched.delivery),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn settle(&mut self, delivery: &Delivery, outcome: Outcome) {
        let unsettled = vec![Unsettled {
            queue: delivery.queue,
            seq: delivery.seq,
            consumer: delivery.consumer,
        }];
        self.gateway.cast(Request::Settle { channel: 1, unsettled, outcome });
        self.gateway.end_of_batch();
    }

    /// Simulates a panic in the connection's task.
    pub(super) async fn panic(self) {
        let task = tokio::spawn(async move {
            let _client = self;
            // Unlike `panic!`, this prints no backtrace, which would block the node for a second.
            std::panic::resume_unwind(Box::new("on purpose"));
        });
        assert!(task.await.expect_err("the task panics").is_panic());
    }
}

pub(super) fn queue(name: &str) -> QueueDeclare {
    QueueDeclare {
        channel: 1,
        queue: name.into(),
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        arguments: FieldTable::default(),
    }
}

pub(super) fn with_argument(mut queue: QueueDeclare, argument: &str, value: i64) -> QueueDeclare {
    queue.arguments.insert(argument.into(), AMQPValue::LongLongInt(value));
    queue
}

pub(super) async fn until(condition: impl AsyncFn() -> bool) -> bool {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), wait).await.is_ok()
}
