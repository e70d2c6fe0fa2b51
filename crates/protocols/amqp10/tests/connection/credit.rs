//! A link's [`Credit`] between a client and a queue whose messages take any time.

use std::collections::VecDeque;

use amqp10::credit::{Action, Credit};
use proptest::prelude::*;

#[derive(Debug, Clone, Copy)]
enum Step {
    /// The client sets its credit, and whether it drains.
    Flow(u32, bool),
    Publish,
    /// The queue, the link or the client receives the next thing that is on its way to it.
    ToQueue,
    ToLink,
    ToClient,
}

#[derive(Default)]
struct Model {
    link: Credit,
    /// The delivery count that the client has seen, and the one at which its credit ends.
    seen: u32,
    limit: u32,
    is_draining: bool,
    ready: u32,
    granted: u32,
    to_queue: VecDeque<Action>,
    /// Deliveries, or a number of unused grants.
    to_link: VecDeque<Option<u32>>,
    /// Delivery counts.
    to_client: VecDeque<u32>,
}

impl Model {
    fn apply(&mut self, step: Step) {
        let mut is_reclaimed = false;
        match step {
            Step::Flow(credit, drain) => {
                (self.limit, self.is_draining) = (self.seen + credit, drain);
                self.link.on_flow(self.seen, credit, drain);
            }
            Step::Publish => self.ready += 1,
            Step::ToQueue => match self.to_queue.pop_front() {
                Some(Action::Grant(count)) => self.granted += count,
                action => is_reclaimed = action.is_some(),
            },
            Step::ToLink => match self.to_link.pop_front() {
                Some(None) if self.link.has_credit() => {
                    self.link.take();
                    self.link.on_finished(1);
                    assert!(self.link.state().0 <= self.limit, "a delivery exceeds the credit");
                    self.to_client.push_back(self.link.state().0);
                }
                Some(unused) => {
                    self.ready += u32::from(unused.is_none());
                    self.link.on_finished(unused.unwrap_or(1));
                }
                None => {}
            },
            Step::ToClient => self.seen = self.to_client.pop_front().unwrap_or(self.seen),
        }
        while self.ready > 0 && self.granted > 0 {
            (self.ready, self.granted) = (self.ready - 1, self.granted - 1);
            self.to_link.push_back(None);
        }
        if is_reclaimed && self.granted > 0 {
            self.to_link.push_back(Some(std::mem::take(&mut self.granted)));
        }
        while let Some(action) = self.link.next_action() {
            match action {
                Action::Drained => self.to_client.push_back(self.link.state().0),
                action => self.to_queue.push_back(action),
            }
        }
    }
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        1 => (0..6_u32, any::<bool>()).prop_map(|(credit, drain)| Step::Flow(credit, drain)),
        4 => prop::sample::select(&[Step::Publish, Step::ToQueue, Step::ToLink, Step::ToClient][..]),
    ]
}

proptest! {
    #[test]
    fn credit_is_never_exceeded_or_lost_and_drains_end(steps in prop::collection::vec(step(), 0..80)) {
        let mut model = Model::default();
        let rest = [Step::ToQueue, Step::ToLink, Step::ToClient].repeat(300);
        steps.into_iter().chain(rest).for_each(|step| model.apply(step));
        let credit = model.limit.saturating_sub(model.seen);
        prop_assert_eq!(model.granted, credit);
        prop_assert!(credit == 0 || (!model.is_draining && model.ready == 0));
    }
}
