//! Single active consumers of a stream. Of those that share a tag, one reads, and the others wait to
//! continue from its tracked offset. A *standby* is a subscription that has no first offset yet.

use metadata::arguments;
use model::id::ConsumerId;
use model::version::V2;
use queue_shard::rpc::command::ConsumerSpec;
use stream_core::options::SINGLE_ACTIVE;

use super::QueueStateMachine;
use super::store::Context;

impl QueueStateMachine {
    /// Cluster version 1 ignores the argument.
    fn is_single_active(&self, spec: &ConsumerSpec) -> bool {
        self.version >= V2
            && self.stream().is_some()
            && arguments::boolean(&spec.arguments, SINGLE_ACTIVE) == Some(true)
    }

    fn is_reading(&self, spec: &ConsumerSpec) -> bool {
        self.stream().is_some_and(|log| log.start_of(spec.consumer).is_some())
    }

    /// The single active consumers with the tag of `spec`, including the standbys.
    fn peers(&self, spec: &ConsumerSpec) -> impl Iterator<Item = &ConsumerSpec> {
        self.subscriptions.values().filter(|it| it.tag == spec.tag && self.is_single_active(it))
    }

    pub(super) fn must_stand_by(&self, spec: &ConsumerSpec) -> bool {
        self.is_single_active(spec) && self.peers(spec).any(|it| self.is_reading(it))
    }

    /// Starts a standby of the consumer that has been `removed`, unless another one is reading.
    pub(super) fn activate_standby(&mut self, cx: &mut Context<'_>, removed: &ConsumerSpec) {
        let is_vacant = self.is_single_active(removed) && !self.must_stand_by(removed);
        if let Some(standby) = is_vacant.then(|| self.peers(removed).next().cloned()).flatten() {
            self.store.subscribe(cx, &standby);
        }
    }

    pub(super) fn standbys(&self) -> Vec<ConsumerId> {
        let specs = self.subscriptions.values().filter(|_| self.stream().is_some());
        specs.filter(|it| !self.is_reading(it)).map(|it| it.consumer).collect()
    }
}
