//! Fair queuing of the frames that wait for a congested link.
//!
//! Frames leave in the order in which they would be complete if all flows were written at once and
//! at the same rate. The confirms of one queue therefore do not wait for all the large messages of
//! others.

use std::collections::BTreeMap;

use crate::frame::Frame;

/// Frames that keep their order: a channel, and a key of the sender's choice.
pub(crate) type Flow = (u8, Option<u64>);

#[derive(Debug, Default)]
pub(crate) struct Backlog {
    bytes: usize,
    /// The part of `bytes` in flows without a key.
    unkeyed_bytes: usize,
    /// The virtual time: the bytes that each flow would have sent by now.
    now: u64,
    flows: BTreeMap<Flow, FlowState>,
    /// By the virtual time at which they will have been sent.
    frames: BTreeMap<(u64, Flow), Frame>,
}

#[derive(Debug, Default)]
struct FlowState {
    bytes: usize,
    /// The virtual time at which the flow will have sent all its frames.
    end: u64,
}

impl Backlog {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn unkeyed_bytes(&self) -> usize {
        self.unkeyed_bytes
    }

    pub(crate) fn flow_bytes(&self, flow: Flow) -> usize {
        self.flows.get(&flow).map_or(0, |flow| flow.bytes)
    }

    pub(crate) fn push(&mut self, key: Option<u64>, frame: Frame) {
        let (flow, bytes) = ((frame.channel, key), frame.len());
        let state = self.flows.entry(flow).or_default();
        state.end = state.end.max(self.now) + bytes as u64;
        state.bytes += bytes;
        self.bytes += bytes;
        self.unkeyed_bytes += if key.is_none() { bytes } else { 0 };
        self.frames.insert((state.end, flow), frame);
    }

    /// Removes the frames of a flow that has a key.
    pub(crate) fn discard(&mut self, channel: u8, key: u64) {
        let flow = (channel, Some(key));
        if let Some(state) = self.flows.remove(&flow) {
            self.bytes -= state.bytes;
            self.frames.retain(|(_, other), _| *other != flow);
        }
    }

    /// Removes the next frames, until they amount to at least `min_bytes`.
    pub(crate) fn take(&mut self, min_bytes: usize) -> Vec<Frame> {
        // A flow that was served early stays until its time has come, or it could jump the queue.
        self.flows.retain(|_, flow| flow.bytes > 0 || flow.end > self.now);
        let (mut frames, target) = (Vec::new(), self.bytes.saturating_sub(min_bytes));
        while self.bytes > target
            && let Some(((end, flow), frame)) = self.frames.pop_first()
        {
            let bytes = frame.len();
            self.flows.entry(flow).and_modify(|flow| flow.bytes -= bytes);
            self.bytes -= bytes;
            self.unkeyed_bytes -= if flow.1.is_none() { bytes } else { 0 };
            // The share is too low while brief flows come and go. If the clock stayed behind, a new
            // flow would exclude an old one until it had caught up.
            let share = bytes.div_ceil(self.flows.len()) as u64;
            self.now = self.now.max(end - bytes as u64) + share;
            frames.push(frame);
        }
        if self.frames.is_empty() {
            self.flows.clear();
        }
        frames
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{FrameKind, HEADER_LEN};

    fn push(backlog: &mut Backlog, key: u64, id: u64, bytes: usize) {
        let payload = vec![0; bytes - HEADER_LEN].into();
        let frame = Frame { kind: FrameKind::Message, channel: 1, correlation_id: id, payload };
        backlog.push(Some(key), frame);
    }

    fn pop(backlog: &mut Backlog) -> Option<u64> {
        backlog.take(1).pop().map(|frame| frame.correlation_id)
    }

    #[test]
    fn small_frames_overtake_the_large_ones_of_other_flows() {
        let mut backlog = Backlog::default();
        for id in 0..40 {
            push(&mut backlog, id % 20, id, 1 << 20);
        }
        // Once in a round, every flow is due.
        for id in 0..19 {
            push(&mut backlog, 99, 100, 20);
            assert_eq!([pop(&mut backlog), pop(&mut backlog)], [Some(100), Some(id)]);
        }
        push(&mut backlog, 0, 101, 20);
        let rest: Vec<u64> = std::iter::from_fn(|| pop(&mut backlog)).collect();
        assert_eq!(rest, (19..40).chain([101]).collect::<Vec<u64>>());
    }

    #[test]
    fn new_flow_does_not_exclude_an_old_one() {
        let mut backlog = Backlog::default();
        for _ in 0..110 {
            push(&mut backlog, 1, 1, 1000);
        }
        for key in 10..110 {
            push(&mut backlog, key, 0, 20);
            backlog.take(1000);
        }
        for _ in 0..10 {
            push(&mut backlog, 2, 2, 1000);
        }
        assert!((0..3).any(|_| pop(&mut backlog) == Some(1)));
    }

    #[test]
    fn discarding_a_flow_leaves_the_others() {
        let mut backlog = Backlog::default();
        for id in 0..4 {
            push(&mut backlog, id % 2, id, 100);
        }
        backlog.discard(1, 0);
        backlog.discard(2, 1);
        assert_eq!(backlog.bytes(), 200);
        assert_eq!([(); 3].map(|()| pop(&mut backlog)), [Some(1), Some(3), None]);
    }

    #[test]
    fn large_frame_is_not_starved() {
        let mut backlog = Backlog::default();
        push(&mut backlog, 1, 1, 1001);
        let overtaken = (0..1000).position(|_| {
            push(&mut backlog, 2, 2, 100);
            pop(&mut backlog) == Some(1)
        });
        assert_eq!(overtaken, Some(10));
    }
}
