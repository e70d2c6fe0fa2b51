//! A client that creates and deletes temporary queues, as request-reply applications do.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::basic::{AMQPMethod as Basic, Cancel, Consume};
use amq_protocol::protocol::queue::{AMQPMethod as Queue, Bind, Declare, Delete};
use anyhow::Result;

use crate::client;
use crate::consumer::ConsumerStats;
use crate::state::RunState;

/// Repeats the life cycle of an exclusive queue until `stop_consuming` is set. Each cycle counts
/// as one delivery.
pub async fn run(state: &RunState, index: u16) -> Result<ConsumerStats> {
    let options = &state.options;
    let name = format!("leveret-perf churn {}", index + 1);
    let mut client = client::connect(&options.uri, &name, options).await?;
    let mut stats = ConsumerStats::default();
    state.ready.fetch_add(1, Ordering::AcqRel);
    while !state.stop_consuming.load(Ordering::Acquire) {
        if !state.started.load(Ordering::Acquire) {
            tokio::time::sleep(Duration::from_millis(1)).await;
            continue;
        }
        let queue = format!("{}-{}-{index}-{}", options.queue, state.run_id, stats.count);
        let start = Instant::now();
        for method in life_cycle(&queue) {
            client.call(method).await?;
        }
        stats.latency.0.saturating_record(start.elapsed().as_nanos().try_into()?);
        stats.count += 1;
        stats.last_delivery_at = Some(Instant::now());
        state.consumed.fetch_add(1, Ordering::Relaxed);
    }
    client::close(client).await?;
    Ok(stats)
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
