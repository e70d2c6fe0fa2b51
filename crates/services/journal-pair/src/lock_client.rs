//! Access to a journal's lock and register, which are stored in the metadata group.
//!
//! ```text
//!  linearizable read   commits a no-op command, then reads the local state
//!  acquire, swap       commands whose outcome is determined by the log order
//!  renew               a command; the lease is measured from before it is sent
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cluster::metadata_store::MetadataStore;
use journal_activation::event::Event;
use journal_activation::register::{FencingToken, Incarnation, Register, RegisterView};
use metadata::command::{Command, JournalChange};
use metadata::coordination::{CoordinationCommand, CoordinationResult};
use metadata::objects::Name;
use metadata::refusal::RefusalKind;
use metadata::state::State;
use model::sequencing::NodeBoot;
use model::time::Millis;

use crate::active::PairContext;

/// Client for the lock and register of one journal. Does not retry requests.
#[derive(Debug)]
pub(crate) struct LockClient {
    metadata: Arc<MetadataStore>,
    id: Name,
    local: NodeBoot,
    pub(crate) lease_duration: Millis,
    attempts: AtomicU64,
    /// The incarnation of the register, if this client creates it.
    incarnation: u64,
}

impl LockClient {
    /// Creates a client for the journal with UID `id`.
    pub(crate) fn new(cx: &PairContext, id: Name) -> Self {
        let (metadata, local) = (Arc::clone(&cx.metadata), cx.local);
        let lease_duration = Millis::from(cx.settings.lease);
        let (attempts, incarnation) = (AtomicU64::new(1), rand::random::<u64>());
        Self { metadata, id, local, lease_duration, attempts, incarnation }
    }

    /// Reads the register. A `linearizable` read reflects all changes committed before the call.
    pub(crate) async fn read(&self, linearizable: bool) -> Event {
        if linearizable {
            let noop = CoordinationCommand::noop(&self.id);
            if self.coordinate(noop).await.is_none() {
                return Event::Unavailable;
            }
        }
        register_view(&self.metadata.state(), &self.id).map_or(Event::Unavailable, Event::Read)
    }

    /// Returns whether the local metadata shows that the lock was held and is now free.
    pub(crate) fn is_released(&self) -> bool {
        self.metadata.state().lock(&self.id).is_some_and(|lock| lock.holder.is_none())
    }

    /// Tries once to acquire the lock.
    pub(crate) async fn acquire(&self) -> Event {
        let acquire = CoordinationCommand::Acquire {
            id: Name::clone(&self.id),
            node: self.local.node.0,
            boot: self.local.boot,
            attempt: self.attempts.fetch_add(1, Ordering::Relaxed),
            lease_ms: self.lease_duration.0,
        };
        match self.coordinate(acquire).await {
            Some(CoordinationResult::Granted { token }) => Event::Acquired(FencingToken(token)),
            Some(CoordinationResult::Busy { .. }) => Event::LockBusy,
            _ => Event::Unavailable,
        }
    }

    /// Renews a lease. Returns `Some(false)` if the lease has ended, or `None` if the metadata
    /// group is unavailable.
    pub(crate) async fn renew(&self, token: FencingToken) -> Option<bool> {
        let renew = CoordinationCommand::Renew { id: Name::clone(&self.id), token: token.0 };
        Some(self.coordinate(renew).await? == CoordinationResult::Done)
    }

    /// Releases the lock and waits until the command commits or fails.
    pub(crate) async fn release_and_wait(&self, token: FencingToken) {
        let release = CoordinationCommand::Release { id: Name::clone(&self.id), token: token.0 };
        // On failure the lease expires anyway.
        let _response = self.coordinate(release).await;
    }

    /// Queues a release of the lock without waiting for it.
    pub(crate) fn release(&self, token: FencingToken) {
        let release = CoordinationCommand::Release { id: Name::clone(&self.id), token: token.0 };
        self.metadata.submit_detached(Command::Coordinate(release));
    }

    /// Compares and sets the register, fenced by `token`.
    pub(crate) async fn swap(
        &self,
        from: Register,
        to: Register,
        incarnation: Incarnation,
        token: FencingToken,
    ) -> Event {
        let swap = CoordinationCommand::CompareAndSet {
            id: Name::clone(&self.id),
            incarnation: incarnation.0,
            expected: from.signed(),
            new: to.signed(),
            token: token.0,
        };
        match self.coordinate(swap).await {
            Some(CoordinationResult::Set { .. }) => Event::Swapped { to },
            Some(CoordinationResult::NotSet { current, .. }) => {
                Event::SwapRefused { to, found: current.and_then(Register::from_signed) }
            }
            _ => Event::Unavailable,
        }
    }

    /// Creates the register of a journal that has had no backup so far.
    pub(crate) async fn create_register(&self) -> Event {
        let pair = JournalChange::Pair {
            uid: Name::clone(&self.id),
            initial_node: self.local.node.0,
            incarnation: self.incarnation,
        };
        match self.metadata.submit(Command::ChangeJournal(pair)).await {
            Ok(_) => Event::RegisterCreated(Incarnation(self.incarnation)),
            Err(refusal) => {
                let state = self.metadata.state();
                let name = state.journal_by_uid(&self.id).map_or(&self.id, |entry| &entry.name);
                tracing::warn!(
                    journal = %name, %refusal,
                    "failed to create the journal's register; will retry"
                );
                Event::Unavailable
            }
        }
    }

    /// Records this node as the journal's active node and returns the new term. Returns `Ok(None)`
    /// if the metadata group is unavailable; the call can then be retried.
    ///
    /// # Errors
    /// Fails if another node holds the lock or the journal has been deleted.
    pub(crate) async fn serve(&self, token: Option<FencingToken>) -> Result<Option<u64>, String> {
        let serve = JournalChange::Serve {
            uid: Name::clone(&self.id),
            node: self.local.node.0,
            boot: self.local.boot,
            token: token.map_or(0, |token| token.0),
        };
        match self.metadata.submit(Command::ChangeJournal(serve)).await {
            Ok(_) => {}
            Err(refusal) if refusal.kind == RefusalKind::Unavailable => return Ok(None),
            Err(refusal) => return Err(refusal.text),
        }
        let state = self.metadata.state();
        let journal = state.journal_by_uid(&self.id).ok_or("the journal has been deleted")?;
        let local = (self.local.node.0, self.local.boot);
        if journal.active.is_some_and(|active| (active.node, active.boot) == local) {
            Ok(Some(journal.term))
        } else {
            Err("the journal is already active on another node".into())
        }
    }

    async fn coordinate(&self, change: CoordinationCommand) -> Option<CoordinationResult> {
        self.metadata.submit(Command::Coordinate(change)).await.ok()?.coordination
    }
}

/// Returns the local view of a journal's register, or `None` if the UID is unknown.
fn register_view(state: &State, id: &str) -> Option<RegisterView> {
    state.journal_by_uid(id)?;
    Some(state.register_view(id))
}
