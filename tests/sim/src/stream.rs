//! Publishes to a stream and reads it with plain, filtered and offset-tracking consumers.

mod history;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::{AMQPValue, FieldTable};
use anyhow::{Context, Result, bail, ensure};
use futures_util::future::{join_all, join3};
use journal::sim::SimRng;
use serde_json::json;
use tokio::time::timeout;

use self::history::{Filter, History, Reader, filter_value};
use crate::client::amqp::Client;
use crate::client::http;
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::operator::{Operator, QueueKind, eventually};
use crate::oracle::MessageId;
use crate::workload::repeat;
use crate::{trace, world};

const STREAM: &str = "stream";
/// The name of both the consumer argument and the header.
const OFFSET: &str = "x-stream-offset";
/// The most unconfirmed publishes on one connection.
const MAX_BURST: usize = 20;
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(12);

/// Pauses now and then, so that retention overtakes it.
const SLOW: Reader = Reader { name: "slow", filter: Filter::All };
const TRACKING: Reader = Reader { name: "tracking", filter: Filter::All };
/// Reads the whole stream after the faults.
const FINAL: Reader = Reader { name: "final", filter: Filter::All };
/// The readers that keep their connection for as long as its node does.
const CONNECTED: [Reader; 4] = [
    Reader { name: "plain", filter: Filter::All },
    SLOW,
    Reader { name: "red", filter: Filter::Values { values: &["red"], match_unfiltered: false } },
    Reader {
        name: "mixed",
        filter: Filter::Values { values: &["green", "redder"], match_unfiltered: true },
    },
];

/// A stream, in some runs with deduplication or a size limit.
pub(crate) struct StreamFlow<'a> {
    operator: &'a Operator,
    is_deduplicating: bool,
    history: RefCell<History>,
    key_count: Cell<u64>,
    /// The keys to send until they are acked, shared by the publishers.
    unconfirmed: RefCell<BTreeSet<u64>>,
    /// The offset after the latest delivery to each of [`CONNECTED`].
    positions: [Cell<u64>; CONNECTED.len()],
    /// The tracking reader has finished every message below this offset that it could get.
    acknowledged: Cell<u64>,
    /// An offset that the HTTP API has listed for the tracking reader.
    stored: Cell<u64>,
    pub(crate) is_publishing: Cell<bool>,
}

impl<'a> StreamFlow<'a> {
    /// Returns `None` if the plan does not include this workload.
    pub(crate) async fn declare(operator: &'a Operator) -> Option<Self> {
        let mut rng = SimRng(operator.plan.stream_seed?);
        let is_deduplicating = rng.one_in(2);
        let max_bytes = match rng.below(4) {
            0 => Some(64_u64 << 10),
            1 => Some(512 << 10),
            _ => None,
        };
        let mut arguments = json!({});
        if is_deduplicating {
            arguments["x-cache-size"] = 1_000_000.into();
            arguments["x-message-deduplication"] = true.into();
        }
        if let Some(max_bytes) = max_bytes {
            arguments["x-max-length-bytes"] = max_bytes.into();
        }
        operator.declare_queue(STREAM, QueueKind::Stream, arguments).await;
        trace::count("seeds with a stream");
        Some(Self {
            operator,
            is_deduplicating,
            history: RefCell::new(History::new(is_deduplicating, max_bytes)),
            key_count: Cell::new(0),
            unconfirmed: RefCell::default(),
            positions: Default::default(),
            acknowledged: Cell::new(0),
            stored: Cell::new(0),
            is_publishing: Cell::new(true),
        })
    }

    /// Runs two publishers and the readers forever.
    pub(crate) async fn run(&self) {
        let is_reading = Cell::new(true);
        let publishers = (0..2).map(|_| {
            repeat(self.operator, &self.is_publishing, async |node| self.publish(node).await)
        });
        let readers = CONNECTED
            .into_iter()
            .zip(&self.positions)
            .map(|(reader, position)| self.stay_connected(reader, position));
        let tracking = repeat(self.operator, &is_reading, async |node| self.track(node).await);
        join3(join_all(publishers), join_all(readers), tracking).await;
    }

    fn add_key(&self) {
        let key = self.key_count.replace(self.key_count.get() + 1);
        self.unconfirmed.borrow_mut().insert(key);
    }

    /// Publishes bursts until `is_publishing` is cleared and every key is confirmed.
    async fn publish(&self, node: usize) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        client.select_confirms().await?;
        let mut last_tag = 0_u64;
        loop {
            if self.is_publishing.get() && self.unconfirmed.borrow().len() < MAX_BURST {
                for _ in 0..pick(&[1, 1, 2, 6]) {
                    self.add_key();
                }
            }
            let keys: Vec<u64> =
                self.unconfirmed.borrow().iter().take(MAX_BURST).copied().collect();
            if keys.is_empty() {
                return Ok(());
            }
            let mut pending = BTreeMap::new();
            for key in keys {
                last_tag += 1;
                pending.insert(last_tag, self.send(&mut client, key).await?);
            }
            // Abandoning the confirms causes resends even between the faults.
            if self.is_publishing.get() && one_in(10) {
                return Ok(());
            }
            while !pending.is_empty() {
                let confirm = client.next_confirm().await?;
                ensure!(confirm.is_ack, "a publish to the stream was nacked");
                for (_, id) in pending.extract_if(.., |tag, _| confirm.tags.contains(tag)) {
                    tracing::debug!(queue = STREAM, "confirmed {id:?}");
                    trace::count("stream messages confirmed");
                    self.history.borrow_mut().on_confirm(id);
                    self.unconfirmed.borrow_mut().remove(&id.number);
                }
            }
            if self.is_publishing.get() {
                sleep_up_to(1500).await;
            }
        }
    }

    async fn send(&self, client: &mut Client, key: u64) -> Result<MessageId> {
        let id = self.history.borrow_mut().on_publish(key);
        let mut headers = FieldTable::default();
        headers.insert("x-deduplication-header".into(), AMQPValue::LongLongInt(key.cast_signed()));
        if let Some(value) = filter_value(key) {
            headers.insert("x-stream-filter-value".into(), text(value));
        }
        let properties = BasicProperties::default().with_headers(headers);
        client.publish_with("", STREAM, id.body(), properties).await?;
        Ok(id)
    }

    /// Checks the next delivery to a reader that needs the messages from offset `expected` on.
    /// Returns its delivery tag and its offset, which must not be below `lowest`.
    async fn receive(
        &self,
        client: &mut Client,
        reader: Reader,
        lowest: u64,
        expected: u64,
    ) -> Result<(u64, u64)> {
        let delivery = client.next_delivery().await?;
        let (name, id) = (reader.name, MessageId::from_body(&delivery.body));
        let offset = match delivery.headers.inner().get(OFFSET) {
            Some(AMQPValue::LongLongInt(offset)) => offset.cast_unsigned(),
            other => panic!("the {name} reader got {id:?} with the offset header {other:?}"),
        };
        tracing::debug!(queue = STREAM, reader = name, offset, "delivered {id:?}");
        trace::record((name, offset, id));
        trace::count("stream messages delivered");
        assert!(offset >= lowest, "the {name} reader went back from offset {lowest} to {offset}");
        self.history.borrow_mut().on_delivery(reader, expected, offset, id);
        Ok((delivery.tag, offset))
    }

    /// Reads forever. Unlike with [`repeat`], no timeout replaces a subscription that is stuck.
    async fn stay_connected(&self, reader: Reader, position: &Cell<u64>) {
        loop {
            let node = pick(&self.operator.nodes());
            // A power loss does not close the connection, and the client has no heartbeats.
            tokio::select! {
                () = world::host(node).started.notified() => {}
                result = self.read(node, reader, position, u64::MAX) => {
                    tracing::debug!(reader = reader.name, "client failed: {result:?}");
                }
            }
            sleep_up_to(400).await;
        }
    }

    /// Subscribes at `position`, and advances it until it reaches `end`.
    async fn read(
        &self,
        node: usize,
        reader: Reader,
        position: &Cell<u64>,
        end: u64,
    ) -> Result<()> {
        let is_slow = reader.name == SLOW.name;
        let mut arguments = FieldTable::default();
        arguments.insert(OFFSET.into(), AMQPValue::LongLongInt(position.get().cast_signed()));
        let prefetch = if is_slow { 5 } else { 50 };
        let mut client = subscribe(node, reader, prefetch, arguments).await?;
        while position.get() < end {
            let next = position.get();
            let (tag, offset) = self.receive(&mut client, reader, next, next).await?;
            position.set(offset + 1);
            if is_slow && self.is_publishing.get() && one_in(30) {
                sleep_up_to(8000).await;
            }
            client.ack(tag).await?;
        }
        Ok(())
    }

    /// Resumes at the offset that the broker has stored, reads some messages and leaves. While the
    /// publishers run, some messages stay unacknowledged although later ones are acknowledged.
    async fn track(&self, node: usize) -> Result<()> {
        let mut arguments = FieldTable::default();
        arguments.insert(OFFSET.into(), text("first"));
        arguments.insert("x-stream-automatic-offset-tracking".into(), AMQPValue::Boolean(true));
        // The stored offset may lag behind the acknowledgements, so messages can be repeated.
        let (mut lowest, mut expected) = (self.stored.get(), self.acknowledged.get());
        let mut client = subscribe(node, TRACKING, 30, arguments).await?;
        let count = if self.is_publishing.get() { pick(&[5, 30, 100]) } else { u32::MAX };
        let mut first_unsettled = None;
        for _ in 0..count {
            let next = self.receive(&mut client, TRACKING, lowest, expected);
            let Ok(received) = timeout(Duration::from_secs(1), next).await else { break };
            let (tag, offset) = received?;
            (lowest, expected) = (offset + 1, offset + 1);
            if self.is_publishing.get() && one_in(40) {
                if one_in(2) {
                    client.reject(tag, true).await?;
                } else {
                    first_unsettled.get_or_insert(offset);
                }
                continue;
            }
            // An acknowledgement also gives up the messages that were requeued before it.
            let finished = first_unsettled.unwrap_or(offset + 1);
            self.acknowledged.set(self.acknowledged.get().max(finished));
            client.ack(tag).await?;
        }
        if one_in(2) {
            client.close_channel().await?;
        }
        Ok(())
    }

    /// Checks that the readers reach the end without a further publish, which could wake a stuck
    /// reader or replace a lost key. The cluster must be healthy.
    pub(crate) async fn check_progress(&self) {
        self.check_readers(&[self.operator.intact_node()]).await;
    }

    /// Publishes and reads through every node, and checks the gaps of the whole run. The cluster
    /// must be healthy.
    pub(crate) async fn check_outcome(&self) {
        if self.is_deduplicating {
            self.unconfirmed.borrow_mut().extend(0..self.key_count.get());
        }
        for node in self.operator.nodes() {
            self.add_key();
            eventually("publish to the stream", async || self.publish(node).await).await;
        }
        self.check_readers(&self.operator.nodes()).await;
        self.history.borrow().check_gaps();
    }

    /// Reads the whole stream through each of `nodes`, and waits for the other readers.
    async fn check_readers(&self, nodes: &[usize]) {
        for &node in nodes {
            // Kept across attempts, so that each of them reads only what is new.
            let position = Cell::new(0);
            eventually("read the stream to its end", async || {
                self.check_end(node, &position).await
            })
            .await;
        }
    }

    async fn check_end(&self, node: usize, position: &Cell<u64>) -> Result<()> {
        let stream = http::get(node, &format!("queues/%2F/{STREAM}")).await?;
        let field = |name: &str| stream[name].as_u64().with_context(|| format!("no {name}"));
        let (first, end) = (field("first_offset")?, field("next_offset")?);
        self.read(node, FINAL, position, end).await?;
        self.history.borrow().check_contents(&(first..end))?;
        for (reader, position) in CONNECTED.iter().zip(&self.positions) {
            let unread = position.get().max(first)..end;
            if let Some(offset) = self.history.borrow().first_match(reader.filter, unread) {
                bail!("{reader:?} is stuck before offset {offset} of {first}..{end}");
            }
        }
        let offsets = http::get(node, &format!("queues/%2F/{STREAM}/offsets")).await?;
        let stored = offsets[0]["offset"].as_u64().unwrap_or(0);
        ensure!(stored == end, "the stream ends at {end}, but the tracked offsets are {offsets}");
        self.stored.set(stored);
        Ok(())
    }
}

fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(value.to_owned().into())
}

/// Adds the reader's filter to `arguments`, and subscribes with its name as the consumer tag.
async fn subscribe(
    node: usize,
    reader: Reader,
    prefetch: u16,
    mut arguments: FieldTable,
) -> Result<Client> {
    if let Filter::Values { values, match_unfiltered } = reader.filter {
        let filter = if let [value] = values {
            text(value)
        } else {
            AMQPValue::FieldArray(values.iter().copied().map(text).collect::<Vec<_>>().into())
        };
        arguments.insert("x-stream-filter".into(), filter);
        arguments.insert("x-stream-match-unfiltered".into(), AMQPValue::Boolean(match_unfiltered));
    }
    let attempt = async {
        // The consumer is cancelled if its node is cut off for longer than the grace period.
        let mut client = Client::connect_with_cancel_notify(node, "guest").await?;
        client.consume_with(STREAM, prefetch, reader.name, arguments).await?;
        anyhow::Ok(client)
    };
    timeout(SUBSCRIBE_TIMEOUT, attempt).await.context("timed out")?
}
