//! Hooks through which the production code reports events to the oracle.

use std::cell::RefCell;
use std::sync::{Arc, Weak};

use journal::op::Op;
use journal_activation::gate::ConfirmGate;
use journal_activation::machine::ActivationMachine;
use journal_replication::confirms::ConfirmRange;
use model::sequencing::NodeBoot;

use super::disk::payload_bytes;
use super::oracle;
use super::process::current_process;
use super::world::World;
use crate::journal_pair::lease_deadline::LeaseDeadline;

thread_local! {
    static WORLD: RefCell<Weak<World>> = const { RefCell::new(Weak::new()) };
}

/// Routes this thread's events to `world`.
pub(super) fn install(world: &Weak<World>) {
    WORLD.set(Weak::clone(world));
}

fn with_world(callback: impl FnOnce(&World, NodeBoot)) {
    if let (Some(world), Some(process)) = (WORLD.with_borrow(Weak::upgrade), current_process()) {
        callback(&world, process.local);
    }
}

/// Reports that the replicated journal accepted `ops` at `position`.
pub(crate) fn on_submitted(position: u64, ops: &[Op]) {
    with_world(|world, local| {
        let ids = ops.iter().filter_map(|op| match op {
            Op::Put { payload, .. } => oracle::find_message_id(&payload_bytes(payload)),
            _ => None,
        });
        world.on_submitted(local, position, ids.collect());
    });
}

/// Reports that positions were released for confirmation under `gate`.
pub(crate) fn on_released(positions: &ConfirmRange, gate: ConfirmGate) {
    with_world(|world, local| world.on_released(local, positions, gate));
}

/// Reports that the shard is sending events to clients.
pub(crate) fn on_client_output() {
    with_world(World::on_client_output);
}

/// Reports a step of the activation state machine.
pub(crate) fn on_step(machine: &ActivationMachine, lease: &Arc<LeaseDeadline>) {
    with_world(|world, local| world.on_step(local, machine, lease));
}
