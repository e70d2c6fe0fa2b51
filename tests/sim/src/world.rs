//! The scheduler. It runs each host for one tick of virtual time, then delivers network traffic.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::host::{Host, Process};
use crate::network::Network;

/// The tick while no traffic is in flight, in milliseconds. Otherwise it is one millisecond.
const IDLE_TICK: u64 = 10;
/// Ten times as long as the longest scenarios, in milliseconds.
const DEADLINE: u64 = 30 * 60_000;

static HAS_TICKED: AtomicBool = AtomicBool::new(false);

struct World {
    now: Cell<u64>,
    /// The nodes, followed by the host of the clients and the operator.
    hosts: Vec<Host>,
    current: Cell<usize>,
    network: Network,
}

fn world() -> &'static World {
    thread_local! {
        static WORLD: &'static World = Box::leak(Box::new(World {
            now: Cell::new(0),
            hosts: (0..).zip("abcdez-".chars()).map(|(index, name)| Host::new(index, name)).collect(),
            current: Cell::new(CLIENTS),
            network: Network::default(),
        }));
    }
    WORLD.with(|world| *world)
}

pub(crate) const MAX_NODES: usize = 5;
/// The host of a node that is left over from an earlier cluster.
pub(crate) const FOREIGN: usize = 5;
const CLIENTS: usize = 6;

/// Returns the start of the current tick, in milliseconds.
pub(crate) fn now() -> u64 {
    world().now.get()
}

pub(crate) fn host(index: usize) -> &'static Host {
    &world().hosts[index]
}

/// Returns the host whose code is running.
pub(crate) fn current() -> &'static Host {
    host(world().current.get())
}

pub(crate) fn network() -> &'static Network {
    &world().network
}

/// Runs all hosts until `scenario` completes.
pub(crate) fn run(scenario: impl Future<Output = ()> + 'static) {
    let enter = |index| {
        world().current.set(index);
        runtime::env::set(Some(host(index)));
    };
    let mut clients = Process::new(scenario);
    let mut tick = 1;
    loop {
        for index in 0..CLIENTS {
            enter(index);
            host(index).step(tick);
        }
        enter(CLIENTS);
        if clients.step(tick).is_some() {
            return;
        }
        world().now.set(now() + tick);
        assert!(now() < DEADLINE, "the scenario has not ended in half an hour of simulated time");
        HAS_TICKED.store(true, Ordering::Relaxed);
        tick = if network().deliver() { 1 } else { IDLE_TICK };
    }
}

/// Blocks the calling thread until a tick has taken a minute of real time.
pub(crate) fn await_standstill() {
    loop {
        std::thread::sleep(Duration::from_mins(1));
        if !HAS_TICKED.swap(false, Ordering::Relaxed) {
            return;
        }
    }
}
