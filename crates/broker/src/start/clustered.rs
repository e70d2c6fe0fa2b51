//! Startup of a clustered node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use cluster::admission::HandshakeInfo;
use cluster::controller::ClusterController;
use cluster::discovered_peers::is_dialable;
use cluster::metadata_replica::MetadataReplica;
use cluster::proposer::Proposer;
use cluster::transport::PeerTransport;
use cluster::{METADATA_GROUP, MetadataGroup, PeerDispatcher, resync};
use metadata::state::State;
use metadata::store;
use model::address::Address;
use peer::identity::Identity;
use peer::links::Links;
use peer::options::{DEFAULT_MAX_QUEUE_BYTES, Options};
use peer::secret::Secret;
use raft::recovered::RecoveredLog;
use runtime::critical_task::spawn_critical;
use tokio::sync::{Notify, watch};

use crate::start::{ClusterComponents, OpenedStorage, StartError, highest_seq, standalone};

/// Replays the metadata that this node knows to be committed and starts connecting to its peers.
///
/// # Errors
/// Fails if the data directory belongs to a standalone node, the local metadata replica is corrupt,
/// or the peer listener cannot be bound.
pub(super) async fn join(opened: &OpenedStorage) -> Result<ClusterComponents, StartError> {
    let config = &opened.config;
    let formed = opened.cluster_id.is_some();
    let standalone_applied = store::last_applied(&*opened.kv).map_err(StartError::new)?;
    if standalone_applied.is_some() && !formed {
        return Err(StartError(format!(
            "data_dir {} belongs to a standalone node; to migrate to a cluster, export its \
             definitions and move its messages to a new node",
            config.data_dir.display()
        )));
    }
    let proposer = Arc::new(Proposer::new(opened.local));
    let (metadata_store, router) =
        opened.metadata_store(State::new(), 0, Some(Arc::clone(&proposer)));
    let transport = PeerTransport::default();
    let changed = Arc::new(Notify::new());
    let replica = Arc::new(MetadataReplica {
        local_id: opened.local.node,
        metadata: Arc::clone(&metadata_store),
        proposer: Arc::clone(&proposer),
        transport: transport.clone(),
        changed: Arc::clone(&changed),
        failed: opened.failed_sender.clone(),
        retained: parking_lot::Mutex::default(),
    });
    let group = MetadataGroup {
        data_dir: config.data_dir.clone(),
        configured_peers: config.cluster.peers.iter().map(|peer| peer.name.clone()).collect(),
        proposer: Arc::clone(&proposer),
        replica,
        changed,
        started: tokio::sync::Mutex::new(false),
        formed: AtomicBool::new(formed),
        membership_change: tokio::sync::Mutex::default(),
    };
    let subsystems = opened.subsystems(Some(group));
    let cluster = Arc::clone(&subsystems.cluster);
    if formed && !opened.identity.resync {
        let log = recover_metadata_log(opened)?;
        cluster.start_metadata_group(log).await.map_err(StartError::new)?;
    }
    let state = router.state();
    let local_record = state.node(opened.local.node).filter(|_| state.is_bootstrapped());
    let initial_number = local_record.map(|node| node.number);
    let (number_sender, number) = watch::channel(initial_number);

    let links = bind_peer_listener(opened, cluster.handshake_info()).await?;
    let address = links.local_identity().address.clone();
    transport.set_links(Arc::clone(&links));
    let dispatcher = Arc::new(PeerDispatcher(Arc::downgrade(&cluster)));
    let proposer_loop = Arc::clone(&proposer).run(Arc::clone(&dispatcher));
    let controller = ClusterController {
        cluster: Arc::clone(&cluster),
        metadata: Arc::clone(&metadata_store),
        observer: Arc::clone(&subsystems) as _,
        address,
        role: config.node.role,
        zone: config.node.zone.as_deref().map(Into::into),
        bootstrap: standalone::bootstrap_command(config),
        node_number: number_sender,
        data_dir: config.data_dir.clone(),
        registration_persisted: parking_lot::Mutex::new(false),
        last_logged_reason: parking_lot::Mutex::default(),
    };
    if formed {
        // This must be the first command of this boot, because it cleans up after the previous
        // boot.
        metadata_store.submit_detached(controller.registration());
    }
    let mut tasks = vec![spawn_critical("metadata proposer", &opened.failed_sender, proposer_loop)];
    links.serve(dispatcher);
    if opened.identity.resync {
        let limits = &opened.resource_limits;
        let memory = memory_budget::MemoryBudget::new(limits.memory_limit);
        let sockets = sockets::SocketBudget::new(limits.open_files, memory.handshakes.clone());
        let mut failed = opened.failed.clone();
        let highest = highest_seq(&opened.recovery, METADATA_GROUP.stream());
        tokio::select! {
            result = cluster.resync(highest) => result.map_err(StartError::new)?,
            error = crate::run::serve_unavailable(config, sockets, resync::STATUS_MESSAGE) => {
                return Err(StartError(error));
            }
            Ok(reason) = failed.wait_for(Option::is_some) => {
                return Err(StartError(reason.clone().unwrap_or_default()));
            }
        }
    }
    tasks.push(spawn_critical("cluster controller", &opened.failed_sender, controller.run()));
    Ok(ClusterComponents { router, metadata_store, subsystems, number, tasks })
}

/// Collects the records of the metadata Raft group from the journal.
pub(super) fn recover_metadata_log(opened: &OpenedStorage) -> Result<RecoveredLog, StartError> {
    let (recovery, stream) = (&opened.recovery, METADATA_GROUP.stream());
    let mut recovered = RecoveredLog::new(highest_seq(recovery, stream));
    recovery
        .for_each_in_stream(stream, |seq, meta, bytes| recovered.add_record(seq, meta, bytes))
        .map_err(|error| StartError(format!("journal: {error}")))?;
    Ok(recovered)
}

async fn bind_peer_listener(
    opened: &OpenedStorage,
    info: HandshakeInfo,
) -> Result<Arc<Links>, StartError> {
    let config = &opened.config;
    let Some(listener) = &config.listeners.peer else {
        return Err(StartError("listeners.peer: required when cluster.peers is set".into()));
    };
    let advertised = &config.cluster.advertised;
    let peers = config.cluster.peers.iter();
    let options = Options {
        identity: Identity {
            name: config.node.name.as_str().into(),
            id: opened.local.node,
            boot: opened.local.boot,
            address: advertised.as_ref().map(Address::to_string).unwrap_or_default(),
            handshake_info: info.encode(),
        },
        cluster: config.cluster.name.as_str().into(),
        secret: Secret::new(config.cluster.secret.as_bytes()),
        listen: resolve(listener).await?,
        peers: peers.map(|peer| (peer.name.as_str().into(), peer.address.to_string())).collect(),
        silence_timeout: config.cluster.silence_timeout,
        max_queue_bytes: DEFAULT_MAX_QUEUE_BYTES,
        tls: config.cluster.tls.clone(),
    };
    let links = Links::bind(options)
        .await
        .map_err(|error| StartError(format!("listeners.peer: {error}")))?;
    tracing::info!(address = %links.local_addr(), "clustering listener started");
    let announced = advertised.as_ref().unwrap_or(listener);
    if announced.is_loopback()
        && config.cluster.peers.iter().any(|peer| !peer.address.is_loopback())
    {
        tracing::warn!(
            address = %announced,
            "this node advertises a loopback address but has remote peers; set listeners.peer or \
             this node's entry in cluster.peers to an address that they can reach"
        );
    }
    if !is_dialable(&links.local_identity().address) {
        tracing::warn!(
            "listeners.peer is a wildcard address, so nodes that do not list this node cannot \
             connect to it; add this node's address to cluster.peers"
        );
    }
    Ok(links)
}

async fn resolve(address: &Address) -> Result<SocketAddr, StartError> {
    let resolve_error = |reason: String| StartError(format!("listeners.peer {address}: {reason}"));
    let mut addresses = tokio::net::lookup_host(address.to_string())
        .await
        .map_err(|error| resolve_error(error.to_string()))?;
    addresses.next().ok_or_else(|| resolve_error("the host name resolved to no address".into()))
}
