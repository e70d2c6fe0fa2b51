//! Forwards the events of the production code to the oracle.

use std::sync::{Arc, Weak};

use journal::op::Op;
use journal_activation::gate::ConfirmGate;
use journal_activation::machine::ActivationMachine;
use journal_pair::lease_deadline::LeaseDeadline;
use journal_pair::observer::PairObserver;
use journal_replication::confirms::ConfirmRange;
use model::sequencing::NodeBoot;

use super::disk::payload_bytes;
use super::oracle;
use super::process::current_process;
use super::world::World;

#[derive(Debug)]
pub(super) struct Probe(pub(super) Weak<World>);

impl Probe {
    fn with_world(&self, callback: impl FnOnce(&World, NodeBoot)) {
        if let (Some(world), Some(process)) = (self.0.upgrade(), current_process()) {
            callback(&world, process.local);
        }
    }
}

impl PairObserver for Probe {
    fn on_submitted(&self, position: u64, ops: &[Op]) {
        self.with_world(|world, local| {
            let ids = ops.iter().filter_map(|op| match op {
                Op::Put { payload, .. } => oracle::find_message_id(&payload_bytes(payload)),
                _ => None,
            });
            world.on_submitted(local, position, ids.collect());
        });
    }

    fn on_released(&self, positions: &ConfirmRange, gate: ConfirmGate) {
        self.with_world(|world, local| world.on_released(local, positions, gate));
    }

    fn on_client_output(&self) {
        self.with_world(World::on_client_output);
    }

    fn on_step(&self, machine: &ActivationMachine, lease: &Arc<LeaseDeadline>) {
        self.with_world(|world, local| world.on_step(local, machine, lease));
    }
}
