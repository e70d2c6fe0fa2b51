//! RabbitMQ's `reset`, `join_cluster` and `start_app` for a running node that is alone.
//!
//! A node cannot change its cluster while it runs. So a request stores the file `reset`, which may
//! name a seed, and the process starts again. That start deletes the data and joins the seed.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering;

use admin_api::stats_query::StatsQuery;
use config::{Config, MIN_SECRET_LEN};
use journal::{atomic_file, disk};
use metadata::boot::INTERNAL_CLUSTER_ID;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::address::{Peer, short_node_name};

use crate::admin::report::node_report;
use crate::maintenance;
use crate::node::Node;

const FILE_NAME: &str = "reset";
/// The names that a node creates, also with `.copy`. Other files in its directory are not its own.
const OWN_FILES: &str = "ballast boot-positions clock downtime identity join journal journal-losses \
    journals marks metadata moving-queues peer-positions positions second-cluster";

/// Drains the node, which will start empty. With a `seed`, it does so at once, and joins that node.
///
/// # Errors
/// Fails if the node has peers or, without `force`, messages.
pub(crate) async fn request(node: &Node, seed: Option<&str>, force: bool) -> Result<(), Refusal> {
    let result = try_request(node, seed, force).await;
    if seed.is_some() && *node.maintenance.borrow() {
        *node.refused_join.lock() = result.clone().err();
    }
    result
}

async fn try_request(node: &Node, seed: Option<&str>, force: bool) -> Result<(), Refusal> {
    let (state, config) = (node.router.state(), &node.config);
    let seed = seed.map(|seed| parse_seed(config, seed)).transpose()?;
    let is_joining = is_joining(node);
    match seed.as_ref().map(|seed| (seed, state.node_by_name(&seed.name))) {
        Some((seed, Some(it)))
            if it.id == node.cluster.local.node && it.address != seed.address.to_string() =>
        {
            let reason = format!("the seed is named '{}' too; set another node.name", seed.name);
            return Err(Refusal::precondition(reason));
        }
        Some((_, Some(_))) => return Ok(()),
        None if !is_joining && !*node.maintenance.borrow() => {
            return Err(Refusal::precondition(
                "a reset deletes the node's data; run stop_app first",
            ));
        }
        _ => {}
    }
    if !state.is_only_node(node.cluster.local.node) {
        return Err(Refusal::precondition(
            "this node is a member of a cluster; stop it, and run `leveretctl reset DIRECTORY`",
        ));
    }
    // The second check sees what clients have published until the drain.
    let is_agreed = force || is_pending(config);
    check_empty(node, is_agreed).await?;
    if seed.is_some() && !is_agreed && has_definitions(&state, config) {
        return Err(Refusal::precondition("joining deletes the definitions here; run reset first"));
    }
    if !is_joining {
        maintenance::drain(node).await?;
    }
    check_empty(node, is_agreed).await?;
    let line = seed.as_ref().map(|seed| format!("{}@{}", seed.name, seed.address));
    atomic_file::replace(
        &*disk::current(),
        &config.data_dir,
        FILE_NAME,
        line.unwrap_or_default().as_bytes(),
    )
    .map_err(|error| Refusal::unavailable(format!("failed to store the reset: {error}")))?;
    if seed.is_some() {
        restart(node);
    }
    Ok(())
}

/// Whether the node has other objects than its first start has made from the configuration.
fn has_definitions(state: &State, config: &Config) -> bool {
    let (vhost, user) =
        (&*config.first_boot.vhost, config.first_boot.user.as_deref().unwrap_or(""));
    let limits = state.operator_policies(vhost).count() + state.vhost_limits(vhost).count();
    state.users().any(|it| &*it.name != user)
        || state.vhosts().any(|it| &*it.name != vhost)
        || state.exchanges(vhost).any(|it| !it.name.is_empty() && !it.name.starts_with("amq."))
        || state.queue_count(vhost) + state.bindings(vhost).count() + state.policies(vhost).count()
            > 0
        || state.parameters(vhost).count() > 0
        || state
            .global_parameters()
            .any(|it| ![INTERNAL_CLUSTER_ID, "cluster_name"].contains(&&*it.name))
        || state.topic_permissions(vhost).count() + state.user_limits(user).count() > 0
        || limits > config.vhost_defaults.commands_for(&vhost.into()).len()
}

/// Parses `NAME@ADDRESS:PORT`, or `rabbit@HOST` for a node that is named after its host.
fn parse_seed(config: &Config, seed: &str) -> Result<Peer, Refusal> {
    let has_secret = config.cluster.secret.len() >= MIN_SECRET_LEN;
    let listener = config.listeners.peer.as_ref().filter(|_| has_secret).ok_or_else(|| {
        Refusal::precondition(
            "to join a cluster, this node needs listeners.peer and that cluster's cluster.secret, \
             or in a container its RABBITMQ_ERLANG_COOKIE",
        )
    })?;
    let host = short_node_name(seed);
    Peer::parse(seed)
        .or_else(|| Peer::parse(&format!("{host}@{host}:{}", listener.port)))
        .ok_or_else(|| {
            Refusal::invalid(format!("{seed:?} is not rabbit@HOST or NAME@ADDRESS:PORT"))
        })
}

async fn check_empty(node: &Node, is_agreed: bool) -> Result<(), Refusal> {
    let (report, state) = (node_report(node, &StatsQuery::QUEUES).await, node.router.state());
    let empty = report.queues.iter().filter(|queue| queue.stats.messages() == 0);
    let empty: BTreeSet<_> = empty.map(|queue| queue.id).collect();
    let others = state.all_queues().filter(|queue| !is_agreed && !empty.contains(&queue.id));
    let mut names: Vec<_> =
        others.map(|it| format!("'{}' in vhost '{}'", it.name, it.vhost)).collect();
    let copies = journal_pair::abandoned::list_dirs(&node.config.data_dir);
    if !is_agreed && !copies.is_ok_and(|copies| copies.len() <= state.journals().count()) {
        names.push("abandoned journals".to_owned());
    }
    if names.is_empty() {
        return Ok(());
    }
    Err(Refusal::precondition(format!(
        "this would delete the messages of {}; move them, or run force_reset to accept the loss",
        names.join(", ")
    )))
}

/// Ends a drain, unless the node was meant to join a cluster and would now serve alone.
pub(crate) async fn start_app(node: &Node) -> Result<(), Refusal> {
    if let Some(refusal) = &*node.refused_join.lock() {
        let advice = "run `revive` to serve clients without the cluster";
        return Err(Refusal::precondition(format!("join_cluster failed: {refusal}; {advice}")));
    }
    let is_stopped = *node.maintenance.borrow() || is_pending(&node.config);
    if is_stopped { maintenance::revive(node).await } else { Ok(()) }
}

/// Whether the node waits to be admitted by a seed, and so has no data yet.
pub(crate) fn is_joining(node: &Node) -> bool {
    let dir = &node.config.data_dir;
    disk::current().exists(&dir.join("join"))
        && node.router.state().nodes().next().is_none()
        && cluster::identity::read(dir).is_ok_and(|it| it.is_some_and(|it| !it.formed))
}

/// Restarts a node that has been reset, and returns whether it does. If another node has joined it
/// since, the reset is cancelled.
pub(crate) fn restart_if_pending(node: &Node) -> Result<bool, Refusal> {
    if is_pending(&node.config) && !node.router.state().is_only_node(node.cluster.local.node) {
        tracing::warn!("cancelling the reset, because another node has joined this one");
        let (disk, dir) = (disk::current(), &node.config.data_dir);
        let removed = disk.remove(&dir.join(FILE_NAME)).and_then(|()| disk.sync_dir(dir));
        removed.map_err(|it| Refusal::unavailable(format!("failed to cancel the reset: {it}")))?;
    }
    Ok(is_pending(&node.config).then(|| restart(node)).is_some())
}

fn is_pending(config: &Config) -> bool {
    disk::current().exists(&config.data_dir.join(FILE_NAME))
}

fn restart(node: &Node) {
    node.restarts.store(true, Ordering::Release);
    node.has_started.store(false, Ordering::Release);
    node.shutdown_requested.notify_one();
}

/// Carries out a stored request before the data directory is opened. Blocks.
pub(crate) fn complete(config: &Config) -> io::Result<()> {
    let (disk, dir) = (&*disk::current(), &config.data_dir);
    let Some(seed) = atomic_file::peek(disk, dir, FILE_NAME)? else { return Ok(()) };
    if let Some(pid) = disk.lock_holder(&dir.join("journal/LOCK"))? {
        return Err(io::Error::other(format!("the directory is in use by process {pid}")));
    }
    tracing::warn!("deleting this node's data, as reset or join_cluster has requested");
    let is_own =
        |name: &&String| OWN_FILES.split(' ').any(|own| name.trim_end_matches(".copy") == own);
    for path in disk.list(dir)?.iter().filter(is_own).map(|name| dir.join(name)) {
        disk.remove(&path).or_else(|_| disk.remove_dir(&path))?;
    }
    if !seed.is_empty() {
        atomic_file::replace(disk, dir, "join", &seed)?;
    }
    disk.sync_dir(dir)?;
    disk.remove(&dir.join(FILE_NAME))?;
    disk.sync_dir(dir)
}
