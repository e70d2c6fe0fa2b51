//! Updates and deletes retained messages, and checks the values that remain.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::num::NonZeroU16;

use anyhow::Result;
use rmqtt_codec::v3::{Packet, QoS};

use super::publish_packet;
use crate::client::mqtt::Client;
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::oracle::MessageId;
use crate::trace;

/// The number of topics that are in use at a time.
const ACTIVE_TOPICS: usize = 4;
/// The topic of a live message, which a subscriber gets after all retained ones.
const END_TOPIC: &str = "retained/end";

/// The numbers of the latest updates of a topic. The first has the number 1.
#[derive(Debug, Default, Clone, Copy)]
struct Topic {
    sent: u64,
    acknowledged: u64,
}

#[derive(Default)]
pub(super) struct RetainedTopics(RefCell<BTreeMap<u32, Topic>>);

/// Every fifth update deletes the retained message.
fn payload(topic: u32, number: u64) -> Vec<u8> {
    if number.is_multiple_of(5) {
        Vec::new()
    } else {
        MessageId { publisher: topic, number }.body()
    }
}

impl RetainedTopics {
    /// Sends at least one update.
    pub(super) async fn update(&self, node: usize) -> Result<()> {
        let mut client = Client::connect(node, "retainer", true).await?;
        loop {
            let (topic, number) = self.next_update();
            let (name, payload) = (format!("retained/{topic}"), payload(topic, number));
            let mut publish = publish_packet(&name, QoS::AtLeastOnce, NonZeroU16::MIN, payload);
            publish.retain = true;
            client.send(publish.into()).await?;
            let packet = client.receive().await?;
            assert_eq!(packet, Packet::PublishAck { packet_id: NonZeroU16::MIN });
            trace::count("MQTT retained updates");
            self.0.borrow_mut().entry(topic).or_default().acknowledged = number;
            if one_in(3) {
                return Ok(());
            }
            sleep_up_to(2000).await;
        }
    }

    /// A topic is not used again after an unacknowledged update, which a paused or isolated node
    /// may still apply after later ones.
    fn next_update(&self) -> (u32, u64) {
        let mut topics = self.0.borrow_mut();
        let is_active = |topic: &u32| topics.get(topic).is_none_or(|it| it.sent == it.acknowledged);
        let active: Vec<_> = (0..).filter(is_active).take(ACTIVE_TOPICS).collect();
        let topic = pick(&active);
        let state = topics.entry(topic).or_default();
        state.sent += 1;
        (topic, state.sent)
    }

    /// Checks what a wildcard subscription through `node` returns.
    pub(super) async fn check(&self, node: usize) -> Result<()> {
        let mut client = Client::connect(node, "reader", true).await?;
        client.subscribe("retained/+", QoS::AtMostOnce).await?;
        let end = publish_packet(END_TOPIC, QoS::AtLeastOnce, NonZeroU16::MIN, Vec::new());
        client.send(end.into()).await?;
        let mut values = BTreeMap::new();
        loop {
            match client.receive().await? {
                Packet::PublishAck { .. } => {}
                Packet::Publish(publish) if publish.topic == END_TOPIC => break,
                Packet::Publish(publish) if publish.retain && !publish.payload.is_empty() => {
                    let previous = values.insert(publish.topic.to_string(), publish.payload);
                    assert!(previous.is_none(), "{} has two retained messages", publish.topic);
                }
                other => panic!("expected a retained message, got {other:?}"),
            }
        }
        for (&topic, state) in &*self.0.borrow() {
            let value = values.remove(&format!("retained/{topic}")).unwrap_or_default();
            assert!(
                [state.acknowledged, state.sent].iter().any(|it| value == payload(topic, *it)),
                "retained/{topic} has the value {:?} after {state:?}",
                (!value.is_empty()).then(|| MessageId::from_body(&value).number)
            );
            trace::count("MQTT retained topics checked");
        }
        assert!(values.is_empty(), "{:?} were never published", values.keys());
        Ok(())
    }
}
