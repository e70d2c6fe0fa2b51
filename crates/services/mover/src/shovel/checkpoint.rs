//! Saves the position of a shovel in a stream, as the value of the shovel's lock.
//!
//! The lock fences the writes, so the next owner reads the last one.

use std::sync::Arc;
use std::time::Duration;

use admin_api::shovels::{StreamPosition, lock_id};
use gateway::context::GatewayContext;
use metadata::command::Command;
use metadata::coordination::{CoordinationCommand, CoordinationResult};
use metadata::objects::parameter::Parameter;
use metadata::state::State;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::endpoint::EndpointResult;
use crate::window::RetryDelay;

/// The minimum time between two saves. A crash repeats the messages of about this period.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stopping shovel tries to save its last position.
const FINAL_SAVE_TIMEOUT: Duration = Duration::from_millis(1500);

/// The saved position of one shovel.
#[derive(Debug)]
pub(super) struct Checkpoint {
    parameter: Arc<Parameter>,
    /// The fencing token of the lock; 0 is never valid.
    token: u64,
}

impl Checkpoint {
    /// Call while this node holds the shovel's lock in `state`.
    pub(super) fn new(state: &State, parameter: &Arc<Parameter>) -> Self {
        let lock = state.lock(&lock_id(&parameter.vhost, &parameter.name));
        Self { parameter: Arc::clone(parameter), token: lock.map_or(0, |lock| lock.token) }
    }

    pub(super) fn load(&self, state: &State) -> StreamPosition {
        StreamPosition::load(state, &self.parameter)
    }

    /// The command that saves `position`, unless it is saved already.
    pub(super) fn command(
        &self,
        state: &State,
        position: StreamPosition,
    ) -> Option<CoordinationCommand> {
        (self.load(state) != position).then(|| CoordinationCommand::Store {
            id: lock_id(&self.parameter.vhost, &self.parameter.name),
            token: self.token,
            value: position.to_lock_value(&self.parameter),
        })
    }

    /// Replaces the value of the lock, in one attempt.
    pub(super) async fn store(&self, gateway: &GatewayContext, value: String) -> EndpointResult {
        let id = lock_id(&self.parameter.vhost, &self.parameter.name);
        let command = CoordinationCommand::Store { id, token: self.token, value };
        let is_done = submit(gateway, command).await;
        is_done.then_some(()).ok_or_else(|| "failed to save the name of its queue".to_owned())
    }

    /// Runs `shovel` from the saved position, and saves that periodically and at the end.
    pub(super) async fn save_during<F: Future>(
        &self,
        gateway: &GatewayContext,
        shovel: impl FnOnce(watch::Sender<StreamPosition>) -> F,
    ) -> F::Output {
        let (sender, mut position) = watch::channel(self.load(&gateway.metadata_store.state()));
        let periodic = async {
            while position.changed().await.is_ok() {
                let current = *position.borrow_and_update();
                self.save(gateway, current).await;
                sleep(SAVE_INTERVAL).await;
            }
            std::future::pending().await
        };
        let exit = tokio::select! {
            biased;
            exit = shovel(sender) => exit,
            exit = periodic => exit,
        };
        let last = *position.borrow();
        timeout(FINAL_SAVE_TIMEOUT, self.save(gateway, last)).await.unwrap_or_default();
        exit
    }

    /// Retries until it succeeds. If it cannot, the supervisor loses its lease and ends the task.
    async fn save(&self, gateway: &GatewayContext, position: StreamPosition) {
        let (store, mut delay) = (&gateway.metadata_store, RetryDelay::default());
        loop {
            let Some(command) = self.command(&store.state(), position) else { return };
            if submit(gateway, command).await {
                return;
            }
            sleep(delay.take()).await;
        }
    }
}

async fn submit(gateway: &GatewayContext, command: CoordinationCommand) -> bool {
    let submitted = Box::pin(gateway.metadata_store.submit(Command::Coordinate(command))).await;
    submitted.is_ok_and(|out| out.coordination == Some(CoordinationResult::Done))
}
