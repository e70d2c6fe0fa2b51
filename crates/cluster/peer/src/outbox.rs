//! The send queue and pending requests of one connection.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{MutexGuard, Notify, oneshot};

use crate::backlog::Backlog;
use crate::frame::{Frame, FrameKind, MAX_FRAGMENT_BYTES, MAX_PAYLOAD_BYTES, PRIORITY, lane_of};
use crate::links::RequestError;

#[cfg(test)]
mod tests;

/// A smaller response is never paced.
const MIN_PACED_BYTES: usize = 64 << 10;
/// Frames wait in the backlog while their lane holds this much. Nothing overtakes a frame in a lane,
/// but the writer must not run dry.
const LANE_BYTES: usize = 1 << 20;
/// A flow with less in the backlog is not the cause of an overload.
const MIN_OVERLOAD_BYTES: usize = 256 << 10;

/// The reason a message or request was not queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The peer is not up.
    #[error("not connected")]
    NotConnected,
    /// The send queue is full. Retry after
    /// [`wait_for_capacity`](crate::links::Links::wait_for_capacity).
    #[error("the queue to the peer is full")]
    Full,
    /// The payload exceeds [`MAX_PAYLOAD_BYTES`].
    #[error("payload of {0} bytes exceeds the maximum of {MAX_PAYLOAD_BYTES}")]
    TooLarge(usize),
}

/// The peer's reply to a request.
pub(crate) type ResponseResult = Result<Bytes, RequestError>;

/// A multi-producer frame queue, drained by the task that owns the connection. Once closed, it
/// stays empty.
#[derive(Debug)]
pub(crate) struct Outbox {
    state: Mutex<State>,
    writer_wakeup: Arc<Notify>,
    capacity_available: Notify,
    max_bytes: usize,
    /// Held by the paced response that is queued next.
    pacing: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    open: bool,
    /// Indexed by [`lane_of`].
    frames: [VecDeque<Frame>; 2],
    /// Unwritten bytes per lane, including frames that the writer has already drained.
    bytes: [usize; 2],
    /// The frames that wait for the lane without priority.
    backlog: Backlog,
    /// The writer has been notified and has not drained the queue since.
    writer_notified: bool,
    pending: BTreeMap<u64, oneshot::Sender<ResponseResult>>,
    last_correlation_id: u64,
}

impl State {
    /// The bytes that count against the limit of `channel`. Frames with a key do not count while they
    /// are in the backlog, or they could keep requests out for good.
    fn limited_bytes(&self, channel: u8) -> usize {
        let lane = lane_of(channel);
        self.bytes[lane] + if lane == 0 { 0 } else { self.backlog.unkeyed_bytes() }
    }
}

impl Outbox {
    /// Creates an outbox that accepts messages and requests while fewer than `max_bytes` count
    /// against the limit of their channel.
    pub(crate) fn new(writer_wakeup: Arc<Notify>, max_bytes: usize) -> Self {
        let state = Mutex::new(State { open: true, ..State::default() });
        let (capacity_available, pacing) = Default::default();
        Self { state, writer_wakeup, capacity_available, max_bytes, pacing }
    }

    pub(crate) fn push_message(&self, channel: u8, payload: Bytes) -> Result<(), SendError> {
        let mut state = self.state.lock();
        self.check_can_push(&state, channel, &payload)?;
        let frame = Frame { kind: FrameKind::Message, channel, correlation_id: 0, payload };
        self.push(&mut state, None, frame);
        Ok(())
    }

    /// Queues a message even if the outbox is full. The caller must bound such messages.
    pub(crate) fn push_in_flow(
        &self,
        channel: u8,
        key: u64,
        payload: Bytes,
    ) -> Result<(), SendError> {
        let mut state = self.state.lock();
        match self.check_can_push(&state, channel, &payload) {
            Ok(()) | Err(SendError::Full) => {}
            Err(other) => return Err(other),
        }
        let frame = Frame { kind: FrameKind::Message, channel, correlation_id: 0, payload };
        self.push(&mut state, Some(key), frame);
        Ok(())
    }

    pub(crate) fn is_overloaded(&self, channel: u8, key: u64) -> bool {
        let backlog = &self.state.lock().backlog;
        backlog.bytes() >= self.max_bytes
            && backlog.flow_bytes((channel, Some(key))) >= MIN_OVERLOAD_BYTES
    }

    pub(crate) fn discard_flow(&self, channel: u8, key: u64) {
        self.state.lock().backlog.discard(channel, key);
    }

    pub(crate) fn unwritten_bytes(&self) -> usize {
        let state = self.state.lock();
        state.bytes.iter().sum::<usize>() + state.backlog.bytes()
    }

    /// Queues a request. Returns its correlation ID and a receiver that fails if the connection is
    /// lost.
    pub(crate) fn push_request(
        &self,
        channel: u8,
        payload: Bytes,
    ) -> Result<(u64, oneshot::Receiver<ResponseResult>), SendError> {
        let mut state = self.state.lock();
        self.check_can_push(&state, channel, &payload)?;
        state.last_correlation_id += 1;
        let correlation_id = state.last_correlation_id;
        let (sender, receiver) = oneshot::channel();
        state.pending.insert(correlation_id, sender);
        self.push(
            &mut state,
            None,
            Frame { kind: FrameKind::Request, channel, correlation_id, payload },
        );
        Ok((correlation_id, receiver))
    }

    /// Stops waiting for a response. The request itself is still sent.
    pub(crate) fn cancel_request(&self, correlation_id: u64) {
        self.state.lock().pending.remove(&correlation_id);
    }

    pub(crate) fn complete_request(&self, correlation_id: u64, result: ResponseResult) {
        let pending = self.state.lock().pending.remove(&correlation_id);
        if let Some(pending) = pending {
            // The requester may have cancelled concurrently.
            let _closed = pending.send(result).is_err();
        }
    }

    /// Queues a response (`Dropped` for `None`) even if the outbox is full. For backpressure, the
    /// task stops reading requests while [`is_full`](Self::is_full) holds.
    pub(crate) fn push_response(&self, channel: u8, correlation_id: u64, response: Option<Bytes>) {
        let (kind, payload) = match response {
            Some(payload) if payload.len() <= MAX_PAYLOAD_BYTES => (FrameKind::Response, payload),
            Some(payload) => {
                tracing::error!(
                    bytes = payload.len(),
                    "dropping a response to a peer: payload exceeds the size limit"
                );
                (FrameKind::Dropped, Bytes::new())
            }
            None => (FrameKind::Dropped, Bytes::new()),
        };
        let mut state = self.state.lock();
        if state.open {
            self.push(&mut state, None, Frame { kind, channel, correlation_id, payload });
        }
    }

    /// Waits until a response of `bytes` may be queued. Keep the guard until it has been.
    pub(crate) async fn pace(&self, channel: u8, bytes: usize) -> Option<MutexGuard<'_, ()>> {
        if bytes < MIN_PACED_BYTES {
            return None;
        }
        let turn = self.pacing.lock().await;
        self.wait_until_below(channel, self.max_paced_bytes()).await;
        Some(turn)
    }

    fn max_paced_bytes(&self) -> usize {
        self.max_bytes.div_ceil(4)
    }

    pub(crate) fn is_full(&self, channel: u8) -> bool {
        self.state.lock().limited_bytes(channel) >= self.max_bytes
    }

    /// Moves all queued frames to the end of their lane in `lanes`.
    pub(crate) fn drain_into(&self, lanes: &mut [VecDeque<Frame>; 2]) {
        let mut state = self.state.lock();
        state.writer_notified = false;
        for (lane, frames) in lanes.iter_mut().zip(&mut state.frames) {
            if lane.is_empty() {
                std::mem::swap(lane, frames);
            } else {
                lane.append(frames);
            }
        }
    }

    /// Releases the capacity of written frames, in bytes per lane.
    pub(crate) fn on_written(&self, written: [usize; 2]) {
        let mut state = self.state.lock();
        let mut has_new_capacity = false;
        for channel in [PRIORITY, 0] {
            let (lane, before) = (lane_of(channel), state.limited_bytes(channel));
            state.bytes[lane] = state.bytes[lane].saturating_sub(written[lane]);
            let fell_below = |limit| state.limited_bytes(channel) < limit && limit <= before;
            has_new_capacity |= fell_below(self.max_bytes) || fell_below(self.max_paced_bytes());
        }
        if state.bytes[1] < LANE_BYTES / 2 && state.backlog.bytes() > 0 {
            for frame in state.backlog.take(LANE_BYTES / 2) {
                self.push_to_lane(&mut state, frame);
            }
        }
        drop(state);
        if has_new_capacity {
            self.capacity_available.notify_waiters();
        }
    }

    /// Waits until the lane of `channel` has capacity or the outbox is closed.
    pub(crate) async fn wait_for_capacity(&self, channel: u8) {
        self.wait_until_below(channel, self.max_bytes).await;
    }

    async fn wait_until_below(&self, channel: u8, limit: usize) {
        loop {
            let notified = self.capacity_available.notified();
            tokio::pin!(notified);
            // Register before checking so that a concurrent notification is not missed.
            notified.as_mut().enable();
            {
                let state = self.state.lock();
                if !state.open || state.limited_bytes(channel) < limit {
                    return;
                }
            }
            notified.await;
        }
    }

    /// Discards queued frames, fails pending requests and wakes all waiters.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        let discarded = std::mem::take(&mut *state);
        drop(state);
        drop(discarded);
        self.capacity_available.notify_waiters();
    }

    fn check_can_push(&self, state: &State, channel: u8, payload: &Bytes) -> Result<(), SendError> {
        if !state.open {
            Err(SendError::NotConnected)
        } else if payload.len() > MAX_PAYLOAD_BYTES {
            Err(SendError::TooLarge(payload.len()))
        } else if state.limited_bytes(channel) >= self.max_bytes {
            Err(SendError::Full)
        } else {
            Ok(())
        }
    }

    fn push(&self, state: &mut State, key: Option<u64>, frame: Frame) {
        let is_congested = state.bytes[1] >= LANE_BYTES || state.backlog.bytes() > 0;
        if is_congested && lane_of(frame.channel) == 1 {
            state.backlog.push(key, frame);
        } else {
            self.push_to_lane(state, frame);
        }
    }

    /// Appends a frame, fragmenting a large payload.
    fn push_to_lane(&self, state: &mut State, mut frame: Frame) {
        let (channel, lane) = (frame.channel, lane_of(frame.channel));
        while frame.payload.len() > MAX_FRAGMENT_BYTES {
            let payload = frame.payload.split_to(MAX_FRAGMENT_BYTES);
            let correlation_id = frame.payload.len() as u64;
            let fragment = Frame { kind: FrameKind::Fragment, channel, correlation_id, payload };
            state.bytes[lane] += fragment.len();
            state.frames[lane].push_back(fragment);
        }
        state.bytes[lane] += frame.len();
        state.frames[lane].push_back(frame);
        if !state.writer_notified {
            state.writer_notified = true;
            self.writer_wakeup.notify_one();
        }
    }
}
