//! Admin operations on the local copies of named journals.

use admin_api::request::{Request as _, VerifyJournal};
use journal_activation::status::{CopyAmendment, JournalCopy, NodeAbandonedJournals, NodeCopies};
use journal_pair::abandoned;
use queue_shard::spec::parse_uid;
use runtime::lease_clock;
use tokio::time::timeout;

use crate::admin::report;
use crate::node::Node;

/// Returns the status of this node's journal copies.
pub(super) fn copies(node: &Node) -> Vec<JournalCopy> {
    let now = lease_clock::now();
    let reports = node.subsystems.pairs.reports().into_values();
    reports.map(|report| report.into_view(now)).collect()
}

/// Returns [`copies`] labelled with this node's name.
pub(super) fn local_copies(node: &Node) -> NodeCopies {
    let names = report::node_names(node);
    NodeCopies { node: names.name_of(node.cluster.local.node).to_owned(), copies: copies(node) }
}

/// Applies an operator's amendment to a local copy.
pub(super) async fn amend(
    node: &Node,
    uid: &str,
    amendment: CopyAmendment,
) -> Result<String, String> {
    let uid = parse_uid(uid).ok_or("invalid journal uid")?;
    node.subsystems.pairs.amend(uid, amendment).await.map_err(|error| error.to_string())
}

/// Reads every message of a journal that this node serves.
pub(super) async fn verify(node: &Node, uid: &str) -> Result<(), String> {
    let uid = parse_uid(uid).ok_or("invalid journal uid")?;
    // This node does not learn that the caller has given up.
    let result = timeout(VerifyJournal::TIMEOUT, node.subsystems.pairs.verify(uid)).await;
    result.map_err(|_| "the verification timed out")?.map_err(|error| error.to_string())
}

/// Lists the journals in the data directory that are unknown to the metadata.
pub(super) async fn local_abandoned(node: &Node) -> Result<NodeAbandonedJournals, String> {
    let (data_dir, state) = (node.config.data_dir.clone(), node.router.state());
    let result = runtime::task::spawn_blocking(move || abandoned::list(&data_dir, &state)).await;
    let journals = result.map_err(std::io::Error::other).flatten().map_err(|error| {
        tracing::error!(%error, "failed to list the journals in the data directory");
        error.to_string()
    })?;
    let names = report::node_names(node);
    Ok(NodeAbandonedJournals { node: names.name_of(node.cluster.local.node).to_owned(), journals })
}

/// Reads the declarations stored with a local abandoned journal.
pub(super) async fn abandoned_declarations(node: &Node, uid: String) -> Result<String, String> {
    let data_dir = node.config.data_dir.clone();
    let result =
        runtime::task::spawn_blocking(move || abandoned::read_declarations(&data_dir, &uid)).await;
    result.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}
