//! The taps of a node, which copy routed messages for `leveretctl tail` and the console.
//!
//! A viewer polls its tap on every node. The first poll creates it, and it expires without further
//! ones. Publishers never wait for a viewer: a tap with a full buffer only counts.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use arc_swap::ArcSwap;
use message::properties::{MessageExt as _, Properties};
use message::tap::{TapBatch, TapSource, TapSpec, TappedMessage};
use message::{amqp10, table};
use metadata::objects::Name;
use model::discards::Publisher;
use model::id::QueueId;
use model::message::Message;
use model::refusal::Refusal;
use parking_lot::Mutex;
use runtime::clock;
use runtime::memory::TAPS_BYTES;
use tokio::sync::Notify;

/// How long a tap outlasts its last poll.
const LIFETIME: Duration = Duration::from_secs(10);
/// The taps of administrators. All other users share as many.
const MAX_TAPS: usize = 32;
/// The taps of one of the other users.
const MAX_TAPS_PER_USER: usize = 8;
const BUFFER_BYTES: u64 = TAPS_BYTES / (2 * MAX_TAPS as u64);
/// An estimate of the memory of a copy, besides its route, properties and body.
const COPY_OVERHEAD: usize = 384;
/// A copy has this much of the body, and omits larger headers.
const MAX_COPIED_BYTES: usize = 4 << 10;
const MAX_SEARCHED_BYTES: usize = 64 << 10;
const MAX_LISTED_QUEUES: usize = 10;

#[derive(Debug)]
struct Tap {
    spec: TapSpec,
    /// With its size in bytes.
    buffer: Mutex<(TapBatch, u64)>,
    polled: Notify,
}

#[derive(Debug, Default)]
pub struct Taps {
    /// Whether `all` has a tap. It is all that a publisher reads otherwise.
    is_active: AtomicBool,
    all: ArcSwap<Vec<Arc<Tap>>>,
    /// Held while `all` is replaced.
    update_lock: Mutex<()>,
}

impl Taps {
    /// Whether the messages of `vhost` must be passed to [`Self::observe`].
    #[inline]
    pub fn is_watched(&self, vhost: &str) -> bool {
        self.is_active.load(Relaxed) && self.all.load().iter().any(|tap| tap.spec.vhost == vhost)
    }

    /// Offers the taps a message that has been routed through `exchanges` to `targets`.
    pub fn observe(
        &self,
        vhost: &str,
        exchanges: &[Name],
        targets: &[QueueId],
        message: &Message,
        publisher: impl Fn() -> Option<Publisher>,
    ) {
        for tap in self.all.load().iter().filter(|tap| tap.spec.vhost == vhost) {
            let queues = match &tap.spec.source {
                TapSource::Exchange(name) if exchanges.iter().any(|it| **it == **name) => targets,
                // The other targets could reveal `BCC` keys to a consumer.
                TapSource::Queue(id) if targets.contains(id) => std::slice::from_ref(id),
                _ => continue,
            };
            if !tap.skip_if_full() && tap.spec.filter.matches(message, MAX_SEARCHED_BYTES) {
                tap.push(message, queues, publisher());
            }
        }
    }

    /// Empties and renews a tap, or creates it. The caller checks the permissions.
    ///
    /// # Errors
    /// Refuses a new tap if the user or the node has too many.
    pub fn poll(self: &Arc<Self>, spec: &TapSpec) -> Result<TapBatch, Refusal> {
        let _guard = self.update_lock.lock();
        let all = self.all.load_full();
        if let Some(tap) = all.iter().find(|tap| tap.spec == *spec) {
            tap.polled.notify_one();
            return Ok(std::mem::take(&mut *tap.buffer.lock()).0);
        }
        let peers = all.iter().filter(|tap| tap.spec.is_administrator == spec.is_administrator);
        let own = peers.clone().filter(|tap| tap.spec.user == spec.user).count();
        if peers.count() >= MAX_TAPS || (own >= MAX_TAPS_PER_USER && !spec.is_administrator) {
            return Err(Refusal::limit_reached(format!(
                "too many viewers are watching messages; stop one, and try again after {LIFETIME:?}"
            )));
        }
        let (spec, taps) = (spec.clone(), Arc::clone(self));
        let tap = Arc::new(Tap { spec, buffer: Mutex::default(), polled: Notify::new() });
        self.replace(all.iter().chain([&tap]));
        runtime::task::spawn(async move {
            while tokio::time::timeout(LIFETIME, tap.polled.notified()).await.is_ok() {}
            let _guard = taps.update_lock.lock();
            taps.replace(taps.all.load_full().iter().filter(|other| !Arc::ptr_eq(other, &tap)));
        });
        Ok(TapBatch { is_new: true, ..TapBatch::default() })
    }

    fn replace<'a>(&self, taps: impl Iterator<Item = &'a Arc<Tap>>) {
        let taps: Vec<Arc<Tap>> = taps.cloned().collect();
        self.is_active.store(!taps.is_empty(), Relaxed);
        self.all.store(Arc::new(taps));
    }
}

impl Tap {
    fn skip_if_full(&self) -> bool {
        let mut buffer = self.buffer.lock();
        let is_full = buffer.1 >= BUFFER_BYTES;
        buffer.0.skipped += u64::from(is_full);
        is_full
    }

    fn push(&self, message: &Message, queues: &[QueueId], publisher: Option<Publisher>) {
        let message = amqp10::unwrap_body(message);
        let properties = message.properties();
        let headers = properties.headers.filter(|headers| headers.len() <= MAX_COPIED_BYTES);
        let headers = headers.map(table::visible);
        let copy = TappedMessage {
            at: clock::to_wall_time(clock::now().0),
            exchange: message.exchange().to_owned(),
            routing_key: message.routing_key().to_owned(),
            properties: Properties { headers: headers.as_deref(), ..properties }.encode(),
            headers_omitted: properties.headers.is_some() && headers.is_none(),
            body: prefix(message.body(), MAX_COPIED_BYTES).to_vec(),
            body_bytes: message.body().len(),
            queues: prefix(queues, MAX_LISTED_QUEUES).to_vec(),
            queue_count: queues.len(),
            publisher,
        };
        let bytes = COPY_OVERHEAD + message.route().len() + copy.properties.len() + copy.body.len();
        let mut buffer = self.buffer.lock();
        buffer.0.messages.push(copy);
        buffer.1 += bytes as u64;
    }
}

fn prefix<T>(items: &[T], max: usize) -> &[T] {
    &items[..items.len().min(max)]
}
