//! Fetches messages for the HTTP API, in batches that fit its memory.

use std::time::Duration;

use admin_api::view::message::{FetchedMessage, GetMode, GetRequest};
use client_api::request::{Outcome, Reply, Request, Unsettled};
use client_api::session::ClientSession as _;
use gateway::Gateway;
use metadata::refusal::Refusal;
use runtime::memory::Reservation;

/// Bytes of messages that are returned without a reservation, and the least that is reserved.
const UNRESERVED_BYTES: u64 = 64 << 10;
/// The size that messages are assumed to have until one is larger.
const INITIAL_MESSAGE_BYTES: u64 = 512;
/// Bounds the messages that are taken from the queue before the permissions are checked again.
const MAX_BATCH: u64 = 128;
/// How long a request waits for memory for its first message.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) async fn fetch(
    gateway: Gateway,
    request: &GetRequest,
    memory: &mut Reservation,
) -> Result<Vec<FetchedMessage>, Refusal> {
    let mut guard = SettleGuard { gateway, unsettled: Vec::new(), outcome: Outcome::Return };
    let no_ack = request.mode == GetMode::Ack;
    let (mut messages, mut bytes, mut size) = (Vec::new(), 0, INITIAL_MESSAGE_BYTES);
    let mut batch = MAX_BATCH;
    while batch > 0 && messages.len() < request.count as usize && bytes < request.max_bytes {
        let room = (UNRESERVED_BYTES + memory.bytes()).saturating_sub(bytes as u64);
        if room < size {
            let wait = if messages.is_empty() { MEMORY_TIMEOUT } else { Duration::ZERO };
            let reserve = memory.pool().reserve(size.max(UNRESERVED_BYTES));
            match tokio::time::timeout(wait, reserve).await {
                Ok(reservation) => memory.merge(reservation),
                Err(_) if messages.is_empty() => {
                    let text = "the node's memory for HTTP bodies is exhausted; try again";
                    return Err(Refusal::unavailable(text));
                }
                Err(_) => break,
            }
            continue;
        }
        let before = messages.len() as u64;
        let count = (u64::from(request.count) - before).min(room / size).min(batch);
        size = size.min(UNRESERVED_BYTES);
        for reply in guard.gateway.get_batch(&request.queue, no_ack, count, room).await {
            match reply {
                Reply::Get(Some(fetched)) => {
                    let delivery = fetched.delivery;
                    if !no_ack {
                        let (queue, seq) = (delivery.queue, delivery.seq);
                        guard.unsettled.push(Unsettled { queue, seq, consumer: None });
                    }
                    bytes += delivery.message.encoded_len() + size_of::<FetchedMessage>();
                    messages.push(FetchedMessage {
                        message: delivery.message,
                        redelivered: delivery.redelivered,
                        message_count: u64::from(fetched.remaining),
                    });
                }
                Reply::TooLarge(needed) => size = size.max(needed),
                // Messages that were already acknowledged would be lost with an error.
                Reply::Refused(error) if messages.is_empty() || !no_ack => return Err(error),
                // The queue's limits may have ended only this batch.
                Reply::Get(None) => batch = messages.len() as u64 - before,
                _ => batch = 0,
            }
        }
    }
    guard.outcome = match request.mode {
        GetMode::Ack | GetMode::NackRequeue => Outcome::Return,
        GetMode::RejectRequeue => Outcome::Retry,
        GetMode::Reject => Outcome::Discard,
    };
    Ok(messages)
}

/// Settles the messages of an HTTP get on drop, so that they are also settled if the request is
/// cancelled.
struct SettleGuard {
    gateway: Gateway,
    unsettled: Vec<Unsettled>,
    outcome: Outcome,
}

impl Drop for SettleGuard {
    fn drop(&mut self) {
        if !self.unsettled.is_empty() {
            let unsettled = std::mem::take(&mut self.unsettled);
            self.gateway.cast(Request::Settle { channel: 0, unsettled, outcome: self.outcome });
            self.gateway.end_of_batch();
        }
    }
}
