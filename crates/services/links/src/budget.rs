//! Bounds the memory and sockets of links.
//!
//! A message is reserved before it is read: from the link's small allowance if it fits, and
//! otherwise from the link's, the virtual host's and the node's pool in turn. One virtual host
//! therefore cannot take the pool of the node, and small messages pass while that is full.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, MaybeDone, maybe_done};
use metadata::objects::Name;
use model::message::Message;
use runtime::memory::{Pool, Reservation};
use runtime::sockets::{Permit, Protocol, SocketBudget};

/// Bytes of small messages that a link may hold outside the pools.
const ALLOWANCE_BYTES: u64 = 16 << 10;
/// Bytes of unconfirmed messages at which one link stops receiving, if the pools are large.
const MAX_LINK_BYTES: u64 = 16 << 20;
/// Name lookups and certificate loads that one virtual host may have on the blocking threads.
const MAX_BLOCKING_JOBS: u64 = 4;
const MESSAGE_OVERHEAD: u64 = 256;

/// The limits that all links of a node share.
#[derive(Debug)]
pub struct NodeBudget {
    memory: Pool,
    sockets: SocketBudget,
    max_message_size: u64,
    /// The memory, the sockets and the blocking jobs of each virtual host.
    vhosts: BTreeMap<Name, [Pool; 3]>,
}

impl NodeBudget {
    /// `max_message_size` limits the body of a message, in bytes.
    pub fn new(memory: Pool, sockets: SocketBudget, max_message_size: u64) -> Self {
        Self { memory, sockets, max_message_size, vhosts: BTreeMap::new() }
    }

    /// Returns the budget of a new link. Its virtual host gets a quarter of the memory and half of
    /// the sockets.
    pub(crate) fn for_link(&mut self, vhost: &Name) -> LinkBudget {
        let sockets = self.sockets.limit(Protocol::Shovel) as u64;
        let shares = [self.memory.capacity() / 4, sockets / 2, MAX_BLOCKING_JOBS];
        let pools = self.vhosts.entry(vhost.clone()).or_insert_with(|| shares.map(Pool::new));
        let [vhost_memory, vhost_sockets, blocking_jobs] = pools.clone();
        let own = Pool::new(MAX_LINK_BYTES.min(vhost_memory.capacity() / 2));
        LinkBudget {
            allowance: Pool::new(ALLOWANCE_BYTES),
            pools: [own, vhost_memory, self.memory.clone()],
            message_overhead: MESSAGE_OVERHEAD,
            vhost_sockets,
            blocking_jobs,
            sockets: self.sockets.clone(),
            max_message_size: self.max_message_size,
        }
    }
}

/// The limits of one link. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct LinkBudget {
    allowance: Pool,
    /// Of the link, its virtual host and the node.
    pools: [Pool; 3],
    /// Bytes reserved per message in addition to its size, including what the link adds to it.
    pub(crate) message_overhead: u64,
    vhost_sockets: Pool,
    blocking_jobs: Pool,
    sockets: SocketBudget,
    max_message_size: u64,
}

impl LinkBudget {
    /// Reserves a socket for as long as the result is kept.
    pub(crate) async fn reserve_socket(&self) -> Result<SocketShare, String> {
        let exhausted = |owner: &str| {
            format!(
                "the shovels and federation links of {owner} use all their sockets; raise the limit of open files"
            )
        };
        let share = self.vhost_sockets.try_reserve(1).ok_or_else(|| exhausted("this vhost"))?;
        Ok((share, self.sockets.admit_shovel().await.ok_or_else(|| exhausted("this node"))?))
    }

    /// Runs `job` on a blocking thread. It stays reserved until it ends, even after a timeout.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let reservation = self.blocking_jobs.reserve(1).await;
        let result = runtime::task::spawn_blocking(move || (job(), reservation).0).await;
        result.map_err(|error| error.to_string())?
    }

    pub(crate) fn check_size(&self, body_len: u64) -> Result<(), String> {
        let max = self.max_message_size;
        if body_len > max {
            Err(format!("it is larger than limits.message_size ({max} bytes)"))
        } else {
            Ok(())
        }
    }

    /// Whether this link waits for shared memory, or holds some for which another one waits.
    pub(crate) fn is_contended(&self) -> bool {
        self.pools[0].used() > 0 && self.pools[1..].iter().any(Pool::has_waiters)
    }

    /// Accounts for a message of `bytes` that is in memory already.
    pub(crate) fn charge(&self, bytes: u64) -> Charge {
        self.pools.iter().map(|pool| pool.charge(bytes + self.message_overhead)).collect()
    }

    /// Spares most messages the cost of a future.
    fn try_reserve(&self, bytes: u64) -> Option<Charge> {
        match (bytes <= ALLOWANCE_BYTES).then(|| self.allowance.try_reserve(bytes)) {
            Some(Some(reservation)) => Some(vec![reservation]),
            _ => self.pools.iter().map(|pool| pool.try_reserve(bytes)).collect(),
        }
    }

    async fn reserve(self, bytes: u64) -> Charge {
        let from_pools = async {
            let mut charge = Vec::with_capacity(self.pools.len());
            for pool in &self.pools {
                charge.push(pool.reserve(bytes).await);
            }
            charge
        };
        tokio::select! {
            biased;
            charge = self.allowance.reserve(bytes), if bytes <= ALLOWANCE_BYTES => vec![charge],
            charge = from_pools => charge,
        }
    }
}

/// A socket that is reserved until this is dropped.
pub(crate) type SocketShare = (Reservation, Permit);

/// Memory that is reserved until this is dropped.
pub(crate) type Charge = Vec<Reservation>;

/// A delivery with the memory that it takes.
#[derive(Debug, Clone)]
pub(crate) struct HeldMessage {
    /// Tags ascend for as long as the source runs.
    pub(crate) tag: u64,
    pub(crate) message: Message,
    pub(crate) is_redelivered: bool,
    pub(crate) charge: Arc<Charge>,
}

/// A source's place in the queue for memory, if it has one.
#[derive(Default)]
pub(crate) struct MemoryRequest(Option<(u64, MaybeDone<BoxFuture<'static, Charge>>)>);

impl MemoryRequest {
    /// Reserves memory for a message of `bytes`. After `None`, call [`Self::wait`] and try again.
    pub(crate) fn try_reserve(&mut self, budget: &LinkBudget, bytes: u64) -> Option<Charge> {
        let total = bytes + budget.message_overhead;
        let mut future = match self.0.take() {
            Some((requested, future)) if requested == bytes => future,
            _ if let Some(charge) = budget.try_reserve(total) => return Some(charge),
            _ => maybe_done(budget.clone().reserve(total).boxed()),
        };
        (&mut future).now_or_never();
        let charge = std::pin::Pin::new(&mut future).take_output();
        self.0 = charge.is_none().then_some((bytes, future));
        charge
    }

    /// Waits until the memory is available. Cancel safe.
    pub(crate) async fn wait(&mut self) {
        let Some((_, future)) = &mut self.0 else { return std::future::pending().await };
        future.await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn abandoned_blocking_jobs_still_count() {
        let mut node = NodeBudget::new(Pool::new(1), SocketBudget::default(), 1);
        let [budget, other] = ["a", "b"].map(|vhost| node.for_link(&vhost.into()));
        let mut senders = Vec::new();
        for _ in 0..2 * MAX_BLOCKING_JOBS {
            let (sender, receiver) = std::sync::mpsc::channel::<()>();
            budget.run_blocking(move || Ok(receiver.recv())).now_or_never();
            senders.push(sender);
        }
        other.run_blocking(|| Ok(())).await.unwrap();
        let running = senders.iter().filter(|sender| sender.send(()).is_ok()).count();
        assert_eq!(running as u64, MAX_BLOCKING_JOBS);
    }

    #[tokio::test]
    async fn one_vhost_cannot_take_the_memory_or_the_sockets_of_another() {
        const LARGE: u64 = 16 << 20;
        let pool = Pool::new(40 << 20);
        let mut node = NodeBudget::new(pool.clone(), SocketBudget::default(), LARGE);
        let [first, second, other] = ["a", "a", "b"].map(|vhost| node.for_link(&vhost.into()));
        let reserve = |budget, bytes| MemoryRequest::default().try_reserve(budget, bytes);
        let held = reserve(&first, LARGE).unwrap();
        let mut request = MemoryRequest::default();
        assert!(request.try_reserve(&second, LARGE).is_none() && second.is_contended());
        assert!(first.is_contended() && pool.used() < LARGE + 1024);
        assert!(reserve(&second, 100).and(reserve(&other, LARGE)).is_some());
        drop(held);
        request.wait().await;
        assert!(request.try_reserve(&second, LARGE).is_some());

        let mut sockets = Vec::new();
        while let Ok(socket) = first.reserve_socket().await {
            sockets.push(socket);
        }
        assert_eq!(sockets.len(), 176, "of 1,024 descriptors");
        assert!(second.reserve_socket().await.is_err() && other.reserve_socket().await.is_ok());
    }
}
