//! A client that repeats one short operation, and waits for each to complete.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::basic::{AMQPMethod as Basic, Cancel, Consume, Get, Qos};
use amq_protocol::protocol::confirm::{AMQPMethod as Confirm, Select};
use amq_protocol::protocol::queue::{AMQPMethod as Queue, Bind, Declare, Delete};
use amqp_client::{CHANNEL, Client, Event, Start};
use amqp_codec::ack::{self, Settlement};
use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use message::properties::Properties;

use crate::client;
use crate::confirms::ConfirmTracker;
use crate::consumer::ConsumerStats;
use crate::options::Options;
use crate::run::declare;
use crate::state::RunState;

const DIRECT_REPLY_TO: &str = "amq.rabbitmq.reply-to";
/// The number of messages that [`Operation::Prefetch`] publishes before the measurement.
const BACKLOG: u64 = 20_000;
const BACKLOG_BATCH: u64 = 500;

/// A short operation that a client repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Operation {
    /// Connect, declare the existing queue, publish a message and close
    Connect,
    /// Publish a message and wait for its confirm
    Confirm,
    /// Send a request to a server on a second connection, which responds by direct reply-to
    Rpc,
    /// Receive and acknowledge a message with prefetch 1. The run ends early if it empties its
    /// backlog of 20,000 messages
    Prefetch,
    /// Declare the existing queue
    Declare,
    /// Poll the empty queue with basic.get
    Get,
    /// The life cycle of an exclusive queue, which `--churn` selects.
    #[value(skip)]
    Churn,
}

/// Repeats `operation` until `stop_consuming` is set. Each repetition counts as one delivery.
pub async fn run(state: &RunState, index: u16, operation: Operation) -> Result<ConsumerStats> {
    let (options, queue) = (&state.options, state.queues[0].as_str());
    let name = format!("leveret-perf client {}", index + 1);
    let connect = || client::connect(&options.uri, &name, options);
    let mut client = connect().await?;
    let mut confirms = ConfirmTracker::default();
    if matches!(operation, Operation::Confirm | Operation::Prefetch) {
        client.call(AMQPClass::Confirm(Confirm::Select(Select { nowait: false }))).await?;
    }
    let mut server = None;
    if operation == Operation::Rpc {
        consume(server.insert(connect().await?), queue, false).await?;
        consume(&mut client, DIRECT_REPLY_TO, true).await?;
    } else if operation == Operation::Prefetch {
        for _ in 0..BACKLOG / BACKLOG_BATCH {
            publish_confirmed(&mut client, state, &mut confirms, BACKLOG_BATCH).await?;
        }
        client.call(AMQPClass::Basic(Basic::Qos(Qos { prefetch_count: 1, global: false }))).await?;
        consume(&mut client, queue, false).await?;
    }
    let mut stats = ConsumerStats::default();
    state.ready.fetch_add(1, Ordering::AcqRel);
    while !state.stop_consuming.load(Ordering::Acquire) {
        if !state.started.load(Ordering::Acquire) {
            tokio::time::sleep(Duration::from_millis(1)).await;
            continue;
        }
        let start = Instant::now();
        match operation {
            Operation::Connect => {
                let mut client = connect().await?;
                declare(&mut client, state, queue).await?;
                publish(&mut client, options, queue, None);
                client::close(client).await?;
            }
            Operation::Confirm => publish_confirmed(&mut client, state, &mut confirms, 1).await?,
            Operation::Rpc => {
                publish(&mut client, options, queue, Some(DIRECT_REPLY_TO.as_bytes()));
                tokio::select! {
                    response = receive(&mut client, options) => drop(response?),
                    error = serve(server.as_mut().expect("connected above"), options) => error?,
                }
            }
            Operation::Prefetch => {
                let (delivery_tag, _) = receive(&mut client, options).await?;
                acknowledge(&mut client, delivery_tag);
                if delivery_tag == BACKLOG {
                    state.stop();
                }
            }
            Operation::Declare => declare(&mut client, state, queue).await?,
            Operation::Get => {
                let get = Get { queue: queue.into(), no_ack: false };
                let reply = client.call(AMQPClass::Basic(Basic::Get(get))).await?;
                let is_empty = matches!(reply, AMQPClass::Basic(Basic::GetEmpty(_)));
                ensure!(is_empty, "queue {queue} is not empty; purge it or use another --queue");
            }
            Operation::Churn => {
                let queue = format!("{queue}-{}-{index}-{}", state.run_id, stats.count);
                for method in life_cycle(&queue) {
                    client.call(method).await?;
                }
            }
        }
        stats.latency.0.saturating_record(start.elapsed().as_nanos().try_into()?);
        stats.count += 1;
        stats.last_delivery_at = Some(Instant::now());
        state.consumed.fetch_add(1, Ordering::Relaxed);
    }
    for client in server.into_iter().chain([client]) {
        client::close(client).await?;
    }
    Ok(stats)
}

/// Responds to requests until an error occurs. It may be cancelled between two requests.
async fn serve(server: &mut Client, options: &Options) -> Result<()> {
    loop {
        let (delivery_tag, properties) = receive(server, options).await?;
        let reply_to = Properties::parse(&properties)?.reply_to;
        let reply_to = std::str::from_utf8(reply_to.context("a request has no reply-to")?)?;
        publish(server, options, reply_to, None);
        acknowledge(server, delivery_tag);
    }
}

async fn consume(client: &mut Client, queue: &str, no_ack: bool) -> Result<()> {
    let consume = Consume { queue: queue.into(), no_ack, ..Consume::default() };
    client.call(AMQPClass::Basic(Basic::Consume(consume))).await?;
    Ok(())
}

/// Appends a message for the default exchange to the output.
fn publish(client: &mut Client, options: &Options, key: &str, reply_to: Option<&[u8]>) {
    let delivery_mode = Some(1 + u8::from(options.persistent));
    let properties = Properties { delivery_mode, reply_to, ..Properties::default() }.encode();
    let body = vec![b'x'; options.size as usize];
    let (out, frame_max) = (client.output.tail(), client.frame_max);
    amqp_codec::publish::write(out, CHANNEL, "", key, false, &properties, &body, frame_max);
}

fn acknowledge(client: &mut Client, delivery_tag: u64) {
    ack::write(client.output.tail(), CHANNEL, Settlement::Ack { delivery_tag, multiple: false });
}

/// Publishes `count` messages and waits for their confirms. A nack is an error.
async fn publish_confirmed(
    client: &mut Client,
    state: &RunState,
    confirms: &mut ConfirmTracker,
    count: u64,
) -> Result<()> {
    for _ in 0..count {
        publish(client, &state.options, &state.queues[0], None);
        confirms.record_publish(crate::stamp::now());
    }
    wait_until(client, &state.options, |event| {
        if let Event::Confirm(settlement) = event {
            confirms.settle(settlement, drop)?;
        }
        ensure!(confirms.nacked == 0, "the broker nacked a message");
        Ok(confirms.outstanding() == 0)
    })
    .await
}

/// Returns the tag and the encoded properties of the next delivery.
async fn receive(client: &mut Client, options: &Options) -> Result<(u64, Vec<u8>)> {
    let (mut tag, mut properties) = (0, Vec::new());
    wait_until(client, options, |event| {
        match event {
            Event::Start(Start { delivery: Some(delivery), .. }) => tag = delivery.tag,
            Event::Properties(chunk) => properties.extend_from_slice(chunk),
            Event::End => return Ok(true),
            _ => {}
        }
        Ok(false)
    })
    .await?;
    Ok((tag, properties))
}

/// Sends the output and passes events to `is_last` until it returns true, for at most `--stall`.
async fn wait_until(
    client: &mut Client,
    options: &Options,
    mut is_last: impl FnMut(Event<'_>) -> Result<bool>,
) -> Result<()> {
    let deadline = Instant::now() + options.stall;
    loop {
        while let Some(event) = client.input.next_event()? {
            if is_last(event)? {
                return Ok(());
            }
        }
        ensure!(Instant::now() < deadline, "the broker did not respond within {:?}", options.stall);
        client.drive_io().await?;
    }
}

fn life_cycle(queue: &str) -> [AMQPClass; 5] {
    let name = || queue.into();
    let exchange = "amq.direct".into();
    let declare = Declare { queue: name(), exclusive: true, ..Declare::default() };
    let bind = Bind { queue: name(), exchange, routing_key: name(), ..Bind::default() };
    let consume = Consume { queue: name(), consumer_tag: name(), ..Consume::default() };
    [
        AMQPClass::Queue(Queue::Declare(declare)),
        AMQPClass::Queue(Queue::Bind(bind)),
        AMQPClass::Basic(Basic::Consume(consume)),
        AMQPClass::Basic(Basic::Cancel(Cancel { consumer_tag: name(), nowait: false })),
        AMQPClass::Queue(Queue::Delete(Delete { queue: name(), ..Delete::default() })),
    ]
}
