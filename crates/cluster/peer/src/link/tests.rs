use std::collections::BTreeMap;

use bytes::Bytes;
use model::id::NodeId;
use proptest::prelude::*;

use super::*;
use crate::identity::Identity;

const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

fn process(id: u64, boot: u64, instance: u64) -> Arc<ProcessIdentity> {
    let (name, address) = ("peer".into(), "peer:1".to_owned());
    let identity = Identity { name, id: NodeId(id), boot, address, handshake_info: Bytes::new() };
    Arc::new(ProcessIdentity { identity, instance })
}

/// A link with a simulated clock.
struct Fixture {
    link: Link,
    now: Instant,
}

impl Fixture {
    /// Creates a link with its first dial in progress.
    fn new() -> Self {
        let now = Instant::now();
        let mut fixture = Self { link: Link::new(SILENCE_TIMEOUT, 0, now), now };
        assert_eq!(fixture.step(Event::Tick), [Effect::Dial]);
        fixture
    }

    /// Creates a link that is up.
    fn up(process: &Arc<ProcessIdentity>) -> Self {
        let mut fixture = Self::new();
        assert_eq!(fixture.connect(Side::Inbound, process), []);
        assert_eq!(fixture.connect(Side::Outbound, process), [Effect::Up(Arc::clone(process))]);
        fixture
    }

    fn step(&mut self, event: Event) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.link.step(self.now, event, &mut effects);
        effects
    }

    fn connect(&mut self, side: Side, process: &Arc<ProcessIdentity>) -> Vec<Effect> {
        self.connect_with_session(1, side, process)
    }

    fn connect_with_session(
        &mut self,
        session: u64,
        side: Side,
        process: &Arc<ProcessIdentity>,
    ) -> Vec<Effect> {
        self.link.validate_connection(process, session).expect("connection is valid");
        self.step(Event::Connected { side, process: Arc::clone(process), session })
    }

    /// Advances the clock, stopping at the first tick with an effect other than a ping.
    fn advance(&mut self, time: Duration) -> Vec<Effect> {
        let end = self.now + time;
        while self.link.wake_at() <= end {
            self.now = self.now.max(self.link.wake_at());
            let effects = self.step(Event::Tick);
            if effects.iter().any(|effect| !matches!(effect, Effect::Ping(_))) {
                return effects;
            }
        }
        self.now = end;
        Vec::new()
    }
}

#[test]
fn a_dead_process_is_down_when_the_redial_is_refused() {
    let peer = process(1, 1, 1);
    let mut fixture = Fixture::up(&peer);
    let lost = fixture.step(Event::Lost { side: Side::Inbound });
    assert_eq!(lost, [Effect::Close(Side::Outbound), Effect::Dial]);
    // The link closed the outbound side itself, so this event is ignored.
    assert_eq!(fixture.step(Event::Lost { side: Side::Outbound }), []);
    let failed = fixture.step(Event::DialFailed(DialFailure::Refused));
    assert_eq!(failed, [Effect::Down(peer, DisconnectReason::Refused)]);
    // Redials use capped exponential backoff.
    let mut backoffs = Vec::new();
    for _ in 0..7 {
        let start = fixture.now;
        assert_eq!(fixture.advance(Duration::from_mins(1)), [Effect::Dial]);
        backoffs.push((fixture.now - start).as_millis());
        assert_eq!(fixture.step(Event::DialFailed(DialFailure::Refused)), []);
    }
    assert_eq!(backoffs, [100, 200, 400, 800, 1600, 2000, 2000]);
}

#[test]
fn reconnect_requires_both_directions() {
    let peer = process(1, 1, 1);
    let mut fixture = Fixture::up(&peer);
    fixture.step(Event::Lost { side: Side::Outbound });
    assert_eq!(fixture.connect(Side::Outbound, &peer), []);
    // Pongs arrive, but the peer never dials back.
    let mut effects = Vec::new();
    while effects.is_empty() {
        effects = fixture.advance(SILENCE_TIMEOUT / 8);
        fixture.link.on_received(Side::Outbound, fixture.now);
    }
    assert_eq!(effects[0], Effect::Down(Arc::clone(&peer), DisconnectReason::Unreachable));
    assert_eq!(fixture.connect(Side::Inbound, &peer), [Effect::Up(peer)]);
}

#[test]
fn successful_reconnect_reports_reset() {
    let peer = process(1, 1, 1);
    let mut fixture = Fixture::up(&peer);
    fixture.step(Event::Lost { side: Side::Outbound });
    assert_eq!(fixture.connect(Side::Inbound, &peer), []);
    let up = fixture.connect(Side::Outbound, &peer);
    assert_eq!(up, [Effect::Down(Arc::clone(&peer), DisconnectReason::Reset), Effect::Up(peer)]);
}

#[test]
fn new_inbound_connection_closes_existing_connections() {
    let peer = process(1, 1, 1);
    let mut fixture = Fixture::up(&peer);
    let effects = fixture.connect(Side::Inbound, &peer);
    assert_eq!(
        effects,
        [Effect::Close(Side::Outbound), Effect::Close(Side::Inbound), Effect::Dial]
    );
}

#[test]
fn connections_of_different_sessions_do_not_pair() {
    let peer = process(1, 1, 1);
    let mut fixture = Fixture::up(&peer);
    let session = fixture.link.session();
    fixture.step(Event::Lost { side: Side::Inbound });
    assert_eq!(fixture.link.session(), session + 1, "a session has ended");
    // The peer accepts the redial, then ends its session and dials. Its new connection arrives
    // before the close of the redialed connection.
    assert_eq!(fixture.connect_with_session(1, Side::Outbound, &peer), []);
    let effects = fixture.connect_with_session(2, Side::Inbound, &peer);
    assert_eq!(effects, [Effect::Close(Side::Outbound), Effect::Dial]);
    let result = fixture.link.validate_connection(&peer, 1).map_err(|refusal| refusal.reason);
    assert_eq!(result, Err(Reason::StaleSession));
    assert_eq!(fixture.step(Event::DialFailed(DialFailure::Superseded)), []);
    assert_eq!(fixture.advance(MAX_BACKOFF), [Effect::Dial]);
    let up = fixture.connect_with_session(2, Side::Outbound, &peer);
    assert_eq!(up, [Effect::Down(Arc::clone(&peer), DisconnectReason::Reset), Effect::Up(peer)]);
    assert_eq!(fixture.link.session(), session + 1);
}

#[test]
fn later_boot_replaces_connected_process() {
    let (old, new) = (process(1, 1, 1), process(1, 2, 2));
    let mut fixture = Fixture::up(&old);
    let effects = fixture.connect(Side::Inbound, &new);
    let closed = [Effect::Close(Side::Outbound), Effect::Close(Side::Inbound)];
    assert_eq!(effects[..2], closed);
    assert_eq!(effects[2..], [Effect::Down(old, DisconnectReason::Restarted), Effect::Dial]);
    assert_eq!(fixture.connect(Side::Outbound, &new), [Effect::Up(new)]);
}

#[test]
fn conflicting_identity_is_refused_until_disconnect() {
    let (old, wiped) = (process(1, 5, 1), process(2, 1, 2));
    let mut fixture = Fixture::up(&old);
    let validate = |fixture: &Fixture, process: &ProcessIdentity| {
        fixture.link.validate_connection(process, 1).map_err(|refusal| refusal.reason)
    };
    assert_eq!(validate(&fixture, &wiped), Err(Reason::NameTaken));
    assert_eq!(validate(&fixture, &process(1, 5, 2)), Err(Reason::DuplicateIdentity));
    assert_eq!(validate(&fixture, &process(1, 4, 2)), Err(Reason::StaleBoot));
    fixture.step(Event::Lost { side: Side::Inbound });
    assert_eq!(
        fixture.connect(Side::Inbound, &wiped),
        [Effect::Down(old, DisconnectReason::Restarted)]
    );
    assert_eq!(fixture.connect(Side::Outbound, &wiped), [Effect::Up(wiped)]);
}

#[test]
fn either_side_times_out_after_three_pings() {
    for silent in Side::BOTH {
        let peer = process(1, 1, 1);
        let mut fixture = Fixture::up(&peer);
        let start = fixture.now;
        let mut pings = 0;
        let down = loop {
            fixture.now = fixture.link.wake_at();
            let effects = fixture.step(Event::Tick);
            let active = Side::BOTH.into_iter().find(|side| *side != silent).unwrap();
            fixture.link.on_received(active, fixture.now);
            pings += effects.iter().filter(|effect| **effect == Effect::Ping(silent)).count();
            if let Some(Effect::Down(_, reason)) = effects.last() {
                break *reason;
            }
        };
        // Pings are sent at 1/4, 1/2 and 3/4 of the timeout.
        assert_eq!((down, pings), (DisconnectReason::TimedOut, 3));
        assert_eq!(fixture.now - start, SILENCE_TIMEOUT);
        assert_eq!(fixture.advance(Duration::from_secs(1)), [Effect::Dial]);
    }
}

#[test]
fn receiver_of_a_long_transfer_keeps_pinging() {
    let mut fixture = Fixture::up(&process(1, 1, 1));
    for _ in 0..20 {
        // Data arrives just before the local ping is due.
        fixture.now = fixture.link.wake_at().checked_sub(SILENCE_TIMEOUT / 20).unwrap();
        fixture.link.on_received(Side::Inbound, fixture.now);
        fixture.now = fixture.link.wake_at();
        assert_eq!(fixture.step(Event::Tick), Side::BOTH.map(Effect::Ping));
        fixture.link.on_received(Side::Outbound, fixture.now);
    }
}

#[test]
fn local_stall_restarts_silence_timeout() {
    let peer = process(1, 1, 1);
    let mut fixture = Fixture::up(&peer);
    // The process stalls for a minute.
    fixture.now += Duration::from_mins(1);
    assert_eq!(
        fixture.step(Event::Tick),
        [Effect::Ping(Side::Outbound), Effect::Ping(Side::Inbound)]
    );
    // A peer that died during the stall is still detected.
    let start = fixture.now;
    let effects = fixture.advance(Duration::from_mins(1));
    assert_eq!(effects.last(), Some(&Effect::Down(peer, DisconnectReason::TimedOut)));
    assert_eq!(fixture.now - start, SILENCE_TIMEOUT);
}

#[test]
fn repeated_stalls_still_time_out() {
    let mut fixture = Fixture::up(&process(1, 1, 1));
    let mut ticks = 0;
    while fixture.link.connected_peer().is_some() {
        fixture.now = fixture.link.wake_at() + SILENCE_TIMEOUT;
        fixture.step(Event::Tick);
        ticks += 1;
    }
    assert_eq!(ticks, MAX_LATE_TICKS + 1);
}

#[test]
fn removal_closes_connections_and_reports_down() {
    let peer = process(1, 1, 1);
    let mut fixture = Fixture::up(&peer);
    let effects = fixture.step(Event::Removed);
    let closed = [Effect::Close(Side::Outbound), Effect::Close(Side::Inbound)];
    assert_eq!(effects[..2], closed);
    assert_eq!(effects[2..], [Effect::Down(peer, DisconnectReason::Removed)]);
}

#[test]
fn unreachable_peer_is_reported_terminated_once_confirmed() {
    let (peer, new) = (process(1, 1, 1), process(1, 2, 2));
    let refused = || Event::DialFailed(DialFailure::Refused);
    let unreachable_peer = || {
        let mut fixture = Fixture::up(&peer);
        fixture.step(Event::Lost { side: Side::Inbound });
        // A dying process accepted the connection, or the host is partitioned.
        let failed = fixture.step(Event::DialFailed(DialFailure::Other));
        assert_eq!(failed, [Effect::Down(Arc::clone(&peer), DisconnectReason::Unreachable)]);
        assert_eq!(fixture.advance(MAX_BACKOFF), [Effect::Dial]);
        fixture
    };
    // The port now refuses connections.
    let mut fixture = unreachable_peer();
    assert_eq!(fixture.step(Event::DialFailed(DialFailure::Other)), []);
    assert_eq!(fixture.advance(MAX_BACKOFF), [Effect::Dial]);
    assert_eq!(fixture.step(refused()), [Effect::Terminated(Arc::clone(&peer))]);
    assert_eq!(fixture.advance(MAX_BACKOFF), [Effect::Dial]);
    assert_eq!(fixture.step(refused()), [], "termination is reported once");
    // A new process connects.
    let mut fixture = unreachable_peer();
    assert_eq!(fixture.connect(Side::Inbound, &new), [Effect::Terminated(Arc::clone(&peer))]);
    assert_eq!(fixture.connect(Side::Outbound, &new), [Effect::Up(Arc::clone(&new))]);
    // A one-way connection to the same process does not suppress the report.
    let mut fixture = unreachable_peer();
    assert_eq!(fixture.connect(Side::Outbound, &peer), []);
    assert_eq!(fixture.step(Event::Lost { side: Side::Outbound }), []);
    assert_eq!(fixture.advance(MAX_BACKOFF), [Effect::Dial]);
    assert_eq!(fixture.step(refused()), [Effect::Terminated(Arc::clone(&peer))]);
    // Once the same process is up again, the earlier outage causes no report.
    let mut fixture = unreachable_peer();
    assert_eq!(fixture.connect(Side::Outbound, &peer), []);
    assert_eq!(fixture.connect(Side::Inbound, &peer), [Effect::Up(Arc::clone(&peer))]);
    fixture.step(Event::Lost { side: Side::Inbound });
    assert_eq!(fixture.step(refused()), [Effect::Down(peer, DisconnectReason::Refused)]);
}

/// Two nodes on a faulty network, with time in milliseconds.
struct Simulation {
    base: Instant,
    now: u64,
    nodes: [SimNode; 2],
    /// Pending events, keyed by time and insertion order.
    queue: BTreeMap<(u64, u64), NetworkEvent>,
    counter: u64,
    /// Whether all packets are dropped.
    partitioned: bool,
    delays: Vec<u64>,
}

struct SimNode {
    link: Link,
    process: Arc<ProcessIdentity>,
    /// The connection ID of each side, if connected.
    sides: [Option<u64>; 2],
    reported_up: bool,
}

#[derive(Debug)]
enum NetworkEvent {
    /// A dial reaches the acceptor.
    DialArrived {
        dialer: usize,
        connection: u64,
        session: u64,
    },
    /// The welcome reaches the dialer.
    Welcome {
        dialer: usize,
        connection: u64,
        session: u64,
    },
    TimedOut {
        dialer: usize,
        connection: u64,
    },
    /// A node notices that a connection has closed.
    Closed {
        node: usize,
        connection: u64,
    },
    Ping {
        node: usize,
        connection: u64,
    },
    Pong {
        node: usize,
        connection: u64,
    },
}

impl Simulation {
    fn new(delays: Vec<u64>) -> Self {
        let base = Instant::now();
        let node = |id| SimNode {
            link: Link::new(SILENCE_TIMEOUT, 0, base),
            process: process(id, 1, id),
            sides: [None, None],
            reported_up: false,
        };
        Self {
            base,
            now: 0,
            nodes: [node(0), node(1)],
            queue: BTreeMap::new(),
            counter: 0,
            partitioned: false,
            delays,
        }
    }

    fn schedule(&mut self, network_event: NetworkEvent) {
        self.counter += 1;
        let delay = self.delays[usize::try_from(self.counter).unwrap() % self.delays.len()];
        self.schedule_at(self.now + delay, network_event);
    }

    fn schedule_at(&mut self, time: u64, network_event: NetworkEvent) {
        self.counter += 1;
        self.queue.insert((time, self.counter), network_event);
    }

    fn side_of(&self, node: usize, connection: u64) -> Option<Side> {
        Side::BOTH
            .into_iter()
            .find(|side| self.nodes[node].sides[*side as usize] == Some(connection))
    }

    fn step(&mut self, node: usize, event: Event, new: Option<(Side, u64)>) {
        let now = self.base + Duration::from_millis(self.now);
        let mut effects = Vec::new();
        self.nodes[node].link.step(now, event, &mut effects);
        for effect in &effects {
            if let Effect::Close(side) = effect {
                let closed = self.nodes[node].sides[*side as usize].take();
                let connection = closed.expect("only open connections are closed");
                self.schedule(NetworkEvent::Closed { node: 1 - node, connection });
            }
        }
        if let Some((side, connection)) = new {
            let before = self.nodes[node].sides[side as usize].replace(connection);
            assert_eq!(before, None, "the previous connection was closed");
        }
        for effect in effects {
            match effect {
                Effect::Close(_) => {}
                Effect::Dial => {
                    self.counter += 1;
                    let connection = self.counter;
                    let session = self.nodes[node].link.session();
                    self.schedule(NetworkEvent::DialArrived { dialer: node, connection, session });
                    let deadline = self.now + 2000;
                    self.schedule_at(deadline, NetworkEvent::TimedOut { dialer: node, connection });
                }
                Effect::Ping(side) => {
                    let connection =
                        self.nodes[node].sides[side as usize].expect("connection is open");
                    self.schedule(NetworkEvent::Ping { node: 1 - node, connection });
                }
                Effect::Up(process) => {
                    assert!(!std::mem::replace(&mut self.nodes[node].reported_up, true));
                    assert_eq!(process, self.nodes[1 - node].process);
                }
                Effect::Down(..) => {
                    assert!(std::mem::take(&mut self.nodes[node].reported_up));
                }
                Effect::Terminated(_) => panic!("neither process terminates"),
            }
        }
    }

    fn deliver(&mut self, network_event: &NetworkEvent, pending: &mut [Option<u64>; 2]) {
        match *network_event {
            NetworkEvent::DialArrived { dialer, connection, session } if !self.partitioned => {
                let (node, process) = (1 - dialer, Arc::clone(&self.nodes[dialer].process));
                if self.nodes[node].link.validate_connection(&process, session).is_err() {
                    self.schedule(NetworkEvent::Closed { node: dialer, connection });
                    return;
                }
                let event = Event::Connected { side: Side::Inbound, process, session };
                self.step(node, event, Some((Side::Inbound, connection)));
                let session = self.nodes[node].link.session();
                self.schedule(NetworkEvent::Welcome { dialer, connection, session });
            }
            NetworkEvent::Welcome { dialer, connection, session }
                if !self.partitioned && pending[dialer] == Some(connection) =>
            {
                pending[dialer] = None;
                let process = Arc::clone(&self.nodes[1 - dialer].process);
                if self.nodes[dialer].link.validate_connection(&process, session).is_err() {
                    self.step(dialer, Event::DialFailed(DialFailure::Superseded), None);
                    self.schedule(NetworkEvent::Closed { node: 1 - dialer, connection });
                    return;
                }
                let event = Event::Connected { side: Side::Outbound, process, session };
                self.step(dialer, event, Some((Side::Outbound, connection)));
            }
            NetworkEvent::TimedOut { dialer, connection }
                if pending[dialer] == Some(connection) =>
            {
                pending[dialer] = None;
                self.step(dialer, Event::DialFailed(DialFailure::Other), None);
                self.schedule(NetworkEvent::Closed { node: 1 - dialer, connection });
            }
            NetworkEvent::Closed { node, connection } if !self.partitioned => {
                if let Some(side) = self.side_of(node, connection) {
                    self.nodes[node].sides[side as usize] = None;
                    self.step(node, Event::Lost { side }, None);
                } else if pending[node] == Some(connection) {
                    pending[node] = None;
                    self.step(node, Event::DialFailed(DialFailure::Other), None);
                }
            }
            NetworkEvent::Ping { node, connection } | NetworkEvent::Pong { node, connection }
                if !self.partitioned =>
            {
                if let Some(side) = self.side_of(node, connection) {
                    let now = self.base + Duration::from_millis(self.now);
                    self.nodes[node].link.on_received(side, now);
                    if let NetworkEvent::Ping { .. } = network_event {
                        self.schedule(NetworkEvent::Pong { node: 1 - node, connection });
                    }
                } else if pending[node] != Some(connection) {
                    // Data on a closed connection triggers a reset.
                    self.schedule(NetworkEvent::Closed { node: 1 - node, connection });
                }
            }
            // Dropped by the partition, or obsolete.
            _ => {}
        }
    }

    /// Runs the simulation up to `until`. `pending` holds each node's dial in progress.
    fn run(&mut self, until: u64, pending: &mut [Option<u64>; 2]) {
        loop {
            let ticks = [0, 1].map(|node: usize| {
                let wake = self.nodes[node].link.wake_at().saturating_duration_since(self.base);
                u64::try_from(wake.as_micros().div_ceil(1000)).unwrap().max(self.now)
            });
            let tick = ticks[0].min(ticks[1]);
            let next = self.queue.keys().next().map_or(u64::MAX, |(time, _)| *time);
            if tick.min(next) > until {
                self.now = until;
                return;
            }
            self.now = tick.min(next);
            let counter_before = self.counter;
            if next <= tick {
                let (_, network_event) = self.queue.pop_first().unwrap();
                self.deliver(&network_event, pending);
            } else {
                self.step(usize::from(ticks[1] < ticks[0]), Event::Tick, None);
            }
            // Record the dials started in this step.
            for ((_, counter), network_event) in &self.queue {
                if let NetworkEvent::TimedOut { dialer, connection } = network_event
                    && *counter > counter_before
                {
                    pending[*dialer] = Some(*connection);
                }
            }
        }
    }

    /// Breaks a connection. Each end notices after its own delay.
    fn break_connection(&mut self, node: usize, side: Side) {
        if let Some(connection) = self.nodes[node].sides[side as usize] {
            self.schedule(NetworkEvent::Closed { node, connection });
            self.schedule(NetworkEvent::Closed { node: 1 - node, connection });
        }
    }
}

#[derive(Debug, Clone)]
enum Fault {
    Break(usize, bool),
    Partition,
    Heal,
}

proptest! {
    // Rare interleavings matter, and a case takes only about 0.1 ms.
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// Once faults stop, both ends eventually come up and stay up.
    #[test]
    fn link_recovers_after_faults(
        delays in prop::collection::vec(1..150u64, 1..12),
        faults in prop::collection::vec(
            (0..3000u64, prop_oneof![
                4 => (0..2usize, any::<bool>()).prop_map(|(node, side)| Fault::Break(node, side)),
                1 => Just(Fault::Partition),
                1 => Just(Fault::Heal),
            ]),
            0..30,
        ),
    ) {
        let mut sim = Simulation::new(delays);
        let mut pending = [None, None];
        for (pause, fault) in faults {
            sim.run(sim.now + pause, &mut pending);
            match fault {
                Fault::Break(node, true) => sim.break_connection(node, Side::Outbound),
                Fault::Break(node, false) => sim.break_connection(node, Side::Inbound),
                Fault::Partition => sim.partitioned = true,
                Fault::Heal => sim.partitioned = false,
            }
        }
        sim.partitioned = false;
        sim.run(sim.now + 12_000, &mut pending);
        prop_assert!(sim.nodes.iter().all(|node| node.reported_up), "link is not up after healing");
        let connections = sim.nodes.each_ref().map(|node| node.sides);
        sim.run(sim.now + 20_000, &mut pending);
        prop_assert!(sim.nodes.iter().all(|node| node.reported_up));
        prop_assert_eq!(connections, sim.nodes.each_ref().map(|node| node.sides), "link keeps flapping");
        prop_assert_eq!(connections[0][0], connections[1][1]);
        prop_assert_eq!(connections[0][1], connections[1][0]);
    }
}
