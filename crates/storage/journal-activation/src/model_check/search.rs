//! Breadth-first search of the state space.

use std::collections::VecDeque;

use crate::model_check::invariants::{Invariant, first_violation};
use crate::model_check::steps::Step;
use crate::model_check::world::{Bounds, DriverModel, World};

/// Maps fingerprints to state IDs. Never iterated, so the search stays deterministic.
#[expect(clippy::disallowed_types, reason = "millions of entries, never iterated")]
type VisitedStates =
    std::collections::HashMap<u64, u32, std::hash::BuildHasherDefault<IdentityHasher>>;

/// Passes fingerprints through, since they are already hashes.
#[derive(Default)]
pub(super) struct IdentityHasher(u64);

impl std::hash::Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("only u64 keys are hashed")
    }

    fn write_u64(&mut self, value: u64) {
        self.0 = value;
    }
}

pub(super) struct SearchResult {
    pub(super) states: usize,
    /// The violated invariant and a shortest counterexample.
    pub(super) violation: Option<(Invariant, Vec<Step>)>,
    /// Reverse edges, recorded only if the search has a goal.
    predecessors: Vec<Vec<u32>>,
    /// The states that satisfy the goal.
    goals: Vec<u32>,
    /// For each state, whether a goal must be reachable from it.
    must_reach_goal: Vec<bool>,
}

/// Search parameters.
pub(super) struct Search<'s> {
    pub(super) bounds: Bounds,
    pub(super) driver: DriverModel,
    pub(super) invariants: Vec<Invariant>,
    /// Goal predicate for the liveness check.
    pub(super) goal: Option<&'s dyn Fn(&World) -> bool>,
    /// States that satisfy this predicate are not expanded.
    pub(super) is_terminal: Option<&'s dyn Fn(&World) -> bool>,
}

impl Search<'_> {
    pub(super) fn new(bounds: Bounds) -> Self {
        let invariants = Invariant::ALL.to_vec();
        Self { bounds, driver: DriverModel::Correct, invariants, goal: None, is_terminal: None }
    }

    /// Calls `visit` once for each reachable state, stopping at the first violation.
    pub(super) fn run(&self, start: &World, mut visit: impl FnMut(&World)) -> SearchResult {
        let mut visited = VisitedStates::default();
        // The state and step from which each state was first reached.
        let mut parents: Vec<(u32, Option<Step>)> = vec![(0, None)];
        let mut result = SearchResult {
            states: 0,
            violation: None,
            predecessors: Vec::new(),
            goals: vec![],
            must_reach_goal: vec![],
        };
        let mut queue = VecDeque::from([(0_u32, start.clone())]);
        visited.insert(start.fingerprint(), 0);
        if self.goal.is_some() {
            result.predecessors.push(Vec::new());
        }
        let mut steps = Vec::new();
        while let Some((state_id, world)) = queue.pop_front() {
            visit(&world);
            result.must_reach_goal.push(self.must_reach_goal(&world));
            if self.goal.is_some_and(|goal| goal(&world)) {
                result.goals.push(state_id);
            }
            if self.is_terminal.is_some_and(|is_terminal| is_terminal(&world)) {
                continue;
            }
            steps.clear();
            world.enabled_steps(&self.bounds, self.driver, &mut steps);
            for step in &steps {
                let next = world.successor(*step, self.driver);
                if self.exceeds_bounds(&next) {
                    continue;
                }
                let new_id = u32::try_from(parents.len()).expect("state count fits in u32");
                let next_id = *visited.entry(next.fingerprint()).or_insert(new_id);
                if self.goal.is_some() {
                    if next_id == new_id {
                        result.predecessors.push(Vec::new());
                    }
                    result.predecessors[next_id as usize].push(state_id);
                }
                let violated = first_violation(&self.invariants, &world, &next, self.driver);
                if next_id == new_id {
                    parents.push((state_id, Some(*step)));
                }
                if let Some(invariant) = violated {
                    let mut trace = trace(&parents, state_id);
                    trace.push(*step);
                    result.violation = Some((invariant, trace));
                    result.states = parents.len();
                    return result;
                }
                if next_id == new_id {
                    queue.push_back((new_id, next));
                }
            }
        }
        result.states = parents.len();
        result
    }

    /// Exempts states near the sequence bound, which may cut off their path to a goal.
    fn must_reach_goal(&self, world: &World) -> bool {
        world
            .register
            .is_none_or(|register| register.sequence().get() + 3 <= self.bounds.max_sequence)
    }

    fn exceeds_bounds(&self, world: &World) -> bool {
        world.register.is_some_and(|register| register.sequence().get() > self.bounds.max_sequence)
    }
}

impl SearchResult {
    /// Counts the states that must reach a goal but cannot.
    pub(super) fn count_stuck(&self) -> usize {
        let mut reaches_goal = vec![false; self.predecessors.len()];
        let mut queue = self.goals.clone();
        for goal in &queue {
            reaches_goal[*goal as usize] = true;
        }
        while let Some(state_id) = queue.pop() {
            for predecessor in &self.predecessors[state_id as usize] {
                if !std::mem::replace(&mut reaches_goal[*predecessor as usize], true) {
                    queue.push(*predecessor);
                }
            }
        }
        reaches_goal
            .iter()
            .zip(&self.must_reach_goal)
            .filter(|(reaches_goal, must_reach_goal)| !**reaches_goal && **must_reach_goal)
            .count()
    }
}

fn trace(parents: &[(u32, Option<Step>)], mut state_id: u32) -> Vec<Step> {
    let mut steps = Vec::new();
    while let (predecessor, Some(step)) = parents[state_id as usize] {
        steps.push(step);
        state_id = predecessor;
    }
    steps.reverse();
    steps
}
