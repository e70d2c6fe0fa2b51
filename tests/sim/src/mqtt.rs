//! MQTT publishers and a subscriber whose persistent sessions move between nodes.
//!
//! The clients keep the state that the specification requires of them, and also leave in the middle
//! of an exchange when there is no fault. In a [`MessageId`], `publisher` is the QoS.

mod retained;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::num::NonZeroU16;

use anyhow::{Result, ensure};
use futures_util::future::{join, join_all};
use model::mqtt::RETAINED_QUEUE;
use rmqtt_codec::types::Publish;
use rmqtt_codec::v3::{Packet, QoS};

use crate::client::mqtt::Client;
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::mqtt::retained::RetainedTopics;
use crate::operator::{Operator, eventually};
use crate::oracle::{MessageId, Oracle, Order, Subscription};
use crate::trace;
use crate::workload::repeat;

/// The number of messages with QoS 2 in a period without faults.
const EXACTLY_ONCE_MESSAGES: u64 = 10;

/// The client's side of a persistent session.
struct Session {
    client_id: &'static str,
    /// Whether the broker has accepted a connection.
    is_stored: Cell<bool>,
    /// A connection that stays open until the next one has taken over.
    abandoned: RefCell<Option<Client>>,
}

impl Session {
    fn new(client_id: &'static str) -> Self {
        Self { client_id, is_stored: Cell::new(false), abandoned: RefCell::default() }
    }

    async fn resume(&self, node: usize) -> Result<Client> {
        let Self { client_id, .. } = self;
        let abandoned = self.abandoned.take();
        let client = Client::connect(node, client_id, false).await?;
        tracing::debug!(client_id, node, is_takeover = abandoned.is_some(), "connected");
        if self.is_stored.replace(true) {
            assert!(client.is_resumed, "the session of {client_id} is not present");
            trace::count(if abandoned.is_some() { "MQTT takeovers" } else { "MQTT reconnections" });
        }
        Ok(client)
    }

    fn leave(&self, client: Client) {
        self.abandoned.replace(one_in(2).then_some(client));
    }
}

struct Publisher {
    session: Session,
    qos: QoS,
    next_number: Cell<u64>,
    /// The unfinished messages of the latest burst. Each burst uses the same packet IDs again.
    in_flight: RefCell<Vec<InFlight>>,
}

#[derive(Debug, Clone, Copy)]
struct InFlight {
    packet_id: NonZeroU16,
    id: MessageId,
    /// Whether `PUBREC` has arrived.
    is_received: bool,
}

pub(crate) fn publish_packet(
    topic: &str,
    qos: QoS,
    packet_id: NonZeroU16,
    payload: Vec<u8>,
) -> Publish {
    let (topic, packet_id, payload) = (topic.into(), Some(packet_id), payload.into());
    Publish { dup: false, retain: false, qos, topic, packet_id, payload, properties: None }
}

pub(crate) struct MqttFlow<'a> {
    operator: &'a Operator,
    /// With QoS 1 and 2.
    publishers: [Publisher; 2],
    subscriber: Session,
    /// The packet IDs for which the subscriber awaits `PUBREL`.
    unreleased: RefCell<BTreeSet<NonZeroU16>>,
    oracle: RefCell<Oracle>,
    /// The numbers of the messages with QoS 2 that have arrived.
    arrived: RefCell<BTreeSet<u64>>,
    /// Whether the subscriber's session has seen no fault.
    is_exactly_once: Cell<bool>,
    retained: RetainedTopics,
    pub(crate) is_publishing: Cell<bool>,
}

impl<'a> MqttFlow<'a> {
    /// Creates the sessions and the store of retained messages. Returns `None` if the plan does not
    /// include this workload.
    pub(crate) async fn declare(operator: &'a Operator) -> Option<Self> {
        operator.plan.has_mqtt_and_stomp.then_some(())?;
        let publisher = |(client_id, qos)| Publisher {
            session: Session::new(client_id),
            qos,
            next_number: Cell::new(0),
            in_flight: RefCell::default(),
        };
        let flow = Self {
            operator,
            publishers: [("publisher1", QoS::AtLeastOnce), ("publisher2", QoS::ExactlyOnce)]
                .map(publisher),
            subscriber: Session::new("subscriber"),
            unreleased: RefCell::default(),
            oracle: RefCell::default(),
            arrived: RefCell::default(),
            is_exactly_once: Cell::new(false),
            retained: RetainedTopics::default(),
            is_publishing: Cell::new(true),
        };
        eventually("create the MQTT sessions", async || {
            let node = || pick(&operator.nodes());
            for publisher in &flow.publishers {
                publisher.session.resume(node()).await?;
            }
            flow.subscriber.resume(node()).await?.subscribe("live/#", QoS::ExactlyOnce).await?;
            flow.retained.update(node()).await
        })
        .await;
        trace::count("seeds with MQTT and STOMP");
        Some(flow)
    }

    /// Runs all clients forever.
    pub(crate) async fn run(&self) {
        let update = async |node| self.retained.update(node).await;
        join(self.run_sessions(), repeat(self.operator, &self.is_publishing, update)).await;
    }

    async fn run_sessions(&self) {
        let is_enabled = &Cell::new(true);
        let publishers = self.publishers.iter().map(|publisher| {
            repeat(self.operator, is_enabled, async |node| self.publish(publisher, node).await)
        });
        let subscriber = repeat(self.operator, is_enabled, async |node| self.receive(node).await);
        join(join_all(publishers), subscriber).await;
    }

    /// Finishes the messages of earlier connections, and sends new ones while `is_publishing`.
    async fn publish(&self, publisher: &Publisher, node: usize) -> Result<()> {
        let Publisher { session, in_flight, .. } = publisher;
        let is_idle = || in_flight.borrow().is_empty();
        if is_idle() && !self.is_publishing.get() {
            return Ok(());
        }
        let mut client = session.resume(node).await?;
        Self::send_in_flight(publisher, &mut client, true).await?;
        loop {
            if is_idle() {
                sleep_up_to(if self.is_exactly_once.get() { 0 } else { 1500 }).await;
                if !self.is_publishing.get() {
                    return Ok(());
                }
                self.add_burst(publisher);
                Self::send_in_flight(publisher, &mut client, false).await?;
            }
            if self.is_time_to_leave() {
                session.leave(client);
                return Ok(());
            }
            let packet = client.receive().await?;
            if let Some(release) = self.on_acknowledgement(publisher, &packet) {
                client.send(release).await?;
            }
        }
    }

    /// Decides after each packet. Only a period without faults needs many voluntary reconnections.
    fn is_time_to_leave(&self) -> bool {
        one_in(if self.is_exactly_once.get() { 8 } else { 25 })
    }

    fn add_burst(&self, Publisher { qos, next_number, in_flight, .. }: &Publisher) {
        for packet_id in (1..=pick(&[1, 2, 4])).filter_map(NonZeroU16::new) {
            let number = next_number.replace(next_number.get() + 1);
            let id = MessageId { publisher: qos.value().into(), number };
            self.oracle.borrow_mut().on_publish(id);
            in_flight.borrow_mut().push(InFlight { packet_id, id, is_received: false });
        }
    }

    async fn send_in_flight(publisher: &Publisher, client: &mut Client, dup: bool) -> Result<()> {
        let messages = publisher.in_flight.borrow().clone();
        for InFlight { packet_id, id, is_received } in messages {
            tracing::debug!(?id, packet_id, dup, is_received, "sending");
            if dup {
                trace::count("MQTT packets resent");
            }
            let packet = if is_received {
                Packet::PublishRelease { packet_id }
            } else {
                let topic = format!("live/{}", id.publisher);
                Publish { dup, ..publish_packet(&topic, publisher.qos, packet_id, id.body()) }
                    .into()
            };
            client.send(packet).await?;
        }
        Ok(())
    }

    /// Returns the `PUBREL` that answers a `PUBREC`.
    fn on_acknowledgement(&self, publisher: &Publisher, packet: &Packet) -> Option<Packet> {
        let expected = |&InFlight { packet_id, is_received, .. }: &InFlight| match publisher.qos {
            QoS::ExactlyOnce if is_received => Packet::PublishComplete { packet_id },
            QoS::ExactlyOnce => Packet::PublishReceived { packet_id },
            _ => Packet::PublishAck { packet_id },
        };
        let mut in_flight = publisher.in_flight.borrow_mut();
        let index = in_flight.iter().position(|message| expected(message) == *packet);
        let index = index.unwrap_or_else(|| panic!("{packet:?} answers none of {in_flight:?}"));
        let InFlight { packet_id, id, .. } = in_flight[index];
        tracing::debug!(?id, ?packet, "acknowledged");
        self.oracle.borrow_mut().on_confirm(id);
        if matches!(packet, Packet::PublishReceived { .. }) {
            in_flight[index].is_received = true;
            return Some(Packet::PublishRelease { packet_id });
        }
        trace::count("MQTT messages acknowledged");
        in_flight.remove(index);
        None
    }

    async fn receive(&self, node: usize) -> Result<()> {
        let mut client = self.subscriber.resume(node).await?;
        loop {
            let packet = client.receive().await?;
            // After a crash, the broker releases many IDs at once.
            let is_unexpected = matches!(&packet, Packet::PublishRelease { packet_id }
                if !self.unreleased.borrow().contains(packet_id));
            // Neither handled nor answered, as if the packet was lost.
            if self.is_time_to_leave() && (!is_unexpected || one_in(32)) {
                self.subscriber.leave(client);
                return Ok(());
            }
            let answer = match packet {
                Packet::Publish(publish) => self.on_message(&publish),
                Packet::PublishRelease { packet_id } => {
                    tracing::debug!(packet_id, "released");
                    self.unreleased.borrow_mut().remove(&packet_id);
                    Packet::PublishComplete { packet_id }
                }
                other => panic!("expected PUBLISH or PUBREL, got {other:?}"),
            };
            client.send(answer).await?;
        }
    }

    /// Returns the acknowledgement.
    fn on_message(&self, publish: &Publish) -> Packet {
        let id = MessageId::from_body(&publish.payload);
        let packet_id = publish.packet_id.expect("a message was downgraded to QoS 0");
        tracing::debug!(?id, packet_id, publish.dup, "delivered");
        if u32::from(publish.qos.value()) != id.publisher {
            let is_allowed = publish.qos == QoS::AtLeastOnce && !self.is_exactly_once.get();
            assert!(is_allowed, "the QoS of {id:?} has changed");
            trace::count("MQTT downgrades after faults");
        }
        let is_exact = publish.qos == QoS::ExactlyOnce;
        if !is_exact || self.unreleased.borrow_mut().insert(packet_id) {
            let mut oracle = self.oracle.borrow_mut();
            let result = oracle.on_delivery(id, publish.dup, &mut Subscription::new(), Order::Any);
            result.unwrap_or_else(|rule| panic!("the MQTT subscriber got {id:?}, but {rule}"));
            oracle.on_ack(id);
            let is_new = !is_exact || self.arrived.borrow_mut().insert(id.number);
            assert!(is_new, "{id:?} arrived twice with QoS 2");
        }
        if is_exact {
            Packet::PublishReceived { packet_id }
        } else {
            Packet::PublishAck { packet_id }
        }
    }

    /// Passes new messages, and checks that they keep their QoS and that all IDs are released. There
    /// must be no fault, and [`Self::run`] must not be running.
    pub(crate) async fn check_without_faults(&self) {
        // Earlier faults may have left packet IDs in doubt.
        self.subscriber.abandoned.take();
        self.unreleased.take();
        eventually("start a new MQTT session", async || {
            let node = pick(&self.operator.nodes());
            self.subscriber.is_stored.set(false);
            Client::connect(node, self.subscriber.client_id, true).await?;
            let mut client = self.subscriber.resume(node).await?;
            // An acknowledgement shows that the client has read the `CONNACK`, and so holds no IDs.
            client.subscribe("probe", QoS::AtLeastOnce).await?;
            let probe = publish_packet("probe", QoS::AtLeastOnce, NonZeroU16::MIN, Vec::new());
            client.send(probe.into()).await?;
            // The message and its `PUBACK` arrive in either order.
            for _ in 0..2 {
                if let Packet::Publish(publish) = client.receive().await? {
                    let packet_id = publish.packet_id.expect("the probe has QoS 1");
                    client.send(Packet::PublishAck { packet_id }).await?;
                }
            }
            client.subscribe("live/#", QoS::ExactlyOnce).await?;
            client.disconnect().await
        })
        .await;
        self.is_exactly_once.set(true);
        self.pass_messages().await;
        self.is_exactly_once.set(false);
    }

    /// Publishes some messages, and waits until all earlier ones have arrived too.
    async fn pass_messages(&self) {
        let next_number = &self.publishers[1].next_number;
        let first = next_number.get();
        self.is_publishing.set(true);
        let script = eventually("pass MQTT messages", async || {
            self.is_publishing.set(next_number.get() < first + EXACTLY_ONCE_MESSAGES);
            ensure!(!self.is_publishing.get(), "the publisher with QoS 2 makes no progress");
            self.check_drained()
        });
        tokio::select! {
            () = Box::pin(self.run_sessions()) => unreachable!("clients run forever"),
            () = script => {}
        }
        self.is_publishing.set(true);
    }

    fn check_drained(&self) -> Result<()> {
        for Publisher { in_flight, .. } in &self.publishers {
            ensure!(
                in_flight.borrow().is_empty(),
                "no acknowledgement for {:?}",
                in_flight.borrow()
            );
        }
        let (outstanding, unreleased) =
            (&self.oracle.borrow().outstanding, self.unreleased.borrow());
        ensure!(outstanding.is_empty(), "acknowledged messages were lost: {outstanding:?}");
        // After a fault, an ID is released only before it is used again.
        let is_released = unreleased.is_empty() || !self.is_exactly_once.get();
        ensure!(is_released, "no PUBREL for the packet IDs {unreleased:?}");
        Ok(())
    }

    /// Checks that nothing is lost, and removes the sessions and retained messages. The cluster
    /// must be healthy, and [`Self::run`] must have ended.
    pub(crate) async fn check_outcome(&self) {
        let node = || pick(&self.operator.nodes());
        eventually("read the retained messages", async || self.retained.check(node()).await).await;
        self.pass_messages().await;
        self.check_without_faults().await;
        for session in self.publishers.iter().map(|it| &it.session).chain([&self.subscriber]) {
            session.abandoned.take();
            let end = async || Client::connect(node(), session.client_id, true).await;
            let client = eventually("end an MQTT session", end).await;
            assert!(!client.is_resumed, "a clean session is reported as present");
        }
        self.operator.delete(&format!("queues/%2F/{RETAINED_QUEUE}")).await;
    }
}
