//! The cluster-wide lock that allows only one leader rebalance at a time.
//!
//! The lock is kept in the metadata store and expires unless its holder renews the lease.

use metadata::command::Command;
use metadata::coordination::{CoordinationCommand, CoordinationResult};
use metadata::objects::Name;
use metadata::refusal::Refusal;
use model::address::qualified_node_name;

use crate::node::Node;

const LOCK_ID: &str = "rebalance";
/// Lease duration. Must exceed the time that one leadership transfer takes.
const LEASE_MS: u64 = 30_000;

async fn submit(
    node: &Node,
    change: CoordinationCommand,
) -> Result<Option<CoordinationResult>, Refusal> {
    Ok(node.metadata_store.submit(Command::Coordinate(change)).await?.coordination)
}

/// Acquires the lock and returns its fencing token.
pub(super) async fn acquire(node: &Node) -> Result<u64, Refusal> {
    let local = node.cluster.local;
    let request = CoordinationCommand::Acquire {
        id: Name::from(LOCK_ID),
        node: local.node.0,
        boot: local.boot,
        attempt: rand::random(),
        lease_ms: LEASE_MS,
    };
    match submit(node, request).await? {
        Some(CoordinationResult::Granted { token }) => Ok(token),
        Some(CoordinationResult::Busy { node: holder }) => {
            let state = node.router.state();
            let record = state.nodes().find(|record| record.id.0 == holder);
            let started_on = record.map_or_else(String::new, |record| {
                format!(", started on {}", qualified_node_name(&record.name))
            });
            let text = format!("another rebalance is in progress{started_on}");
            Err(Refusal::unavailable(text))
        }
        _ => Err(Refusal::unavailable("failed to acquire the rebalance lock")),
    }
}

/// Renews the lease.
///
/// # Errors
/// Fails if the lease has expired, in which case another node may hold the lock.
pub(super) async fn renew(node: &Node, token: u64) -> Result<(), Refusal> {
    match submit(node, CoordinationCommand::Renew { id: Name::from(LOCK_ID), token }).await? {
        Some(CoordinationResult::Done) => Ok(()),
        _ => Err(Refusal::unavailable(
            "the rebalance lock expired; another rebalance may have started",
        )),
    }
}

/// Releases the lock. If that fails, the lease is left to expire.
pub(super) async fn release(node: &Node, token: u64) {
    if let Err(refusal) =
        submit(node, CoordinationCommand::Release { id: Name::from(LOCK_ID), token }).await
    {
        tracing::info!(%refusal, "failed to release the rebalance lock; its lease will expire");
    }
}
