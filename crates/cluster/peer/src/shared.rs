//! State shared by all peer tasks: the peer registry and the outbox (*route*) of each peer.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use model::id::NodeId;
use parking_lot::{Mutex, RwLock};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::handler::Handler;
use crate::handshake::Credentials;
use crate::identity::{Identity, ProcessIdentity};
use crate::outbox::Outbox;
use crate::task::{Command, PeerTask};
use crate::tls::Tls;

/// Locks are held briefly and never across handler calls. When nesting locks, take `peers` first.
pub(crate) struct Shared {
    credentials: Credentials,
    pub(crate) silence_timeout: Duration,
    pub(crate) max_queue_bytes: usize,
    pub(crate) tls: Tls,
    handler: OnceLock<Arc<dyn Handler>>,
    /// The outbox for sending to each connected peer.
    routes: RwLock<BTreeMap<NodeId, Arc<Outbox>>>,
    /// The name under which each node is connected.
    names: Mutex<BTreeMap<NodeId, Arc<str>>>,
    peers: Mutex<Peers>,
    links_created: AtomicU64,
}

#[derive(Default)]
struct Peers {
    stopped: bool,
    by_name: BTreeMap<Arc<str>, Peer>,
    /// Tasks of removed peers. A new task for the same name waits for its predecessor, so that the
    /// handler sees `on_down` before the next `on_up`.
    stopping: BTreeMap<Arc<str>, JoinHandle<()>>,
}

impl Peers {
    /// Returns the peer's state, inserting the peer if it is unknown.
    fn entry(&mut self, name: &Arc<str>) -> SharedPeerState {
        let peer = self.by_name.entry(Arc::clone(name)).or_insert_with(|| {
            let state = PeerState { name: Arc::clone(name), ..PeerState::default() };
            Peer { state: Arc::new(Mutex::new(state)), task: None }
        });
        Arc::clone(&peer.state)
    }
}

struct Peer {
    state: SharedPeerState,
    /// `None` until [`Shared::serve`] is called.
    task: Option<TaskHandle>,
}

struct TaskHandle {
    commands: mpsc::UnboundedSender<Command>,
    join_handle: JoinHandle<()>,
}

/// A peer's task publishes its status here and reads the addresses to dial.
pub(crate) type SharedPeerState = Arc<Mutex<PeerState>>;

/// The addresses and link status of a peer.
#[derive(Debug, Clone, Default)]
pub struct PeerState {
    pub name: Arc<str>,
    /// The configured address.
    pub address: Option<String>,
    /// The address from the peer's handshake. Failed dials alternate between this and `address`.
    pub advertised: Option<String>,
    /// The peer's identity while the link is up.
    pub up: Option<Identity>,
    /// The last dial error. Cleared by a successful dial.
    pub error: Option<String>,
    pub traffic: Arc<PeerTraffic>,
}

/// Bytes exchanged with a peer over all its connections so far, without the overhead of TLS.
#[derive(Debug, Default)]
pub struct PeerTraffic {
    pub received: AtomicU64,
    pub sent: AtomicU64,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("local", &self.credentials.local).finish_non_exhaustive()
    }
}

impl Shared {
    pub(crate) fn new(
        credentials: Credentials,
        silence_timeout: Duration,
        max_queue_bytes: usize,
        tls: Tls,
    ) -> Self {
        Self {
            credentials,
            silence_timeout,
            max_queue_bytes,
            tls,
            handler: OnceLock::new(),
            routes: RwLock::default(),
            names: Mutex::default(),
            peers: Mutex::default(),
            links_created: AtomicU64::new(0),
        }
    }

    pub(crate) fn local_identity(&self) -> &Identity {
        &self.credentials.local.identity
    }

    /// The credentials for a new handshake, with the current handshake info.
    pub(crate) fn credentials(&self) -> Credentials {
        let current = self.handler.get().and_then(|handler| handler.handshake_info());
        let Some(handshake_info) = current else { return self.credentials.clone() };
        let identity = Identity { handshake_info, ..self.credentials.local.identity.clone() };
        let local =
            Arc::new(ProcessIdentity { identity, instance: self.credentials.local.instance });
        Credentials { local, ..self.credentials.clone() }
    }

    /// # Panics
    /// Panics before [`Shared::serve`]. No connection is made or accepted until then.
    pub(crate) fn handler(&self) -> &Arc<dyn Handler> {
        self.handler.get().expect("the handler is set before any connection is made")
    }

    /// Sets the handler and spawns the peer tasks. Returns `false` if already serving or stopped.
    pub(crate) fn serve(self: &Arc<Self>, handler: Arc<dyn Handler>) -> bool {
        let mut peers = self.peers.lock();
        if peers.stopped || self.handler.set(handler).is_err() {
            return false;
        }
        for peer in peers.by_name.values_mut() {
            peer.task = Some(self.spawn(&peer.state, None));
        }
        true
    }

    /// Returns a link session number above those used by all earlier links.
    pub(crate) fn allocate_initial_session(&self) -> u64 {
        self.links_created.fetch_add(1, Ordering::Relaxed) << 40
    }

    fn spawn(
        self: &Arc<Self>,
        state: &SharedPeerState,
        predecessor: Option<JoinHandle<()>>,
    ) -> TaskHandle {
        let (commands, receiver) = mpsc::unbounded_channel();
        let task = PeerTask::new(Arc::clone(self), Arc::clone(state), receiver);
        let running = runtime::task::spawn(async move {
            if let Some(predecessor) = predecessor {
                let _panicked = predecessor.await.is_err();
            }
            task.run().await;
        });
        let handler = Arc::clone(self.handler());
        let name = Arc::clone(&state.lock().name);
        let join_handle = runtime::task::spawn(async move {
            if let Err(error) = running.await
                && error.is_panic()
            {
                tracing::error!(peer = &*name, "peer task panicked");
                handler.on_panic(format!("the link to {name} panicked"));
            }
        });
        TaskHandle { commands, join_handle }
    }

    /// Adds a peer or updates its address.
    pub(crate) fn add(self: &Arc<Self>, name: &Arc<str>, address: &str) {
        let mut peers = self.peers.lock();
        if *name == self.credentials.local.identity.name || peers.stopped {
            return;
        }
        peers.entry(name).lock().address = Some(address.to_owned());
        self.ensure_task(&mut peers, name);
    }

    /// Returns the command sender for an inbound peer's task, adding the peer if it is unknown.
    /// Returns `None` after [`Shared::stop`].
    pub(crate) fn register_incoming(
        self: &Arc<Self>,
        identity: &Identity,
    ) -> Option<mpsc::UnboundedSender<Command>> {
        let mut peers = self.peers.lock();
        if peers.stopped {
            return None;
        }
        peers.entry(&identity.name).lock().advertised = Some(identity.address.clone());
        Some(self.ensure_task(&mut peers, &identity.name)?.commands.clone())
    }

    fn ensure_task<'a>(
        self: &Arc<Self>,
        peers: &'a mut Peers,
        name: &str,
    ) -> Option<&'a TaskHandle> {
        let peer = peers.by_name.get_mut(name)?;
        if peer.task.is_none() && self.handler.get().is_some() {
            peer.task = Some(self.spawn(&peer.state, peers.stopping.remove(name)));
        }
        peer.task.as_ref()
    }

    pub(crate) fn remove(&self, name: &str) {
        let mut peers = self.peers.lock();
        peers.stopping.retain(|_, join_handle| !join_handle.is_finished());
        let Some((name, peer)) = peers.by_name.remove_entry(name) else { return };
        if let Some(task) = peer.task {
            // Sending only fails if the task has panicked.
            let _closed = task.commands.send(Command::Remove).is_err();
            peers.stopping.insert(name, task.join_handle);
        }
    }

    pub(crate) fn peers(&self) -> Vec<PeerState> {
        let peers = self.peers.lock();
        peers.by_name.values().map(|peer| peer.state.lock().clone()).collect()
    }

    /// Permanently stops all peer tasks and returns their join handles.
    pub(crate) fn stop(&self) -> Vec<JoinHandle<()>> {
        let mut peers = self.peers.lock();
        peers.stopped = true;
        let mut join_handles: Vec<_> = std::mem::take(&mut peers.stopping).into_values().collect();
        let peers = std::mem::take(&mut peers.by_name);
        for task in peers.into_values().filter_map(|peer| peer.task) {
            let _closed = task.commands.send(Command::Stop).is_err();
            join_handles.push(task.join_handle);
        }
        join_handles
    }

    pub(crate) fn route(&self, to: NodeId) -> Option<Arc<Outbox>> {
        self.routes.read().get(&to).cloned()
    }

    pub(crate) fn all_routes(&self) -> Vec<Arc<Outbox>> {
        self.routes.read().values().cloned().collect()
    }

    pub(crate) fn open_route(&self, to: NodeId, outbox: Arc<Outbox>) {
        self.routes.write().insert(to, outbox);
    }

    /// Removes the route unless it has been replaced by another outbox.
    pub(crate) fn close_route(&self, to: NodeId, outbox: &Arc<Outbox>) {
        let mut routes = self.routes.write();
        if routes.get(&to).is_some_and(|existing| Arc::ptr_eq(existing, outbox)) {
            routes.remove(&to);
        }
    }

    /// Records that node `id` is connected under `name`.
    ///
    /// # Errors
    /// Returns the existing name if the node is already connected under a different name.
    pub(crate) fn register_name(&self, id: NodeId, name: &Arc<str>) -> Result<(), Arc<str>> {
        let mut names = self.names.lock();
        let existing = names.entry(id).or_insert_with(|| Arc::clone(name));
        if existing == name { Ok(()) } else { Err(Arc::clone(existing)) }
    }

    pub(crate) fn peer_name(&self, id: NodeId) -> Option<Arc<str>> {
        self.names.lock().get(&id).cloned()
    }

    pub(crate) fn unregister_name(&self, id: NodeId) {
        self.names.lock().remove(&id);
    }
}
