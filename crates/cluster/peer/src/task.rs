//! The per-peer task, which drives the [`Link`] state machine.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use model::id::NodeId;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Sleep, sleep_until};

use crate::connection::{Connection, PollProgress};
use crate::connector::{Authenticated, DialError, IncomingConnection, dial};
use crate::frame::{
    FrameError, FrameKind, FrameStatus, lane_of, peek_channel, peek_frame, split_frame,
};
use crate::handler::Handler;
use crate::handshake::Acceptor;
use crate::link::{DialFailure, Effect, Event, Link, Side};
use crate::links::RequestError;
use crate::outbox::Outbox;
use crate::refusal::{Reason, Refusal};
use crate::responder::Responder;
use crate::shared::{Shared, SharedPeerState};
use crate::tls::is_integrity_failure;

/// Reads Tokio's clock, which also drives the timers.
fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// A command for a [`PeerTask`].
#[derive(Debug)]
pub(crate) enum Command {
    /// The peer dialed this node and authenticated.
    Incoming(Box<IncomingConnection>),
    /// Disconnect, notify the handler and exit.
    Remove,
    /// Exit without notifying the handler, because the node is stopping.
    Stop,
}

/// The event that woke the task.
enum Wakeup {
    Command(Command),
    DialFinished(Result<Authenticated, DialError>),
    Io(Side, io::Result<PollProgress>),
    Tick,
    FramesQueued,
}

type DialFuture = Pin<Box<dyn Future<Output = Result<Authenticated, DialError>> + Send>>;

/// A validated connection that has not been installed yet.
struct NewConnection {
    side: Side,
    authenticated: Authenticated,
    /// Set for inbound connections, which still need a `Welcome`.
    acceptor: Option<Acceptor>,
}

/// Owns both connections to one peer and applies the link's effects.
pub(crate) struct PeerTask {
    shared: Arc<Shared>,
    state: SharedPeerState,
    name: Arc<str>,
    link: Link,
    outbound: Option<Connection>,
    inbound: Option<Connection>,
    pending_dial: Option<DialFuture>,
    /// Used to alternate between the configured and advertised addresses.
    dial_failures: usize,
    /// The node ID registered under this peer's name while a connection exists.
    node: Option<NodeId>,
    commands: mpsc::UnboundedReceiver<Command>,
    writer_wakeup: Arc<Notify>,
    timer: Pin<Box<Sleep>>,
    /// `None` once the timer has fired.
    timer_deadline: Option<Instant>,
    effects: Vec<Effect>,
    batches: MessageBatches,
}

impl PeerTask {
    pub(crate) fn new(
        shared: Arc<Shared>,
        state: SharedPeerState,
        commands: mpsc::UnboundedReceiver<Command>,
    ) -> Self {
        let now = now();
        let name = Arc::clone(&state.lock().name);
        Self {
            link: Link::new(shared.silence_timeout, shared.allocate_initial_session(), now),
            shared,
            state,
            name,
            outbound: None,
            inbound: None,
            pending_dial: None,
            dial_failures: 0,
            node: None,
            commands,
            writer_wakeup: Arc::default(),
            timer: Box::pin(sleep_until(now.into())),
            timer_deadline: None,
            effects: Vec::new(),
            batches: MessageBatches::default(),
        }
    }

    /// Runs until [`Command::Remove`] or [`Command::Stop`].
    pub(crate) async fn run(mut self) {
        loop {
            match self.wait().await {
                Wakeup::Command(Command::Incoming(incoming)) => self.on_incoming(*incoming),
                Wakeup::Command(Command::Remove) => {
                    self.step(Event::Removed, None);
                    break;
                }
                Wakeup::Command(Command::Stop) => {
                    self.close(Side::Outbound);
                    self.close(Side::Inbound);
                    break;
                }
                Wakeup::DialFinished(outcome) => {
                    self.pending_dial = None;
                    self.on_dial_finished(outcome);
                }
                Wakeup::Io(side, Ok(progress)) => {
                    if progress.is_peer_alive {
                        self.link.on_received(side, now());
                        self.dispatch_frames(side);
                    }
                }
                Wakeup::Io(side, Err(error)) => {
                    if is_integrity_failure(&error) {
                        tracing::warn!(
                            peer = &*self.name,
                            %error,
                            "closing peer connection after a TLS integrity failure; check the \
                             network between the nodes for corruption or tampering"
                        );
                    }
                    self.on_lost(side, &error);
                }
                Wakeup::Tick => {
                    self.timer_deadline = None;
                    self.step(Event::Tick, None);
                }
                Wakeup::FramesQueued => self.gather_frames().await,
            }
            // Retry paused input: the link may be up now, or responses may have been written.
            if self.inbound.as_ref().is_some_and(|connection| connection.read_paused) {
                self.dispatch_frames(Side::Inbound);
            }
        }
        self.unregister_node();
        self.state.lock().up = None;
    }

    /// Lets the tasks that are ready add their frames, so that busy queues share a write, and the peer a
    /// wake-up.
    async fn gather_frames(&mut self) {
        if self.outbound.iter().chain(&self.inbound).any(Connection::should_gather) {
            tokio::task::yield_now().await;
        }
    }

    async fn wait(&mut self) -> Wakeup {
        let wake_at = self.link.wake_at();
        if self.timer_deadline != Some(wake_at) {
            self.timer_deadline = Some(wake_at);
            self.timer.as_mut().reset(wake_at.into());
        }
        let Self { outbound, inbound, pending_dial, commands, writer_wakeup, timer, .. } = self;
        let other = async {
            tokio::select! {
                command = commands.recv() => Wakeup::Command(command.unwrap_or(Command::Stop)),
                outcome = poll_fn(|context| match pending_dial {
                    None => Poll::Pending,
                    Some(pending_dial) => pending_dial.as_mut().poll(context),
                }) => Wakeup::DialFinished(outcome),
                () = timer.as_mut() => Wakeup::Tick,
                result = drive_io(inbound) => Wakeup::Io(Side::Inbound, result),
                result = drive_io(outbound) => Wakeup::Io(Side::Outbound, result),
            }
        };
        // Polling a connection would write the new frames at once.
        tokio::select! {
            biased;
            () = writer_wakeup.notified() => Wakeup::FramesQueued,
            wakeup = other => wakeup,
        }
    }

    fn on_incoming(&mut self, incoming: IncomingConnection) {
        if let Err(refusal) = self.validate_and_register(&incoming.authenticated) {
            return incoming.refuse(refusal);
        }
        self.on_connected(Side::Inbound, incoming.authenticated, Some(incoming.acceptor));
    }

    fn on_dial_finished(&mut self, outcome: Result<Authenticated, DialError>) {
        let outcome = outcome.and_then(|authenticated| {
            let admitted = self.shared.handler().admit(&authenticated.process.identity);
            match admitted.and_then(|()| self.validate_and_register(&authenticated)) {
                Ok(()) => Ok(authenticated),
                Err(refusal) => {
                    let failure = match refusal.reason {
                        Reason::StaleSession | Reason::StaleBoot => DialFailure::Superseded,
                        _ => DialFailure::Other,
                    };
                    let message = format!("refused the dialed peer: {refusal}");
                    Err(DialError { failure, message, refusal: None })
                }
            }
        });
        match outcome {
            Ok(authenticated) => {
                {
                    let mut state = self.state.lock();
                    state.error = None;
                    state.advertised = Some(authenticated.process.identity.address.clone());
                }
                self.on_connected(Side::Outbound, authenticated, None);
            }
            Err(DialError { failure, message, refusal }) => {
                self.dial_failures += 1;
                let previous = self.state.lock().error.replace(message.clone());
                if previous.as_ref() != Some(&message) {
                    if let Some(Refusal { reason: Reason::OtherCluster, .. }) = refusal {
                        tracing::warn!(peer = &*self.name, "{message}");
                    } else {
                        tracing::info!(peer = &*self.name, "{message}");
                    }
                }
                if let Some(refusal) = refusal {
                    self.shared.handler().on_refused(&self.name, &refusal);
                }
                self.step(Event::DialFailed(failure), None);
                if failure == DialFailure::Refused && !self.link.is_connected(Side::Inbound) {
                    self.shared.handler().on_not_listening(&self.name);
                }
            }
        }
    }

    /// Checks a connection for identity conflicts and registers its node ID under this peer's name.
    fn validate_and_register(&mut self, authenticated: &Authenticated) -> Result<(), Refusal> {
        self.link.validate_connection(&authenticated.process, authenticated.session)?;
        let id = authenticated.process.identity.id;
        self.shared.register_name(id, &self.name).map_err(|other| {
            let detail = format!("node {id} is connected under the name {other:?}");
            Refusal::new(Reason::NameTaken, detail)
        })?;
        if self.node != Some(id) {
            // Validation passed, so no connection to the previous node remains.
            self.unregister_node();
            self.node = Some(id);
        }
        Ok(())
    }

    fn unregister_node(&mut self) {
        if let Some(node) = self.node.take() {
            self.shared.unregister_name(node);
        }
    }

    fn on_connected(
        &mut self,
        side: Side,
        authenticated: Authenticated,
        acceptor: Option<Acceptor>,
    ) {
        let process = Arc::clone(&authenticated.process);
        let event = Event::Connected { side, process, session: authenticated.session };
        self.step(event, Some(NewConnection { side, authenticated, acceptor }));
        self.dispatch_frames(side);
    }

    fn on_lost(&mut self, side: Side, error: &dyn std::fmt::Display) {
        tracing::debug!(peer = &*self.name, ?side, "connection lost: {error}");
        self.close(side);
        self.step(Event::Lost { side }, None);
    }

    /// Steps the link and applies its effects. `new` is installed after the connections it replaces
    /// are closed.
    fn step(&mut self, event: Event, mut new: Option<NewConnection>) {
        let mut effects = std::mem::take(&mut self.effects);
        self.link.step(now(), event, &mut effects);
        for effect in effects.drain(..) {
            if !matches!(effect, Effect::Close(_)) {
                self.install(new.take());
            }
            self.apply_effect(effect);
        }
        self.install(new);
        self.effects = effects;
        if Side::BOTH.into_iter().all(|side| !self.link.is_connected(side)) {
            self.unregister_node();
        }
    }

    fn install(&mut self, new: Option<NewConnection>) {
        let Some(NewConnection { side, authenticated, acceptor }) = new else { return };
        let mut welcome = BytesMut::new();
        if let Some(acceptor) = acceptor {
            acceptor.welcome(self.link.session(), &mut welcome);
        }
        let outbox = Outbox::new(Arc::clone(&self.writer_wakeup), self.shared.max_queue_bytes);
        let traffic = Arc::clone(&self.state.lock().traffic);
        let Authenticated { stream, input, process, .. } = authenticated;
        let (handler, mut sent_version) = (Arc::clone(self.shared.handler()), 0);
        let status = Box::new(move || handler.next_status(process.identity.id, &mut sent_version));
        let connection = Connection::new(stream, Arc::new(outbox), input, welcome, traffic, status);
        let slot = self.connection_mut(side);
        debug_assert!(slot.is_none());
        *slot = Some(connection);
    }

    fn apply_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Close(side) => self.close(side),
            Effect::Ping(side) => {
                if let Some(connection) = self.connection_mut(side) {
                    connection.send_urgent(FrameKind::Ping);
                }
            }
            Effect::Dial => {
                let addresses: Vec<String> = {
                    let state = self.state.lock();
                    let advertised =
                        state.advertised.as_ref().filter(|new| state.address.as_ref() != Some(new));
                    state.address.iter().chain(advertised).cloned().collect()
                };
                let address = addresses[self.dial_failures % addresses.len()].clone();
                let shared = Arc::clone(&self.shared);
                let (name, session) = (Arc::clone(&self.name), self.link.session());
                self.pending_dial = Some(Box::pin(dial(shared, Some(name), address, session)));
            }
            Effect::Up(process) => {
                let identity = &process.identity;
                let (id, boot) = (identity.id, identity.boot);
                if let Some(connection) = &self.outbound {
                    self.shared.open_route(id, Arc::clone(&connection.outbox));
                }
                self.state.lock().up = Some(identity.clone());
                tracing::debug!(peer = &*self.name, node = %id, boot, "peer is up");
                self.shared.handler().on_up(identity);
            }
            Effect::Down(process, reason) => {
                self.state.lock().up = None;
                tracing::debug!(peer = &*self.name, node = %process.identity.id, %reason, "peer is down");
                self.shared.handler().on_down(&process.identity, reason);
            }
            Effect::Terminated(process) => {
                tracing::debug!(peer = &*self.name, node = %process.identity.id, "peer has terminated");
                self.shared.handler().on_terminated(&process.identity);
            }
        }
    }

    fn close(&mut self, side: Side) {
        let closed = self.connection_mut(side).take();
        if let (Some(connection), Some(node), Side::Outbound) = (&closed, self.node, side) {
            self.shared.close_route(node, &connection.outbox);
        }
    }

    fn connection_mut(&mut self, side: Side) -> &mut Option<Connection> {
        match side {
            Side::Outbound => &mut self.outbound,
            Side::Inbound => &mut self.inbound,
        }
    }

    /// Dispatches buffered frames and closes the connection on a protocol error.
    fn dispatch_frames(&mut self, side: Side) {
        let result = match side {
            Side::Outbound => self.dispatch_responses(),
            Side::Inbound => {
                let result = self.dispatch_messages();
                // Messages that precede a protocol error are still delivered.
                if let Some(peer) = self.link.connected_peer() {
                    self.batches.flush(None, peer.identity.id, &**self.shared.handler());
                }
                result
            }
        };
        if let Err(error) = result {
            tracing::warn!(
                peer = &*self.name,
                "closing peer connection after a protocol error: {error}"
            );
            self.on_lost(side, &error);
        }
    }

    fn dispatch_responses(&mut self) -> Result<(), DispatchError> {
        let (Some(connection), Some(node)) = (&mut self.outbound, self.node) else { return Ok(()) };
        while let FrameStatus::Complete(kind) = peek_frame(&connection.input)? {
            let frame = split_frame(&mut connection.input, kind);
            match kind {
                FrameKind::Fragment => {
                    connection.reassemblers[lane_of(frame.channel)].push_frame(&frame)?;
                }
                FrameKind::Response => {
                    let response =
                        connection.reassemblers[lane_of(frame.channel)].finish(frame.payload)?;
                    connection.outbox.complete_request(frame.correlation_id, Ok(response));
                }
                FrameKind::Dropped => {
                    let dropped = Err(RequestError::Dropped);
                    connection.outbox.complete_request(frame.correlation_id, dropped);
                }
                FrameKind::Ping => connection.send_urgent(FrameKind::Pong),
                FrameKind::Pong => {}
                FrameKind::Status => self.shared.handler().on_status(node, &frame.payload),
                FrameKind::Message | FrameKind::Request => {
                    return Err(DispatchError::WrongDirection(kind));
                }
            }
        }
        Ok(())
    }

    /// Delivers requests, and collects messages in `batches` for the caller to flush.
    fn dispatch_messages(&mut self) -> Result<(), DispatchError> {
        let (Some(connection), Some(node)) = (&mut self.inbound, self.node) else { return Ok(()) };
        let from = self.link.connected_peer().map(|process| process.identity.id);
        connection.read_paused = false;
        while let FrameStatus::Complete(kind) = peek_frame(&connection.input)? {
            match kind {
                FrameKind::Fragment => {
                    let fragment = split_frame(&mut connection.input, kind);
                    connection.reassemblers[lane_of(fragment.channel)].push_frame(&fragment)?;
                }
                FrameKind::Message | FrameKind::Request => {
                    let can_accept = kind == FrameKind::Message
                        || !connection.outbox.is_full(peek_channel(&connection.input));
                    // The peer may see the link as up before this node does.
                    let Some(from) = from.filter(|_| can_accept) else {
                        connection.read_paused = true;
                        break;
                    };
                    let frame = split_frame(&mut connection.input, kind);
                    let payload =
                        connection.reassemblers[lane_of(frame.channel)].finish(frame.payload)?;
                    if kind == FrameKind::Message {
                        self.batches.push(frame.channel, payload);
                    } else {
                        let handler = &**self.shared.handler();
                        self.batches.flush(Some(frame.channel), from, handler);
                        let responder = Responder::new(
                            Arc::clone(&connection.outbox),
                            frame.channel,
                            frame.correlation_id,
                        );
                        handler.on_request(from, frame.channel, payload, responder);
                    }
                }
                FrameKind::Ping => {
                    let _ping = split_frame(&mut connection.input, kind);
                    connection.send_urgent(FrameKind::Pong);
                }
                FrameKind::Pong => drop(split_frame(&mut connection.input, kind)),
                FrameKind::Status => {
                    let status = split_frame(&mut connection.input, kind);
                    self.shared.handler().on_status(node, &status.payload);
                }
                FrameKind::Response | FrameKind::Dropped => {
                    return Err(DispatchError::WrongDirection(kind));
                }
            }
        }
        Ok(())
    }
}

async fn drive_io(connection: &mut Option<Connection>) -> io::Result<PollProgress> {
    poll_fn(|context| match connection {
        None => Poll::Pending,
        Some(connection) => connection.poll(context),
    })
    .await
}

/// A protocol violation by the peer.
#[derive(Debug, thiserror::Error)]
enum DispatchError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("{0:?} frame received in the wrong direction")]
    WrongDirection(FrameKind),
}

/// The messages of one read, grouped by channel. There are few channels, so a linear search
/// suffices.
#[derive(Debug, Default)]
struct MessageBatches(Vec<(u8, Vec<Bytes>)>);

impl MessageBatches {
    fn push(&mut self, channel: u8, message: Bytes) {
        if let Some((_, messages)) = self.0.iter_mut().find(|(id, _)| *id == channel) {
            messages.push(message);
        } else {
            self.0.push((channel, vec![message]));
        }
    }

    /// Delivers the batch of channel `only`, or of all channels. The vectors are kept for reuse.
    fn flush(&mut self, only: Option<u8>, from: NodeId, handler: &dyn Handler) {
        for (channel, messages) in &mut self.0 {
            if !messages.is_empty() && only.is_none_or(|only| only == *channel) {
                handler.on_messages(from, *channel, messages);
                messages.clear();
            }
        }
    }
}
