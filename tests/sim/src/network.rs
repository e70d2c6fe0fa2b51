//! Simulated TCP. A partition holds data back instead of dropping it, as retransmission would.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use runtime::net::{TcpListener, TcpStream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;

use crate::entropy::sleep_up_to;
use crate::world;

/// Unread bytes at which a writer blocks.
const WINDOW: usize = 256 << 10;
const SYN_RETRY: Duration = Duration::from_secs(1);

pub(crate) fn address(host: usize, port: u16) -> SocketAddr {
    ([10, 0, 0, u8::try_from(host + 1).expect("there are few hosts")], port).into()
}

fn host_of(target: SocketAddr) -> usize {
    (0..=world::FOREIGN).find(|host| address(*host, target.port()) == target).expect("a known host")
}

#[derive(Default)]
pub(crate) struct Network {
    /// The longest delay of a segment, in milliseconds.
    pub(crate) latency: Cell<u64>,
    listeners: RefCell<BTreeMap<SocketAddr, mpsc::Sender<(TcpStream, SocketAddr)>>>,
    pipes: RefCell<Vec<Arc<Mutex<Pipe>>>>,
    /// Blocked directions, once for each fault that blocks them.
    blocked: RefCell<Vec<(usize, usize)>>,
    powered_off: RefCell<BTreeSet<usize>>,
    last_port: Cell<u16>,
}

/// One direction of a connection.
#[derive(Debug, Default)]
struct Pipe {
    from: usize,
    to: usize,
    /// Segments and their arrival times. An empty segment ends the stream.
    in_flight: VecDeque<(u64, Bytes)>,
    received: BytesMut,
    unread: usize,
    is_closed: bool,
    has_ended: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Pipe {
    fn send(&mut self, bytes: &[u8]) {
        let arrival = world::now() + rand::random_range(0..=world::network().latency.get());
        self.in_flight.push_back((arrival, Bytes::copy_from_slice(bytes)));
        self.unread += bytes.len();
    }

    fn close(&mut self) {
        if !std::mem::replace(&mut self.is_closed, true) {
            self.send(&[]);
        }
    }

    fn reset(&mut self) {
        self.in_flight.retain(|(_, bytes)| bytes.is_empty());
        self.close();
    }
}

impl Network {
    pub(crate) fn bind(&self, local: SocketAddr) -> io::Result<TcpListener> {
        let mut listeners = self.listeners.borrow_mut();
        if listeners.get(&local).is_some_and(|listener| !listener.is_closed()) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let (sender, backlog) = mpsc::channel(1024);
        listeners.insert(local, sender);
        Ok(TcpListener::Simulated { local, backlog: backlog.into() })
    }

    pub(crate) fn is_listening(&self, host: usize) -> bool {
        self.listeners.borrow().keys().any(|address| host_of(*address) == host)
    }

    fn open(&self, from: usize, target: SocketAddr) -> io::Result<TcpStream> {
        let listeners = self.listeners.borrow();
        let slot = listeners.get(&target).and_then(|listener| listener.try_reserve().ok());
        let slot = slot.ok_or(io::ErrorKind::ConnectionRefused)?;
        let pipe = |from, to| Arc::new(Mutex::new(Pipe { from, to, ..Pipe::default() }));
        let (up, down) = (pipe(from, host_of(target)), pipe(host_of(target), from));
        self.pipes.borrow_mut().extend([Arc::clone(&up), Arc::clone(&down)]);
        self.last_port.update(|port| port.wrapping_add(1));
        let source = address(from, self.last_port.get());
        let accepted = Socket { input: Arc::clone(&up), output: Arc::clone(&down) };
        slot.send((TcpStream::new(accepted, target), source));
        Ok(TcpStream::new(Socket { input: down, output: up }, source))
    }

    fn can_reach(&self, from: usize, to: usize) -> bool {
        let off = self.powered_off.borrow();
        !off.contains(&from) && !off.contains(&to) && !self.blocked.borrow().contains(&(from, to))
    }

    /// Blocks traffic in the given directions until `duration` completes. Returns whether data was
    /// held back.
    pub(crate) async fn block(&self, directions: &[(usize, usize)], duration: impl Future) -> bool {
        self.start_blocking(directions);
        duration.await;
        self.stop_blocking(directions)
    }

    pub(crate) fn start_blocking(&self, directions: &[(usize, usize)]) {
        self.blocked.borrow_mut().extend(directions);
    }

    /// Returns whether data was held back.
    pub(crate) fn stop_blocking(&self, directions: &[(usize, usize)]) -> bool {
        let mut blocked = self.blocked.borrow_mut();
        for direction in directions {
            let index = blocked.iter().position(|other| other == direction).expect("added above");
            blocked.remove(index);
        }
        let is_overdue = |(at, bytes): &(u64, Bytes)| *at < world::now() && !bytes.is_empty();
        self.any_pipe(|pipe| {
            directions.contains(&(pipe.from, pipe.to)) && pipe.in_flight.iter().any(is_overdue)
        })
    }

    /// Returns whether data has arrived at `host` that its process has not read.
    pub(crate) fn has_unread_data(&self, host: usize) -> bool {
        self.any_pipe(|pipe| pipe.to == host && !pipe.received.is_empty())
    }

    /// Returns whether `host` has an open connection to another node.
    pub(crate) fn has_peer_link(&self, host: usize) -> bool {
        self.any_pipe(|pipe| pipe.from == host && pipe.to < world::MAX_NODES && !pipe.is_closed)
    }

    fn any_pipe(&self, predicate: impl Fn(&Pipe) -> bool) -> bool {
        self.pipes.borrow().iter().any(|pipe| predicate(&pipe.lock()))
    }

    pub(crate) fn set_powered(&self, host: usize, is_on: bool) {
        if is_on {
            self.powered_off.borrow_mut().remove(&host);
        } else {
            self.powered_off.borrow_mut().insert(host);
            self.reset_connections(host, |_| true);
        }
    }

    /// Breaks the connections between `host` and the selected hosts, and drops their data in flight.
    pub(crate) fn reset_connections(&self, host: usize, is_selected: impl Fn(usize) -> bool) {
        for mut pipe in self.pipes.borrow().iter().map(|pipe| pipe.lock()) {
            if (pipe.from == host && is_selected(pipe.to))
                || (pipe.to == host && is_selected(pipe.from))
            {
                pipe.reset();
            }
        }
    }

    /// Closes the sockets of a process that has ended.
    pub(crate) fn close_sockets(&self, host: usize) {
        self.listeners.borrow_mut().retain(|address, _| host_of(*address) != host);
        for mut pipe in self.pipes.borrow().iter().map(|pipe| pipe.lock()) {
            if pipe.from == host {
                pipe.close();
            }
        }
    }

    /// Delivers the segments that are due. Returns whether there was any traffic.
    pub(crate) fn deliver(&self) -> bool {
        let (now, mut is_busy) = (world::now(), false);
        self.pipes.borrow_mut().retain(|pipe| {
            let mut pipe = pipe.lock();
            if pipe.in_flight.is_empty() || !self.can_reach(pipe.from, pipe.to) {
                return true;
            }
            is_busy = true;
            while let Some((_, bytes)) = pipe.in_flight.pop_front_if(|(at, _)| *at <= now) {
                pipe.has_ended = bytes.is_empty();
                pipe.received.extend_from_slice(&bytes);
                pipe.reader.take().into_iter().for_each(Waker::wake);
            }
            !pipe.has_ended
        });
        is_busy
    }
}

/// Connects host `from` to `target`. Waits for as long as either cannot reach the other.
pub(crate) async fn connect(from: usize, target: SocketAddr) -> io::Result<TcpStream> {
    let (to, latency) = (host_of(target), world::network().latency.get());
    sleep_up_to(2 * latency).await;
    while !(world::network().can_reach(from, to) && world::network().can_reach(to, from)) {
        tokio::time::sleep(SYN_RETRY).await;
    }
    world::network().open(from, target)
}

#[derive(Debug)]
struct Socket {
    input: Arc<Mutex<Pipe>>,
    output: Arc<Mutex<Pipe>>,
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut pipe = self.input.lock();
        if pipe.received.is_empty() && !pipe.has_ended {
            pipe.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = pipe.received.len().min(buffer.remaining());
        buffer.put_slice(&pipe.received.split_to(count));
        pipe.unread -= count;
        pipe.writer.take().into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let (mut pipe, mut input) = (self.output.lock(), self.input.lock());
        let is_full = pipe.unread >= WINDOW;
        if pipe.is_closed || (is_full && input.has_ended) {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if is_full {
            pipe.writer = Some(cx.waker().clone());
            // Also wake up if the other side closes the connection.
            input.reader.get_or_insert_with(|| cx.waker().clone());
            return Poll::Pending;
        }
        let count = bytes.len().min(WINDOW - pipe.unread);
        if count > 0 {
            pipe.send(&bytes[..count]);
        }
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.output.lock().close();
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.output.lock().close();
    }
}
