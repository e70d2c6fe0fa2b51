//! Saves the position of a shovel in a stream, in the register with the ID of the shovel's lock.
//!
//! The lock fences the writes, so the next owner reads the last one, and removing the lock removes
//! the register. The register's incarnation is the revision of the definition.

use std::cmp::Ordering;
use std::time::Duration;

use admin_api::shovels::StoredShovel;
use gateway::context::GatewayContext;
use metadata::command::Command;
use metadata::coordination::{CoordinationCommand, CoordinationResult};
use metadata::objects::Name;
use metadata::objects::parameter::Parameter;
use metadata::state::State;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::ownership::lock_id;
use super::stream::Position;
use crate::window::RetryDelay;

/// The minimum time between two saves. A crash repeats the messages of about this period.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stopping shovel tries to save its last position.
const FINAL_SAVE_TIMEOUT: Duration = Duration::from_millis(1500);

/// The saved position of one shovel. Nothing is written while that is [`Position::Initial`].
#[derive(Debug)]
pub(super) struct Checkpoint {
    id: Name,
    revision: u64,
    /// The fencing token of the lock; 0 is never valid.
    token: u64,
    node: u64,
}

impl Checkpoint {
    /// Call while this node holds the shovel's lock in `state`.
    pub(super) fn new(state: &State, parameter: &Parameter) -> Self {
        let id = lock_id(&parameter.vhost, &parameter.name);
        let held = state.lock(&id).and_then(|lock| Some((lock.token, lock.holder.as_ref()?.node)));
        let (token, node) = held.unwrap_or_default();
        Self { id, revision: StoredShovel::revision_of(parameter).unwrap_or(0), token, node }
    }

    pub(super) fn load(&self, state: &State) -> Position {
        self.value(state).map_or(Position::Initial, decode)
    }

    fn value(&self, state: &State) -> Option<i64> {
        let register = state.coordination_view(&self.id).register?;
        (register.incarnation == self.revision).then_some(register.value)
    }

    /// The next command that is needed to save `position`.
    pub(super) fn next_command(
        &self,
        state: &State,
        position: Position,
    ) -> Option<CoordinationCommand> {
        let (id, incarnation, token) = (Name::clone(&self.id), self.revision, self.token);
        let (saved, new) = (self.value(state), encode(position));
        (saved.unwrap_or(0) != new).then_some(match saved {
            None => CoordinationCommand::Create { id, initial_node: self.node, incarnation },
            Some(expected) => {
                CoordinationCommand::CompareAndSet { id, incarnation, expected, new, token }
            }
        })
    }

    /// Runs `shovel`, and saves its `position` periodically and when it has ended.
    pub(super) async fn save_during<T>(
        &self,
        gateway: &GatewayContext,
        mut position: watch::Receiver<Position>,
        shovel: impl Future<Output = T>,
    ) -> T {
        let periodic = async {
            while position.changed().await.is_ok() {
                let current = *position.borrow_and_update();
                self.save(gateway, current).await;
                sleep(SAVE_INTERVAL).await;
            }
            std::future::pending::<T>().await
        };
        let exit = tokio::select! {
            biased;
            exit = shovel => exit,
            exit = periodic => exit,
        };
        let last = *position.borrow();
        timeout(FINAL_SAVE_TIMEOUT, self.save(gateway, last)).await.unwrap_or_default();
        exit
    }

    /// Retries until it succeeds. If it cannot, the supervisor loses its lease and ends the task.
    async fn save(&self, gateway: &GatewayContext, position: Position) {
        let (store, mut delay) = (&gateway.metadata_store, RetryDelay::new());
        loop {
            let Some(command) = self.next_command(&store.state(), position) else { return };
            let submitted = Box::pin(store.submit(Command::Coordinate(command))).await;
            let result = submitted.ok().and_then(|outcome| outcome.coordination);
            if !matches!(result, Some(CoordinationResult::Set { .. })) {
                sleep(delay.take()).await;
            }
        }
    }
}

/// A new register has the value 0. Times are negative, and offsets count from 1.
fn encode(position: Position) -> i64 {
    let signed = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    match position {
        Position::Initial => 0,
        Position::Time(secs) => -signed(secs),
        Position::Offset(offset) => signed(offset).saturating_add(1),
    }
}

fn decode(value: i64) -> Position {
    match value.cmp(&0) {
        Ordering::Equal => Position::Initial,
        Ordering::Less => Position::Time(value.unsigned_abs()),
        Ordering::Greater => Position::Offset(value.unsigned_abs() - 1),
    }
}
