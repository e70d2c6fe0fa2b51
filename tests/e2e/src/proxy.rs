//! A loopback TCP proxy that simulates a network partition in either direction.
//!
//! While a direction is cut, its bytes are delayed rather than dropped, as TCP would retransmit
//! them. New connections get no response. The proxy listens only while its target does, so
//! connections to a dead process are still refused.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// How often to check whether the target is listening.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for the target's listener to close. An exiting process does not close all its
/// sockets at once.
const EXIT_GRACE_PERIOD: Duration = Duration::from_millis(50);

/// A direction of traffic through the proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the target.
    Upstream,
    /// From the target to the client.
    Downstream,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ListenerState {
    Closed,
    Open,
    Closing,
}

#[derive(Debug)]
struct State {
    cut: [bool; 2],
    rejects: bool,
    listener: ListenerState,
    stopped: bool,
    forwarded_bytes: usize,
    /// The client and server socket of each connection.
    streams: Vec<(TcpStream, TcpStream)>,
}

#[derive(Debug)]
struct Shared {
    address: SocketAddr,
    target: SocketAddr,
    state: Mutex<State>,
    changed: Condvar,
}

/// A proxy for one target address. Shuts down when dropped.
#[derive(Debug)]
pub struct Proxy(Arc<Shared>);

impl Proxy {
    /// Starts a proxy that listens on `port` as soon as `target` is listening.
    pub fn start(port: u16, target: SocketAddr) -> Self {
        let state = State {
            cut: [false; 2],
            rejects: false,
            listener: ListenerState::Closed,
            stopped: false,
            forwarded_bytes: 0,
            streams: Vec::new(),
        };
        let shared = Arc::new(Shared {
            address: SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
            target,
            state: Mutex::new(state),
            changed: Condvar::new(),
        });
        let acceptor = Arc::clone(&shared);
        thread::spawn(move || acceptor.run_accept_loop());
        Self(shared)
    }

    /// Blocks or unblocks one direction.
    pub fn cut(&self, direction: Direction, cut: bool) {
        self.0.lock().cut[direction as usize] = cut;
        self.0.changed.notify_all();
    }

    /// Sets whether new connections are closed as soon as they are accepted.
    pub fn reject(&self, rejects: bool) {
        self.0.lock().rejects = rejects;
    }

    /// The bytes forwarded so far, in both directions.
    pub fn forwarded_bytes(&self) -> usize {
        self.0.lock().forwarded_bytes
    }

    /// Closes all connections. Clients can reconnect immediately.
    pub fn reset(&self) {
        for (client, server) in self.0.lock().streams.drain(..) {
            client.shutdown(Shutdown::Both).ok();
            server.shutdown(Shutdown::Both).ok();
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.stopped = true;
        state.cut = [false; 2];
        drop(state);
        self.reset();
        self.0.changed.notify_all();
        TcpStream::connect(self.0.address).ok();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run_accept_loop(self: Arc<Self>) {
        loop {
            while !is_listening(self.target) {
                if self.lock().stopped {
                    return;
                }
                thread::sleep(POLL_INTERVAL);
            }
            let Ok(listener) = TcpListener::bind(self.address) else {
                thread::sleep(POLL_INTERVAL);
                continue;
            };
            self.lock().listener = ListenerState::Open;
            for stream in listener.incoming() {
                let state = self.lock();
                if state.stopped {
                    return;
                }
                if state.listener == ListenerState::Closing {
                    break;
                }
                if state.rejects {
                    continue;
                }
                drop(state);
                let Ok(stream) = stream else { continue };
                let shared = Arc::clone(&self);
                thread::spawn(move || shared.serve_connection(stream));
            }
            drop(listener);
            self.lock().listener = ListenerState::Closed;
            self.changed.notify_all();
        }
    }

    /// Closes the listener if the target has stopped listening.
    fn close_if_target_down(&self) {
        let deadline = Instant::now() + EXIT_GRACE_PERIOD;
        while is_listening(self.target) {
            if Instant::now() > deadline {
                return;
            }
            thread::sleep(POLL_INTERVAL);
        }
        let mut state = self.lock();
        if state.stopped || state.listener == ListenerState::Closed {
            return;
        }
        state.listener = ListenerState::Closing;
        drop(state);
        // Wake the accept loop.
        TcpStream::connect(self.address).ok();
        let mut state = self.lock();
        while state.listener == ListenerState::Closing && !state.stopped {
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn serve_connection(self: Arc<Self>, client: TcpStream) {
        self.wait_while_cut(Direction::Upstream);
        let Ok(server) = TcpStream::connect_timeout(&self.target, Duration::from_secs(1)) else {
            self.close_if_target_down();
            return;
        };
        client.set_nodelay(true).ok();
        server.set_nodelay(true).ok();
        let clones =
            (client.try_clone(), server.try_clone(), client.try_clone(), server.try_clone());
        let (Ok(client_in), Ok(server_in), Ok(client_handle), Ok(server_handle)) = clones else {
            return;
        };
        self.lock().streams.push((client_handle, server_handle));
        let shared = Arc::clone(&self);
        thread::spawn(move || shared.forward(Direction::Upstream, client_in, server));
        self.forward(Direction::Downstream, server_in, client);
    }

    fn wait_while_cut(&self, direction: Direction) {
        let mut state = self.lock();
        while state.cut[direction as usize] {
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn forward(&self, direction: Direction, mut from: TcpStream, mut to: TcpStream) {
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let read = from.read(&mut buffer).unwrap_or_default();
            self.wait_while_cut(direction);
            self.lock().forwarded_bytes += read;
            let written = to.write_all(buffer.get(..read).unwrap_or_default());
            if read > 0 && written.is_ok() {
                continue;
            }
            // Unless the client closed the connection, the target may have died. In that case,
            // start refusing connections before the client sees the disconnect.
            if read > 0 || direction == Direction::Downstream {
                self.close_if_target_down();
            }
            break;
        }
        from.shutdown(Shutdown::Both).ok();
        to.shutdown(Shutdown::Both).ok();
        let is_closed = |stream: &TcpStream| stream.peer_addr().is_err();
        self.lock().streams.retain(|(client, server)| !is_closed(client) && !is_closed(server));
    }
}

/// Checks `/proc/net/tcp` for a listener, without connecting to it.
fn is_listening(address: SocketAddr) -> bool {
    let SocketAddr::V4(address) = address else { return false };
    let local = u32::from_le_bytes(address.ip().octets());
    let expected = format!("{local:08X}:{:04X}", address.port());
    let table = BufReader::new(File::open("/proc/net/tcp").expect("open the table of sockets"));
    // Listeners come first. The rest of the table is long and expensive to read.
    let rows = table.lines().skip(1).map_while(Result::ok);
    rows.take_while(|row| row.split_whitespace().nth(3) == Some("0A"))
        .any(|row| row.split_whitespace().nth(1) == Some(&expected))
}
