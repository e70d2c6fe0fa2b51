//! Starts the local member of the metadata group and the peer links.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cluster::admission::HandshakeInfo;
use cluster::controller::ClusterController;
use cluster::discovered_peers::is_dialable;
use cluster::dns_discovery::DnsDiscovery;
use cluster::identity::IdentityStore;
use cluster::metadata_replica::MetadataReplica;
use cluster::metadata_store::MetadataStore;
use cluster::transport::PeerTransport;
use cluster::{METADATA_GROUP, MetadataGroup, PeerDispatcher, resync};
use config::Config;
use metadata::boot::{self, Bootstrap, DefaultUser};
use metadata::command::Command;
use metadata::objects::queue::QueueKind;
use metadata::objects::vhost::Vhost;
use model::address::Address;
use peer::identity::Identity;
use peer::links::Links;
use peer::options::{DEFAULT_MAX_QUEUE_BYTES, Options};
use peer::secret::Secret;
use runtime::critical_task::spawn_critical;
use tokio::sync::{Notify, watch};

use crate::platform::ServiceState;
use crate::start::local_metadata::LocalMetadata;
use crate::start::{
    ClusterComponents, OpenedStorage, StartError, highest_seq, integrity, interrupted,
};

/// How long the only voter waits for its own election and registration. If the disk is too full for
/// them, the node starts anyway so that consumers can free space.
const SOLE_ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Lower bound on the interval between lease checks, reached when a lease is about to expire.
const MIN_LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
const MAX_LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Replays the metadata that this node knows to be committed and starts connecting to its peers.
///
/// # Errors
/// Fails if the local metadata replica is corrupt, or the peer listener cannot be bound or is needed
/// but not configured.
#[expect(clippy::too_many_lines, reason = "one sequence of dependent steps")]
pub(super) async fn join(
    opened: &OpenedStorage,
    local: LocalMetadata,
) -> Result<ClusterComponents, StartError> {
    let config = &opened.config;
    let formed = opened.cluster_id.is_some();
    let LocalMetadata { kv, stored, log } = local;
    let transport = PeerTransport::default();
    let (metadata_store, router) =
        opened.metadata_store(Arc::clone(&kv), stored, transport.clone());
    let proposer = Arc::clone(&metadata_store.local_node.proposer);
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
    let discovery = &config.cluster.discovery;
    // Without addresses, an operator has chosen to start without the other nodes.
    let size = if discovery.addresses.is_empty() { 0 } else { discovery.size };
    let group = MetadataGroup {
        identity: IdentityStore::open(&config.data_dir)?,
        configured_peers: config.cluster.peers.iter().map(|peer| peer.name.clone()).collect(),
        discovery: DnsDiscovery::new(discovery.addresses.clone(), size),
        proposer: Arc::clone(&proposer),
        replica,
        changed,
        started: tokio::sync::Mutex::new(false),
        formed: AtomicBool::new(formed),
        membership_change: tokio::sync::Mutex::default(),
    };
    let subsystems = opened.subsystems(group, Arc::clone(&router));
    let cluster = Arc::clone(&subsystems.cluster);
    crate::second_cluster::load(&config.data_dir, &cluster)
        .map_err(|error| StartError(format!("data_dir {}: {error}", config.data_dir.display())))?;
    let last_move = log.as_ref().and_then(|log| interrupted::find_last_move(opened, log));
    if let Some(log) = log {
        cluster.start_metadata_group(log).await.map_err(StartError::new)?;
    }
    let state = router.state();
    let is_only_voter = cluster.is_only_voter();
    // Any other node may have missed changes, and waits for the controller to confirm its number.
    let local_record =
        state.node(opened.local.node).filter(|_| is_only_voter && state.is_bootstrapped());
    let (number_sender, number) = watch::channel(local_record.map(|node| node.number));

    if let Some(listener) = &config.listeners.peer
        && !config.cluster.secret.is_empty()
    {
        transport.set_links(bind_peer_listener(opened, listener, cluster.handshake_info()).await?);
    } else if !is_only_voter {
        return Err(StartError(format!(
            "data_dir {} belongs to a cluster with other nodes; set cluster.secret, listeners.peer \
             and cluster.peers, or run `leveret recover-metadata --from-this-node` if those nodes \
             are lost",
            config.data_dir.display()
        )));
    }
    let links = transport.links();
    let address = links.map_or_default(|links| links.local_identity().address.clone());
    let dispatcher = Arc::new(PeerDispatcher(Arc::downgrade(&cluster)));
    let proposer_loop = Arc::clone(&proposer).run(Arc::clone(&dispatcher));
    let controller = ClusterController {
        cluster: Arc::clone(&cluster),
        metadata: Arc::clone(&metadata_store),
        observer: Arc::clone(&subsystems) as _,
        address,
        role: config.node.role,
        zone: config.node.zone.as_deref().map(Into::into),
        bootstrap: bootstrap_commands(config),
        node_number: number_sender,
        registration_persisted: parking_lot::Mutex::new(false),
        last_logged_reason: parking_lot::Mutex::default(),
    };
    if formed {
        // This must be the first command of this boot, because it cleans up after the previous
        // boot.
        metadata_store.submit_detached(controller.registration());
    }
    let mut tasks = vec![
        spawn_critical("metadata proposer", &opened.failed_sender, proposer_loop),
        spawn_critical("cluster clock", &opened.failed_sender, Arc::clone(&cluster).keep_time()),
        spawn_critical(
            "peer positions",
            &opened.failed_sender,
            Arc::clone(&opened.rollback).save_reports(),
        ),
        spawn_critical("read lease", &opened.failed_sender, Arc::clone(&cluster).hold_read_lease()),
        spawn_critical(
            "link probes",
            &opened.failed_sender,
            Arc::clone(&cluster).detect_broken_links(),
        ),
        spawn_critical(
            "metadata store",
            &opened.failed_sender,
            Arc::clone(&metadata_store).save_changes(),
        ),
        spawn_critical(
            "lease expiry",
            &opened.failed_sender,
            expire_leases(Arc::clone(&metadata_store)),
        ),
    ];
    if is_only_voter {
        elect_sole_voter(opened, &controller).await?;
    }
    if let Some(links) = links {
        links.serve(dispatcher);
    }
    if opened.identity.needs_resync() {
        opened.platform.notify(ServiceState::WaitingForCluster);
        let limits = &opened.resource_limits;
        let memory = runtime::memory::MemoryBudget::new(limits.memory_limit);
        let sockets =
            runtime::sockets::SocketBudget::new(limits.open_files, memory.handshakes.clone());
        let has_lost_data = opened.identity.resync;
        let highest = highest_seq(&opened.recovery, METADATA_GROUP.keyspace());
        let unavailable = crate::listeners::serve_unavailable(
            config,
            opened.platform,
            sockets,
            resync::STATUS_MESSAGE,
        );
        tokio::select! {
            result = cluster.resync(highest, has_lost_data) => result.map_err(StartError::new)?,
            error = unavailable => {
                return Err(StartError(error));
            }
            error = opened.wait_for_failure() => return Err(error),
        }
        if has_lost_data {
            let (state, local_id) = (metadata_store.state(), opened.local.node);
            integrity::withdraw_repaired_loss(&config.data_dir, &state, local_id).await;
        }
    }
    if formed {
        interrupted::settle(opened, &controller, last_move).await?;
    }
    tasks.push(spawn_critical("cluster controller", &opened.failed_sender, controller.run()));
    Ok(ClusterComponents { kv, router, metadata_store, subsystems, number, tasks })
}

/// Elects the only voter and registers its boot.
async fn elect_sole_voter(
    opened: &OpenedStorage,
    controller: &ClusterController,
) -> Result<(), StartError> {
    tokio::select! {
        () = controller.elect_sole_voter() => {}
        () = tokio::time::sleep(SOLE_ELECTION_TIMEOUT) => {
            tracing::warn!("the journal is slow or full; metadata changes are delayed");
        }
        error = opened.wait_for_failure() => return Err(error),
    }
    Ok(())
}

/// Expires lock leases. Has an effect only while this node leads the metadata Raft group.
async fn expire_leases(metadata_store: Arc<MetadataStore>) {
    loop {
        let next = metadata_store.expire_leases().unwrap_or(MAX_LEASE_CHECK_INTERVAL);
        tokio::time::sleep(next.clamp(MIN_LEASE_CHECK_INTERVAL, MAX_LEASE_CHECK_INTERVAL)).await;
    }
}

async fn bind_peer_listener(
    opened: &OpenedStorage,
    listener: &Address,
    info: HandshakeInfo,
) -> Result<Arc<Links>, StartError> {
    let config = &opened.config;
    let advertised = &config.cluster.advertised;
    let peers = config.cluster.peers.iter();
    let options = Options {
        identity: Identity {
            name: config.node.name.as_str().into(),
            id: opened.local.node,
            boot: opened.local.boot,
            address: advertised.as_ref().map_or_default(Address::to_string),
            handshake_info: info.encode(),
        },
        cluster: config.cluster.name.as_str().into(),
        secret: Secret::new(config.cluster.secret.as_bytes())
            .with_accepted(config.cluster.accepted_secret.as_bytes()),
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

/// Returns the commands that create the default virtual host and user on the first boot.
fn bootstrap_commands(config: &Config) -> Vec<Command> {
    let defaults = &config.first_boot;
    let password = defaults.password.as_bytes();
    let user = defaults.user.as_deref().map(|name| {
        let (hashing_algorithm, password_hash) =
            auth::password::hash_blocking(config.auth.backends.password_hashing, password);
        let tags = vec!["administrator".to_owned()];
        DefaultUser { name: name.into(), password_hash, hashing_algorithm, tags }
    });
    let internal_cluster_id = Some(format!("leveret-cluster-id-{:032x}", rand::random::<u128>()));
    let vhost = defaults.vhost.as_str().into();
    let mut commands = vec![Command::Bootstrap(Bootstrap { vhost, user, internal_cluster_id })];
    if config.default_queue_type != QueueKind::Classic {
        let default_queue_type = Some(config.default_queue_type.as_str().to_owned());
        let vhost = boot::default_vhost(defaults.vhost.as_str().into());
        commands.push(Command::PutVhost(Vhost { default_queue_type, ..vhost }));
    }
    commands
}
