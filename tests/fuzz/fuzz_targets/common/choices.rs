//! Turns the fuzzer's input into decisions.

use arbitrary::Unstructured;

/// Decisions drawn from the fuzzer's input. Yields 0 and `false` once the input is exhausted.
pub struct Choices<'a>(pub Unstructured<'a>);

impl Choices<'_> {
    pub fn below(&mut self, bound: usize) -> usize {
        self.0.choose_index(bound).unwrap_or(0)
    }

    pub fn one_in(&mut self, bound: usize) -> bool {
        self.below(bound) == 1
    }
}
