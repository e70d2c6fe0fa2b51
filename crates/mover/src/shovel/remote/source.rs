//! Consumes from another broker.

use std::collections::BTreeSet;
use std::future::pending;
use std::mem::take;
use std::pin::pin;

use admin_api::shovels::{Origin, SourceSpec};
use futures_util::{FutureExt as _, StreamExt as _};
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicNackOptions, BasicQosOptions,
    QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::{FieldTable, ShortString};
use lapin::{Channel, Connection, Consumer};
use tokio::sync::{mpsc, watch};

use super::connection::{
    Session, close, failed, open_channel, open_queue, short_string, wait_for_failure,
};
use super::relay::Incoming;
use crate::shovel::endpoint::{
    EndpointResult, SourceChannels, SourceCommand, SourceEvent, TOUCH_INTERVAL,
};
use crate::shovel::stream::Position;

pub(super) async fn serve(
    session: Session,
    spec: &SourceSpec,
    is_subscribed: watch::Sender<bool>,
    mut channels: SourceChannels,
) -> EndpointResult {
    let Session { connection, mut events, incoming } = session;
    let (channel, queue, ready) = open_origin(&connection, &spec.origin).await?;
    let qos = channel.basic_qos(spec.prefetch, BasicQosOptions::default()).await;
    qos.map_err(|error| failed("set the prefetch count", &error))?;
    channels.emit(SourceEvent::Opened { ready: ready.into() });

    let unsettled = BTreeSet::new();
    let mut source = Source { channel, queue, consumer: None, is_subscribed, incoming, unsettled };
    let mut commands = Vec::new();
    loop {
        tokio::select! {
            biased;
            reason = wait_for_failure(&mut events, &source.channel) => {
                return Err(format!("failed to consume from queue '{}': {reason}", source.queue));
            }
            error = wait_for_cancel(source.consumer.as_mut(), &source.queue) => return Err(error),
            count = channels.commands.recv_many(&mut commands, usize::from(u16::MAX)) => {
                if count == 0 {
                    break;
                }
                source.execute(take(&mut commands), spec, &channels).await?;
            }
            () = tokio::time::sleep(TOUCH_INTERVAL), if source.consumer.is_none() => {
                source.touch().await?;
            }
            Some(incoming) = source.incoming.recv() => {
                let Incoming::Delivery { tag, message } = incoming else { continue };
                source.unsettled.insert(tag);
                if source.consumer.is_some() {
                    channels.emit(SourceEvent::Delivery { tag, message });
                } else {
                    source.requeue(BTreeSet::from([tag]))?;
                }
            }
        }
    }
    source.pause(&[]).await?;
    close(&connection, &source.channel).await;
    Ok(())
}

/// Returns a channel, the queue to consume from and its number of ready messages.
async fn open_origin(
    connection: &Connection,
    origin: &Origin,
) -> Result<(Channel, ShortString, u32), String> {
    let (exchange, key) = match origin {
        Origin::Queue(queue) => {
            let (channel, ready) = open_queue(connection, queue).await?;
            return Ok((channel, short_string(&queue.name)?, ready));
        }
        Origin::Exchange { name, binding_key } => (short_string(name)?, short_string(binding_key)?),
    };
    let channel = open_channel(connection).await?;
    let exclusive = QueueDeclareOptions { exclusive: true, ..QueueDeclareOptions::default() };
    let queue = channel.queue_declare(ShortString::default(), exclusive, FieldTable::default());
    let queue = queue.await.map_err(|error| failed("declare an exclusive queue", &error))?;
    let action = format!("bind to exchange '{exchange}'");
    let (name, options) = (queue.name().clone(), QueueBindOptions::default());
    let bound = channel.queue_bind(name.clone(), exchange, key, options, FieldTable::default());
    bound.await.map_err(|error| failed(&action, &error))?;
    Ok((channel, name, 0))
}

/// Waits until the consumer ends, and returns the reason. The relay takes all its deliveries.
async fn wait_for_cancel(consumer: Option<&mut Consumer>, queue: &ShortString) -> String {
    let Some(consumer) = consumer else { return pending().await };
    match consumer.next().await {
        Some(Err(error)) => failed(&format!("consume from queue '{queue}'"), &error),
        _ => format!("the broker cancelled the consumer of queue '{queue}'"),
    }
}

struct Source {
    channel: Channel,
    queue: ShortString,
    consumer: Option<Consumer>,
    is_subscribed: watch::Sender<bool>,
    incoming: mpsc::UnboundedReceiver<Incoming>,
    /// The tags of the deliveries that are neither acknowledged nor requeued.
    unsettled: BTreeSet<u64>,
}

impl Source {
    async fn execute(
        &mut self,
        commands: Vec<SourceCommand>,
        spec: &SourceSpec,
        channels: &SourceChannels,
    ) -> EndpointResult {
        let mut acks = BTreeSet::new();
        for command in commands {
            match command {
                SourceCommand::Ack(tag) => {
                    acks.insert(tag);
                }
                SourceCommand::Subscribe(start) => {
                    self.ack(take(&mut acks))?;
                    self.subscribe(spec, start).await?;
                }
                SourceCommand::Pause { keep } => {
                    self.ack(take(&mut acks))?;
                    self.pause(&keep).await?;
                    channels.emit(SourceEvent::Paused);
                }
            }
        }
        self.ack(acks)
    }

    async fn subscribe(&mut self, spec: &SourceSpec, start: Position) -> EndpointResult {
        if self.consumer.is_some() {
            return Ok(());
        }
        let (tag, options) = (short_string(&spec.consumer_tag)?, BasicConsumeOptions::default());
        // `x-consumer-timeout` is not added: RabbitMQ refuses a consumer argument that only another
        // queue type supports, and the type of the queue is unknown.
        let arguments = start.consumer_arguments(&spec.consumer_arguments);
        self.is_subscribed.send_replace(true);
        let consumer =
            self.channel.basic_consume(self.queue.clone(), tag, options, arguments).await;
        let action = format!("consume from queue '{}'", self.queue);
        self.consumer = Some(consumer.map_err(|error| failed(&action, &error))?);
        Ok(())
    }

    /// Cancels the consumer, and requeues every unsettled delivery that is not in `keep`.
    async fn pause(&mut self, keep: &[u64]) -> EndpointResult {
        self.is_subscribed.send_replace(false);
        if let Some(consumer) = self.consumer.take() {
            let channel = self.channel.clone();
            let mut cancel =
                pin!(channel.basic_cancel(consumer.tag(), BasicCancelOptions::default()));
            let result = loop {
                tokio::select! {
                    biased;
                    Some(incoming) = self.incoming.recv() => self.discard(&incoming),
                    result = &mut cancel => break result,
                }
            };
            let action = format!("cancel the consumer of queue '{}'", self.queue);
            result.map_err(|error| failed(&action, &error))?;
        }
        while let Ok(incoming) = self.incoming.try_recv() {
            self.discard(&incoming);
        }
        let keep: BTreeSet<u64> = keep.iter().copied().collect();
        self.requeue(&self.unsettled - &keep)
    }

    async fn touch(&self) -> EndpointResult {
        let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        let declared =
            self.channel.queue_declare(self.queue.clone(), passive, FieldTable::default()).await;
        declared
            .map(drop)
            .map_err(|error| failed(&format!("look up queue '{}'", self.queue), &error))
    }

    fn discard(&mut self, incoming: &Incoming) {
        if let Incoming::Delivery { tag, .. } = incoming {
            self.unsettled.insert(*tag);
        }
    }

    fn ack(&mut self, tags: BTreeSet<u64>) -> EndpointResult {
        for (tag, multiple) in settle(&mut self.unsettled, tags) {
            self.send(self.channel.basic_ack(tag, BasicAckOptions { multiple }))?;
        }
        Ok(())
    }

    fn requeue(&mut self, tags: BTreeSet<u64>) -> EndpointResult {
        for (tag, multiple) in settle(&mut self.unsettled, tags) {
            self.send(self.channel.basic_nack(tag, BasicNackOptions { multiple, requeue: true }))?;
        }
        Ok(())
    }

    /// lapin queues a frame on the first poll, and then only waits until it is written.
    fn send(&self, request: impl Future<Output = lapin::Result<()>>) -> EndpointResult {
        let result = request.now_or_never().unwrap_or(Ok(()));
        result
            .map_err(|error| failed(&format!("settle a message of queue '{}'", self.queue), &error))
    }
}

/// Removes `tags` from `unsettled`. Returns the tag and `multiple` flag of each frame to send.
fn settle(unsettled: &mut BTreeSet<u64>, tags: BTreeSet<u64>) -> Vec<(u64, bool)> {
    let mut frames = Vec::new();
    for tag in tags {
        let is_oldest = unsettled.first() == Some(&tag);
        if unsettled.remove(&tag) {
            if is_oldest {
                frames.clear();
            }
            frames.push((tag, is_oldest));
        }
    }
    frames
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multiple_never_covers_an_unsettled_delivery() {
        let mut unsettled: BTreeSet<u64> = (1..=6).collect();
        assert_eq!(settle(&mut unsettled, [1, 2, 4, 9].into()), [(2, true), (4, false)]);
        assert_eq!(settle(&mut unsettled, [3, 4, 5].into()), [(5, true)]);
        assert_eq!(unsettled, BTreeSet::from([6]));
    }
}
