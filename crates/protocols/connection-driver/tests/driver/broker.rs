//! A fake broker that accepts and records all requests.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use client_api::mailbox::Mailbox;
use client_api::mqtt::StoredSession;
use client_api::request::{
    CreditRequest, Delivery, Error, Event, FetchedMessage, Flow, LinkSource, Publish, Reply,
    Request, WrittenDeliveries,
};
use client_api::session::{BoxFuture, ClientSession, Hold};
use model::cancel::CancelReason;
use model::flow::{FlowCause, FlowReason};
use model::id::{ConsumerId, QueueId, Seq};
use model::message::Message;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

pub(crate) const GET_BODY_BYTES: usize = 100_000;

/// State through which tests observe and control the broker.
#[derive(Debug, Default)]
pub(crate) struct BrokerState {
    pub(crate) log: Mutex<Vec<String>>,
    pub(crate) changed: Notify,
    pub(crate) full: AtomicBool,
    /// Whether a publish that is offered during an alarm is held, a second at a time.
    pub(crate) has_alarm: AtomicBool,
    /// The number of publishes after which `full` is set; 0 means never.
    pub(crate) full_after: AtomicUsize,
    /// Whether each publish waits a second for permission.
    pub(crate) slow_permissions: AtomicBool,
    /// Whether each publish occupies its thread for 30 ms.
    pub(crate) expensive_publishes: AtomicBool,
    /// Whether it is up to the test to confirm publishes.
    pub(crate) withholds_confirms: AtomicBool,
    /// Whether the MQTT client has a stored session.
    pub(crate) has_session: AtomicBool,
    /// Until this time, logins and requests wait and publishes are held.
    pub(crate) outage_ends_at: Mutex<Option<Instant>>,
    /// Why publishes wait during the outage, if not for a majority.
    pub(crate) hold_reason: Mutex<Option<FlowReason>>,
    pub(crate) capacity_freed: Notify,
    pub(crate) written: Mutex<Vec<WrittenDeliveries>>,
    /// The reason that the driver has reported last.
    pub(crate) wait: Mutex<Option<FlowReason>>,
}

impl BrokerState {
    pub(crate) fn record(&self, text: impl Into<String>) {
        self.log.lock().unwrap().push(text.into());
        self.changed.notify_waiters();
    }

    /// Waits until the condition holds for the log.
    pub(crate) async fn wait_until(&self, mut condition: impl FnMut(&[String]) -> bool) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if condition(&self.log.lock().unwrap()) {
                return;
            }
            changed.await;
        }
    }

    /// Completes at the end of the current outage, if there is one.
    fn outage(&self) -> Option<BoxFuture<'static, ()>> {
        let end = self.outage_ends_at.lock().unwrap().filter(|end| Instant::now() < *end)?;
        Some(Box::pin(sleep_until(end)))
    }

    /// Messages that have been written to consumers.
    pub(crate) fn written_count(&self) -> u32 {
        self.written.lock().unwrap().iter().map(|written| written.count).sum()
    }
}

/// Confirms each publish and delivers it to the connection's own consumer.
#[derive(Debug)]
pub(crate) struct EchoBroker {
    pub(crate) shared: Arc<BrokerState>,
    pub(crate) mailbox: Mailbox,
    pub(crate) user: Option<String>,
    consumer: Option<ConsumerId>,
    seq: u64,
    events: Vec<Event>,
}

impl EchoBroker {
    pub(crate) fn new(shared: Arc<BrokerState>, mailbox: Mailbox) -> Self {
        Self { shared, mailbox, user: None, consumer: None, seq: 0, events: Vec::new() }
    }
}

impl ClientSession for EchoBroker {
    fn admit(&mut self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if let Some(outage) = self.shared.outage() {
                outage.await;
            }
            Ok(())
        })
    }

    fn can_publish_at_once(&mut self, _: &Publish) -> bool {
        self.shared.outage().is_none() && !self.has_remote_permissions()
    }

    fn hold<'a>(&'a mut self, _: &'a Publish) -> BoxFuture<'a, Option<Hold>> {
        if self.shared.has_alarm.load(Ordering::SeqCst) {
            let release = Box::pin(tokio::time::sleep(Duration::from_secs(1)));
            return Box::pin(async {
                Some(Hold { cause: FlowReason::MemoryAlarm.into(), release })
            });
        }
        let cause =
            self.shared.hold_reason.lock().unwrap().unwrap_or(FlowReason::NoMajority).into();
        Box::pin(std::future::ready(self.shared.outage().map(|release| Hold { cause, release })))
    }

    fn publish(&mut self, publish: Publish) -> Result<(), Error> {
        let Publish { channel, confirm, message, .. } = publish;
        self.shared.record(format!("publish {}", message.body().len()));
        if self.shared.expensive_publishes.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(30));
        }
        let remaining = self.shared.full_after.load(Ordering::SeqCst);
        if remaining > 0 {
            self.shared.full_after.store(remaining - 1, Ordering::SeqCst);
            self.shared.full.store(remaining == 1, Ordering::SeqCst);
        }
        if let Some(consumer) = self.consumer {
            self.seq += 1;
            self.events.push(Event::Deliver(Delivery {
                channel,
                consumer: Some(consumer),
                queue: QueueId(1),
                seq: Seq(self.seq),
                redelivered: false,
                message,
            }));
        }
        if let Some(number) = confirm
            && !self.shared.withholds_confirms.load(Ordering::SeqCst)
        {
            self.events.push(Event::Confirmed { channel, number });
        }
        Ok(())
    }

    fn on_consumer_cancelled(&mut self, _: ConsumerId, queue: &str, _: &str, reason: CancelReason) {
        self.shared.record(format!("cancelled {queue} {}", reason.label()));
    }

    fn has_remote_permissions(&self) -> bool {
        self.shared.slow_permissions.load(Ordering::SeqCst)
    }

    fn authorize_and_publish(&mut self, publish: Publish) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            self.publish(publish)
        })
    }

    fn call(&mut self, request: Request) -> BoxFuture<'_, Reply> {
        Box::pin(async move {
            if let Some(outage) = self.shared.outage() {
                outage.await;
            }
            match request {
                Request::Authenticate { mechanism, .. } => {
                    let user = self.user.clone().unwrap_or_else(|| format!("{mechanism:?}"));
                    self.shared.record(format!("login {user}"));
                    Reply::Authenticated { user }
                }
                Request::Consume(consume) if consume.flow == Flow::Link => {
                    let consumer = *self.consumer.insert(ConsumerId(1));
                    Reply::Linked { consumer, queue: QueueId(1), source: LinkSource::Queue }
                }
                Request::Consume(_) => {
                    self.consumer = Some(ConsumerId(1));
                    Reply::Consuming { consumer: ConsumerId(1), queue: QueueId(1), timeout: None }
                }
                Request::Get { queue, max_bytes, .. }
                    if queue == "large" && max_bytes < 1 << 20 =>
                {
                    Reply::TooLarge(1 << 20)
                }
                Request::Get { channel, .. } => {
                    self.shared.record("get");
                    self.seq += 1;
                    let delivery = Delivery {
                        channel,
                        consumer: None,
                        queue: QueueId(1),
                        seq: Seq(self.seq),
                        redelivered: false,
                        message: Message::from_parts("", "q", &[0, 0], &vec![7; GET_BODY_BYTES]),
                    };
                    Reply::Get(Some(FetchedMessage { delivery, remaining: 1, timeout: None }))
                }
                Request::QueueDeclare(declare) => {
                    Reply::QueueDeclared { queue: declare.queue, messages: 0, consumers: 0 }
                }
                Request::OpenSession(_) => Reply::Session(Box::new(StoredSession {
                    has_queues: [false, self.shared.has_session.load(Ordering::SeqCst)],
                    can_save: true,
                    ..StoredSession::default()
                })),
                Request::SaveSession(_) if !self.shared.has_session.load(Ordering::SeqCst) => {
                    Reply::Refused(Error::new(320, "taken over"))
                }
                Request::ReadRetained { .. } => {
                    Reply::Retained { messages: Vec::new(), next: None }
                }
                Request::CheckDelivery { .. } => {
                    Reply::Checked(Err(model::discards::DiscardReason::Unsubscribed))
                }
                Request::Commit { publishes, .. } => {
                    self.shared.record(format!("commit {}", publishes.len()));
                    Reply::Done
                }
                Request::Closing => {
                    self.shared.record("closing");
                    Reply::Done
                }
                _ => Reply::Done,
            }
        })
    }

    fn cast(&mut self, request: Request) {
        match request {
            Request::Settle { unsettled, .. } => {
                self.shared.record(format!("settle {}", unsettled.len()));
            }
            Request::ChannelClosed { unsettled, .. } => {
                self.shared.record(format!("channel closed {}", unsettled.len()));
            }
            _ => {}
        }
    }

    fn end_of_batch(&mut self) {
        self.mailbox.post(&mut self.events);
    }

    fn on_written(&mut self, written: WrittenDeliveries) {
        self.shared.written.lock().unwrap().push(written);
        self.shared.changed.notify_waiters();
    }

    fn grant_credit(&mut self, request: CreditRequest) {
        self.shared.record("credit");
        let CreditRequest { channel, consumer, queue, last: seq, bytes } = request;
        let message = Message::from_parts("", "q", &[0, 0], &vec![7; bytes as usize]);
        let consumer = Some(consumer);
        self.events.push(Event::Deliver(Delivery {
            channel,
            consumer,
            queue,
            seq,
            redelivered: false,
            message,
        }));
    }

    fn set_wait(&self, cause: Option<FlowCause>) {
        *self.shared.wait.lock().unwrap() = cause.map(|cause| cause.reason);
    }

    fn has_capacity(&self) -> bool {
        !self.shared.full.load(Ordering::SeqCst)
    }

    fn wait_for_capacity(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let capacity_freed = self.shared.capacity_freed.notified();
            tokio::pin!(capacity_freed);
            capacity_freed.as_mut().enable();
            if self.has_capacity() {
                return;
            }
            capacity_freed.await;
        })
    }

    fn on_disconnected(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.shared.record("disconnected");
        })
    }
}
