//! Runs several scenarios on the same nodes, because starting nodes takes most of a test's time.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Evaluates each expression, even after another has panicked, and reports each by name. Panics at
/// the end if one has failed. A scenario must not depend on the earlier ones.
#[macro_export]
macro_rules! scenarios {
    ($($scenario:expr),+ $(,)?) => {{
        let failed = [$($crate::scenario::run(stringify!($scenario), || { $scenario; })),+];
        let failed: Vec<_> = failed.into_iter().flatten().collect();
        assert!(failed.is_empty(), "failed scenarios: {failed:#?}");
    }};
}

/// Returns the name of the scenario if it fails. Prints the result at once, since a test can be
/// ended by its timeout.
pub fn run(name: &'static str, scenario: impl FnOnce()) -> Option<&'static str> {
    let has_passed = catch_unwind(AssertUnwindSafe(scenario)).is_ok();
    eprintln!("scenario {name}: {}", if has_passed { "ok" } else { "FAILED" });
    (!has_passed).then_some(name)
}
