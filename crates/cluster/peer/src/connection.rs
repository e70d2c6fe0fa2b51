//! A single peer connection: write coalescing and read buffering.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

use crate::frame::{Frame, FrameKind, FrameStatus, Reassembler, lane_of, peek_frame};
use crate::outbox::Outbox;
use crate::shared::PeerTraffic;

#[cfg(test)]
mod tests;

/// A socket, plain or with TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Reserves buffer space for a read, given that the current frame needs `missing` more bytes.
fn reserve_for_read(input: &mut BytesMut, missing: usize) {
    if input.capacity() - input.len() < missing.max(MIN_READ_BYTES) {
        input.reserve(missing.max(READ_BUFFER_BYTES));
    }
    // `reserve` reuses the buffer of an earlier large frame. A frame can be a slice of the buffer,
    // and one that stays in a Raft log would keep all of it alive.
    let needed = input.len() + missing.max(READ_BUFFER_BYTES);
    if input.capacity() > 8 * needed {
        let large = std::mem::replace(input, BytesMut::with_capacity(needed));
        input.extend_from_slice(&large);
    }
}

/// Payloads up to this size are copied next to their header, which is cheaper than another I/O
/// slice.
const MAX_INLINE_PAYLOAD_BYTES: usize = 2048;
/// Staging (encoding frames for the next write) stops once a batch reaches this size, which bounds
/// the delay of pings and priority frames.
const WRITE_BATCH_BYTES: usize = 128 * 1024;
/// This much is worth a write of its own.
const MAX_GATHERED_BYTES: usize = 16 * 1024;
const MAX_IO_SLICES: usize = 64;
const READ_BUFFER_BYTES: usize = 128 * 1024;
/// The buffer grows if less than this is free, to avoid tiny reads.
const MIN_READ_BYTES: usize = 16 * 1024;

/// Returns the local [status](crate::handler::Handler::next_status) unless it has been sent.
type NextStatus = Box<dyn FnMut() -> Option<Bytes> + Send>;

/// An authenticated connection. Dropping it closes the socket and the outbox.
pub(crate) struct Connection {
    stream: Box<dyn Stream>,
    pub(crate) outbox: Arc<Outbox>,
    /// Received bytes that have not been decoded yet.
    pub(crate) input: BytesMut,
    /// Set while the first frame in `input` cannot be dispatched yet.
    pub(crate) read_paused: bool,
    /// One per lane.
    pub(crate) reassemblers: [Reassembler; 2],
    /// Pings and pongs, which bypass the queue.
    urgent: Vec<Frame>,
    /// Frames taken from the outbox but not yet staged.
    lanes: [VecDeque<Frame>; 2],
    staged: VecDeque<Bytes>,
    /// The size of the staged frames, which counts against the outbox limit until they are written.
    staged_bytes: [usize; 2],
    /// The number of frames in the last write that had any.
    last_frame_count: usize,
    scratch: BytesMut,
    needs_flush: bool,
    traffic: Arc<PeerTraffic>,
    next_status: NextStatus,
}

impl Connection {
    /// `input` holds bytes read past the end of the handshake, and `output` any unsent handshake
    /// bytes.
    pub(crate) fn new(
        stream: Box<dyn Stream>,
        outbox: Arc<Outbox>,
        input: BytesMut,
        output: BytesMut,
        traffic: Arc<PeerTraffic>,
        next_status: NextStatus,
    ) -> Self {
        let mut staged = VecDeque::new();
        if !output.is_empty() {
            staged.push_back(output.freeze());
        }
        Self {
            stream,
            outbox,
            input,
            read_paused: false,
            reassemblers: Default::default(),
            urgent: Vec::new(),
            lanes: Default::default(),
            staged,
            staged_bytes: [0; 2],
            last_frame_count: 0,
            scratch: BytesMut::new(),
            needs_flush: false,
            traffic,
            next_status,
        }
    }

    /// Queues a ping or pong ahead of all unstaged frames.
    pub(crate) fn send_urgent(&mut self, kind: FrameKind) {
        // A second pending frame of the same kind would be redundant.
        if !self.urgent.iter().any(|frame| frame.kind == kind) {
            self.urgent.push(Frame { kind, channel: 0, correlation_id: 0, payload: Bytes::new() });
        }
    }

    /// Whether the queued frames should wait for those of the tasks that are ready. Waiting wakes a
    /// thread, so it is worthwhile only while several frames share a write.
    pub(crate) fn should_gather(&self) -> bool {
        self.last_frame_count > 1
            && (1..MAX_GATHERED_BYTES).contains(&self.outbox.unwritten_bytes())
    }

    /// Encodes the next write batch unless the previous batch is still being written.
    pub(crate) fn stage(&mut self) {
        // While reads are paused, only a completed batch shows that the peer is alive. Adding data
        // before TLS has flushed could keep a slow connection from ever completing one.
        if !self.staged.is_empty() || self.needs_flush {
            return;
        }
        self.outbox.drain_into(&mut self.lanes);
        let is_idle = self.urgent.is_empty() && self.lanes.iter().all(VecDeque::is_empty);
        // The status is read after the outbox, so that no frame is newer.
        if !is_idle && let Some(payload) = (self.next_status)() {
            let status = Frame { kind: FrameKind::Status, channel: 0, correlation_id: 0, payload };
            status.put_header(&mut self.scratch);
            self.scratch.extend_from_slice(&status.payload);
        }
        let (mut bytes, mut count) = ([0; 2], 0);
        for frame in self.urgent.drain(..) {
            frame.put_header(&mut self.scratch);
        }
        while bytes.iter().sum::<usize>() < WRITE_BATCH_BYTES
            && let Some(frame) = self.lanes.iter_mut().find_map(VecDeque::pop_front)
        {
            bytes[lane_of(frame.channel)] += frame.len();
            count += 1;
            frame.put_header(&mut self.scratch);
            if frame.payload.len() <= MAX_INLINE_PAYLOAD_BYTES {
                self.scratch.extend_from_slice(&frame.payload);
            } else {
                self.staged.push_back(self.scratch.split().freeze());
                self.staged.push_back(frame.payload);
            }
        }
        self.staged_bytes = bytes;
        if count > 0 {
            self.last_frame_count = count;
        }
        if !self.scratch.is_empty() {
            self.staged.push_back(self.scratch.split().freeze());
        }
    }

    /// Drives writes and reads. Ready when bytes were read or the staged batch was fully written;
    /// the next call stages any frames queued in the meantime. EOF is an error.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<PollProgress>> {
        self.stage();
        let has_data = self.staged_bytes != [0; 2];
        let wrote = self.poll_write(context)?.is_ready();
        let read = !self.read_paused && self.poll_read(context)?.is_ready();
        // Pongs stay unread while reads are paused, but a peer that takes the responses is alive.
        let is_peer_alive = read || (self.read_paused && has_data);
        if read || wrote { Poll::Ready(Ok(PollProgress { is_peer_alive })) } else { Poll::Pending }
    }

    /// Ready only on the call that finishes writing the staged batch.
    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.staged.is_empty() && !self.needs_flush {
            return Poll::Pending;
        }
        while !self.staged.is_empty() {
            let mut slices = [IoSlice::new(&[]); MAX_IO_SLICES];
            let mut count = 0;
            for (slice, bytes) in slices.iter_mut().zip(&self.staged) {
                *slice = IoSlice::new(bytes);
                count += 1;
            }
            let stream = Pin::new(&mut *self.stream);
            let written = ready!(stream.poll_write_vectored(context, &slices[..count]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.traffic.sent.fetch_add(written as u64, Ordering::Relaxed);
            self.advance(written);
            self.needs_flush = true;
        }
        // TLS may have buffered the last bytes.
        ready!(Pin::new(&mut *self.stream).poll_flush(context))?;
        self.needs_flush = false;
        if self.staged_bytes != [0; 2] {
            self.outbox.on_written(std::mem::take(&mut self.staged_bytes));
        }
        Poll::Ready(Ok(()))
    }

    fn advance(&mut self, mut written: usize) {
        while let Some(first) = self.staged.front_mut() {
            if written < first.len() {
                first.advance(written);
                return;
            }
            written -= first.len();
            self.staged.pop_front();
        }
    }

    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let missing = match peek_frame(&self.input) {
            Ok(FrameStatus::Partial(missing)) => missing,
            // The error is reported when the caller decodes the frame.
            Ok(FrameStatus::Complete(_)) | Err(_) => 0,
        };
        reserve_for_read(&mut self.input, missing);
        let reading = pin!(self.stream.read_buf(&mut self.input));
        match reading.poll(context)? {
            Poll::Pending => Poll::Pending,
            Poll::Ready(0) => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            Poll::Ready(read) => {
                self.traffic.received.fetch_add(read as u64, Ordering::Relaxed);
                Poll::Ready(Ok(()))
            }
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.outbox.close();
    }
}

/// The result of a successful [`Connection::poll`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PollProgress {
    /// Whether the peer showed a sign of life, normally by sending bytes.
    pub(crate) is_peer_alive: bool,
}
