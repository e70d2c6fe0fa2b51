//! Saves the value of a link's lock: the position of a shovel in a stream, or the queue that the link has
//! declared.
//!
//! The lock fences the writes, so the next owner reads the last one.

use std::time::Duration;

use admin_api::links::StreamPosition;
use gateway::context::GatewayContext;
use metadata::command::Command;
use metadata::coordination::{CoordinationCommand, CoordinationResult};
use metadata::objects::Name;
use metadata::objects::parameter::Parameter;
use metadata::state::State;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::endpoint::EndpointResult;
use model::send_window::RetryDelay;

/// The minimum time between two saves. A crash repeats the messages of about this period.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stopping shovel tries to save its last position.
const FINAL_SAVE_TIMEOUT: Duration = Duration::from_millis(1500);

/// The lock of one link.
#[derive(Debug, Clone)]
pub(crate) struct Checkpoint {
    id: Name,
    /// The fencing token; 0 is never valid.
    token: u64,
}

impl Checkpoint {
    /// Call while this node holds the lock in `state`.
    pub(crate) fn new(state: &State, id: Name) -> Self {
        Self { token: state.lock(&id).map_or(0, |lock| lock.token), id }
    }

    /// The command that saves the position of `shovel`, unless it is saved already.
    pub(crate) fn command(
        &self,
        state: &State,
        shovel: &Parameter,
        position: StreamPosition,
    ) -> Option<CoordinationCommand> {
        (StreamPosition::load(state, shovel) != position)
            .then(|| self.store_command(position.to_lock_value(shovel)))
    }

    fn store_command(&self, value: String) -> CoordinationCommand {
        CoordinationCommand::Store { id: Name::clone(&self.id), token: self.token, value }
    }

    /// Replaces the value of the lock, in one attempt.
    pub(crate) async fn store(&self, gateway: &GatewayContext, value: String) -> EndpointResult {
        let is_done = submit(gateway, self.store_command(value)).await;
        is_done.then_some(()).ok_or_else(|| "failed to save the name of its queue".to_owned())
    }

    /// Runs `shovel` from its saved position, and saves that periodically and at the end.
    pub(crate) async fn save_during<F: Future>(
        &self,
        gateway: &GatewayContext,
        shovel: &Parameter,
        run: impl FnOnce(watch::Sender<StreamPosition>) -> F,
    ) -> F::Output {
        let (sender, mut position) =
            watch::channel(StreamPosition::load(&gateway.metadata_store.state(), shovel));
        let periodic = async {
            while position.changed().await.is_ok() {
                let current = *position.borrow_and_update();
                self.save(gateway, shovel, current).await;
                sleep(SAVE_INTERVAL).await;
            }
            std::future::pending().await
        };
        let exit = tokio::select! {
            biased;
            exit = run(sender) => exit,
            exit = periodic => exit,
        };
        let last = *position.borrow();
        timeout(FINAL_SAVE_TIMEOUT, self.save(gateway, shovel, last)).await.unwrap_or_default();
        exit
    }

    /// Retries until it succeeds. If it cannot, the supervisor loses its lease and ends the task.
    async fn save(&self, gateway: &GatewayContext, shovel: &Parameter, position: StreamPosition) {
        let (store, mut delay) = (&gateway.metadata_store, RetryDelay::default());
        loop {
            let Some(command) = self.command(&store.state(), shovel, position) else { return };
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
