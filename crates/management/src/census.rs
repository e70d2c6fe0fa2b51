//! What the nodes of a cluster say of themselves, put together.
//!
//! A classic queue is what its home says, a quorum queue what its leader says; if two nodes say that
//! they lead, the higher term is right. A node that has not answered is left out: its classic queues
//! are down, and quorum queues have one member less.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::objects::queue::{Queue, QueueKind};
use metadata::state::State;
use model::id::{ConnectionId, NodeId, QueueId};
use smallvec::{SmallVec, smallvec};

use crate::inquiry::Wanted;
use crate::view::connection::{ChannelInfo, ConnectionInfo};
use crate::view::consumer::{ConsumerActivity, ConsumerInfo};
use crate::view::counters::{ChurnCounters, ExchangeCounters, MessageCounters};
use crate::view::node::NodeStats;
use crate::view::part::{ClientPart, ConsumerPart, MemberPart, Part, QueuePart};
use crate::view::queue::{QueueState, QueueStats};

/// See the module head.
#[derive(Debug, Clone, Default)]
pub struct Census {
    /// Queues: all of the topology that were asked for; of one node, those that it keeps or leads.
    pub queues: Sights,
    /// Client connections.
    pub connections: Vec<ConnectionInfo>,
    /// Channels.
    pub channels: Vec<ChannelInfo>,
    /// Whom connections belong to.
    pub clients: BTreeMap<ConnectionId, ClientPart>,
    /// Each node that answered, by name.
    pub nodes: BTreeMap<String, NodeSight>,
}

/// A node, as it says.
#[derive(Debug, Clone, Default)]
pub struct NodeSight {
    /// What happened to messages on it.
    pub messages: MessageCounters,
    /// What its clients did, by virtual host.
    pub vhosts: BTreeMap<String, MessageCounters>,
    /// Comings and goings on it.
    pub churn: ChurnCounters,
    /// The node itself, if that was asked about.
    pub stats: Option<NodeStats>,
}

/// Queues, ascending. They are large and there may be very many, so none is moved once it is here.
#[derive(Debug, Clone, Default)]
pub struct Sights(Vec<(QueueId, QueueSight)>);

impl Sights {
    /// One of them.
    pub fn get(&self, queue: &QueueId) -> Option<&QueueSight> {
        let at = self.0.binary_search_by_key(queue, |(id, _)| *id).ok()?;
        Some(&self.0[at].1)
    }

    /// All of them.
    pub fn values(&self) -> impl ExactSizeIterator<Item = &QueueSight> + Clone {
        self.0.iter().map(|(_, sight)| sight)
    }
}

impl IntoIterator for Sights {
    type Item = (QueueId, QueueSight);
    type IntoIter = std::vec::IntoIter<Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

/// A queue and where it is.
#[derive(Debug, Clone)]
pub struct QueueSight {
    /// What it holds and does; nothing if who knows it does not answer.
    pub stats: QueueStats,
    /// Whether the numbers in `stats` are known. If not, they must not be shown as zeros.
    pub has_stats: bool,
    /// Its consumers whose connection's node has answered.
    pub consumers: Vec<ConsumerInfo>,
    /// Where it is. There are few places and many queues.
    pub place: Arc<Place>,
}

/// Where a queue is; as it is shown.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Place {
    /// The node that keeps it, or leads it; the first of its members if nobody does.
    pub node: String,
    /// The node that leads it; a classic queue's home.
    pub leader: Option<String>,
    /// Nodes that have it.
    pub members: Vec<String>,
    /// Of these, those that answer.
    pub online: Vec<String>,
    /// Whether its leader has answered.
    pub is_led: bool,
    /// How many members have a vote, and how many of these answer.
    pub votes: (usize, usize),
}

/// The names of the cluster's nodes.
#[derive(Debug, Clone)]
pub struct Names {
    own: String,
    all: BTreeMap<NodeId, String>,
}

impl Names {
    /// The name of the node that is asked, and those of all that there are.
    pub fn new(own: String, all: BTreeMap<NodeId, String>) -> Self {
        Self { own, all }
    }

    /// The name of a node. Queues of a node on its own name none.
    pub fn of(&self, node: NodeId) -> &str {
        match self.all.get(&node) {
            Some(name) => name,
            None if node == NodeId(0) => &self.own,
            None => "unknown",
        }
    }

    /// The nodes of that name: the one that has it now, then those that had it before they were wiped.
    pub fn incarnations(&self, name: &str) -> Vec<NodeId> {
        let former = format!("{name} (lost)");
        let lost = self.all.iter().filter(|(_, known)| **known == former).map(|(node, _)| *node);
        self.find(name).into_iter().chain(lost).collect()
    }

    /// The node of that name.
    pub fn find(&self, name: &str) -> Option<NodeId> {
        self.all.iter().find(|(_, known)| *known == name).map(|(node, _)| *node)
    }
}

impl Census {
    /// The consumers of all queues.
    pub fn consumers(&self) -> impl Iterator<Item = &ConsumerInfo> {
        self.queues.values().flat_map(|queue| &queue.consumers)
    }
}

/// Nodes; more than five members are rare.
type Nodes = SmallVec<[NodeId; 5]>;

/// A [`Place`] before its nodes have names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Standing {
    node: NodeId,
    leader: Option<NodeId>,
    members: Nodes,
    online: Nodes,
    is_led: bool,
    votes: (usize, usize),
}

impl Standing {
    fn declared(queue: &Queue) -> Self {
        let members: Nodes = match queue.kind {
            QueueKind::Classic => smallvec![queue.home],
            QueueKind::Quorum => queue.nodes().collect(),
        };
        Self {
            node: members.first().copied().unwrap_or(NodeId(0)),
            leader: members.first().copied(),
            online: members.clone(),
            members,
            is_led: true,
            votes: (1, 1),
        }
    }

    fn named(&self, names: &Names) -> Place {
        let name = |node: &NodeId| names.of(*node).to_owned();
        let sorted = |nodes: &Nodes| {
            let mut nodes: Vec<String> = nodes.iter().map(name).collect();
            nodes.sort_unstable();
            nodes
        };
        Place {
            node: name(&self.node),
            leader: self.leader.as_ref().map(name),
            members: sorted(&self.members),
            online: sorted(&self.online),
            is_led: self.is_led,
            votes: self.votes,
        }
    }
}

/// Puts together what was answered. The first part is that of the node that was asked.
pub fn merge(state: &State, names: &Names, wanted: &Wanted, parts: Vec<Part>) -> Census {
    let mut census = Census::default();
    for part in &parts {
        let (messages, churn, stats) = (part.messages, part.churn, part.node.clone());
        let sight = NodeSight { messages, vhosts: part.vhosts.clone(), churn, stats };
        census.nodes.insert(names.of(part.id).to_owned(), sight);
    }
    let mut homes = BTreeMap::new();
    for part in &parts {
        for client in &part.clients {
            homes.insert(client.id, names.of(part.id));
            census.clients.insert(client.id, client.clone());
        }
        for connection in &part.connections {
            homes.insert(connection.id, names.of(part.id));
            census.clients.insert(
                connection.id,
                ClientPart {
                    id: connection.id,
                    name: connection.name.clone(),
                    peer_host: connection.peer_host.clone(),
                    peer_port: connection.peer_port,
                },
            );
        }
    }
    let mut readers: Vec<Reader<'_>> = parts.iter().map(Reader::new).collect();
    let mut places: BTreeMap<Standing, Arc<Place>> = BTreeMap::new();
    let mut queues = Vec::with_capacity(parts.iter().map(|part| part.queues.len()).sum());
    for queue in asked(state, wanted) {
        let words: Words<'_> = readers.iter_mut().map(|reader| reader.word(queue.id)).collect();
        // Of one node alone nothing is wanted but its own.
        if !wanted.everywhere && words.iter().all(|word| word.claim.is_none()) {
            continue;
        }
        let (kept, standing) = match queue.kind {
            QueueKind::Classic => classic(queue, &words),
            QueueKind::Quorum => quorum(queue, &words),
        };
        let own_state = kept.map(|kept| kept.stats.state).unwrap_or_default();
        let state = state_of(queue.kind, own_state, &standing);
        let kept = kept.or_else(|| last_known(&words).filter(|_| state == QueueState::Minority));
        let has_stats = kept.is_some() || state == QueueState::Running;
        let stats = QueueStats { state, ..kept.map(|kept| kept.stats.clone()).unwrap_or_default() };
        let consumers = kept.map_or(&[][..], |kept| kept.consumers.as_slice());
        let single_active = !consumers.is_empty() && queue.is_single_active();
        let consumer = |consumer: &ConsumerPart| {
            let client = census.clients.get(&consumer.connection)?;
            let home = homes.get(&consumer.connection)?;
            Some(join(queue, consumer, single_active, client, home))
        };
        let consumers = consumers.iter().filter_map(consumer).collect();
        let place = if let Some(place) = places.get(&standing) {
            Arc::clone(place)
        } else {
            let place = Arc::new(standing.named(names));
            Arc::clone(places.entry(standing).or_insert(place))
        };
        queues.push((queue.id, QueueSight { stats, has_stats, consumers, place }));
    }
    census.queues = Sights(queues);
    for part in parts {
        census.connections.extend(part.connections);
        census.channels.extend(part.channels);
    }
    census
}

/// What went through exchanges on all nodes, by virtual host and name.
pub fn exchanges(parts: &[Part]) -> BTreeMap<(String, String), ExchangeCounters> {
    let mut sums: BTreeMap<_, ExchangeCounters> = BTreeMap::new();
    for part in parts.iter().flat_map(|part| &part.exchanges) {
        sums.entry((part.vhost.clone(), part.name.clone())).or_default().add(&part.counters);
    }
    sums
}

/// The queues that were asked about, ascending.
fn asked<'a>(state: &'a State, wanted: &Wanted) -> Box<dyn Iterator<Item = &'a Arc<Queue>> + 'a> {
    match wanted.only {
        _ if !wanted.queues => Box::new(std::iter::empty()),
        Some(queue) => Box::new(state.queue_by_id(QueueId(queue)).into_iter()),
        None => Box::new(state.all_queues()),
    }
}

/// Finds what a node says of one queue after the other; both are in order.
struct Reader<'a> {
    node: NodeId,
    queues: &'a [QueuePart],
    leaderless: &'a [QueuePart],
    members: &'a [MemberPart],
}

/// What a node says of a queue.
struct Word<'a> {
    node: NodeId,
    /// It keeps or leads it.
    claim: Option<&'a QueuePart>,
    /// The state of its replica, if that has no leader.
    leaderless: Option<&'a QueuePart>,
    /// It has a member of it.
    seat: Option<&'a MemberPart>,
}

/// What all nodes say of it, the one that was asked first.
type Words<'a> = SmallVec<[Word<'a>; 5]>;

impl<'a> Reader<'a> {
    fn new(part: &'a Part) -> Self {
        Self {
            node: part.id,
            queues: &part.queues,
            leaderless: &part.leaderless,
            members: &part.members,
        }
    }

    /// Later queues are asked for later.
    fn word(&mut self, queue: QueueId) -> Word<'a> {
        Word {
            node: self.node,
            claim: next(&mut self.queues, queue, |one| one.id),
            leaderless: next(&mut self.leaderless, queue, |one| one.id),
            seat: next(&mut self.members, queue, |one| one.queue),
        }
    }
}

fn next<'a, T>(rest: &mut &'a [T], queue: QueueId, id: fn(&T) -> QueueId) -> Option<&'a T> {
    while let Some((first, others)) = rest.split_first() {
        if id(first) > queue {
            return None;
        }
        *rest = others;
        if id(first) == queue {
            return Some(first);
        }
    }
    None
}

/// The most advanced replica of a quorum queue that has no leader.
fn last_known<'a>(words: &Words<'a>) -> Option<&'a QueuePart> {
    words.iter().filter_map(|word| word.leaderless).max_by_key(|replica| {
        let counters = &replica.stats.counters;
        counters.publish + counters.deliver_get() + counters.ack
    })
}

fn classic<'a>(queue: &Queue, words: &Words<'a>) -> (Option<&'a QueuePart>, Standing) {
    // A queue of a node on its own names no home.
    let home = words.iter().find(|word| word.node == queue.home);
    let home = home.or_else(|| words.first().filter(|_| queue.home == NodeId(0)));
    // A running node does not necessarily serve the named journal that it served last.
    let home = home.filter(|home| queue.journal.is_none() || home.claim.is_some());
    let mut standing = Standing::declared(queue);
    if home.is_none() {
        standing.online.clear();
        standing.is_led = false;
        standing.votes = (1, 0);
    }
    (home.and_then(|home| home.claim), standing)
}

fn quorum<'a>(queue: &Queue, words: &Words<'a>) -> (Option<&'a QueuePart>, Standing) {
    let claims = words.iter().filter_map(|word| Some((word.node, word.claim?)));
    let leading = claims.max_by_key(|(_, claim)| claim.term);
    let (voters, learners): (Nodes, &[NodeId]) = match leading {
        Some((_, claim)) if !claim.voters.is_empty() => {
            (SmallVec::from_slice(&claim.voters), &claim.learners)
        }
        _ => (queue.nodes().collect(), &[]),
    };
    let is_online =
        |node: &NodeId| words.iter().any(|word| word.node == *node && word.seat.is_some());
    let rumour = || {
        let seats = words.iter().filter_map(|word| word.seat);
        let known = seats.filter(|seat| seat.leader != NodeId(0));
        known.max_by_key(|seat| seat.term).map(|seat| seat.leader)
    };
    let leader = leading.map(|(node, _)| node).or_else(rumour);
    let votes = (voters.len(), voters.iter().filter(|node| is_online(node)).count());
    let mut members = voters;
    members.extend_from_slice(learners);
    let standing = Standing {
        node: leader.or_else(|| queue.nodes().next()).unwrap_or(NodeId(0)),
        leader,
        online: members.iter().copied().filter(is_online).collect(),
        members,
        is_led: leading.is_some(),
        votes,
    };
    (leading.map(|(_, claim)| claim), standing)
}

/// RabbitMQ's rules: without a majority a quorum queue is in minority, without anybody, or with a
/// majority and no leader, it is down.
fn state_of(kind: QueueKind, own: QueueState, standing: &Standing) -> QueueState {
    let (members, online) = (standing.members.len(), standing.online.len());
    match kind {
        QueueKind::Classic if standing.is_led => own,
        QueueKind::Classic => QueueState::Down,
        QueueKind::Quorum if online == 0 => QueueState::Down,
        QueueKind::Quorum if online < members / 2 + 1 => QueueState::Minority,
        QueueKind::Quorum if !standing.is_led => QueueState::Down,
        QueueKind::Quorum => own,
    }
}

fn join(
    queue: &Queue,
    consumer: &ConsumerPart,
    single_active: bool,
    client: &ClientPart,
    node: &str,
) -> ConsumerInfo {
    ConsumerInfo {
        tag: consumer.tag.clone(),
        vhost: queue.vhost.to_string(),
        queue: queue.name.to_string(),
        ack_required: consumer.ack_required,
        exclusive: consumer.exclusive,
        prefetch_count: consumer.prefetch_count,
        arguments: consumer.arguments.clone(),
        activity: match (single_active, consumer.has_turn) {
            _ if consumer.timed_out => ConsumerActivity::TimedOut,
            (false, _) => ConsumerActivity::Up,
            (true, true) => ConsumerActivity::SingleActive,
            (true, false) => ConsumerActivity::Waiting,
        },
        timeout_ms: consumer.timeout_ms,
        node: node.to_owned(),
        channel: consumer.channel,
        connection_name: client.name.clone(),
        peer_host: client.peer_host.clone(),
        peer_port: client.peer_port,
        user: consumer.user.clone(),
    }
}
