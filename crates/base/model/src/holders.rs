//! How users share a capacity, such as that for connections or queues (`docs/design/limits.md`).
//!
//! [`Usage::admits`] decides who may take more, and a [`Report`] names who holds the most.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// A holder may take this many times what is still free, and so nine tenths of the whole.
const HELD_PER_FREE: u64 = 9;
/// A holder of less than this fraction of the capacity is small.
const SMALL_DIVISOR: u64 = 64;
/// Small holders may exceed the capacity by this fraction of it. Concurrent requests, an import or
/// a lowered limit can have used up their reserve.
const EXCESS_DIVISOR: u64 = 4;
/// The use from which the largest holder is reported. Refusals begin only above it.
const LOW_PERCENT: u64 = 80;

/// The owner of a connection or a declared object, as it is displayed: `user 'NAME'`, or
/// `vhost 'NAME'` for an object that records no user.
pub type Holder = Arc<str>;

/// The holder of what the user `name` has opened or declared.
pub fn user(name: &str) -> Holder {
    format!("user '{name}'").into()
}

/// A capacity and what all holders use of it, in the same unit.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Usage {
    pub used: u64,
    pub capacity: u64,
}

impl Usage {
    /// Whether a holder that has `held` may take more. The largest holder is refused first, and
    /// no holder is refused before the capacity [is low](Self::is_low).
    pub fn admits(self, held: u64) -> bool {
        let Self { used, capacity } = self;
        held / HELD_PER_FREE < capacity.saturating_sub(used)
            || (held < capacity / SMALL_DIVISOR
                && used.saturating_sub(capacity) < capacity / EXCESS_DIVISOR)
    }

    /// Whether at least 80% is in use.
    pub fn is_low(self) -> bool {
        self.percent(self.used) >= LOW_PERCENT
    }

    /// `amount` as a percentage of the capacity, rounded down.
    pub fn percent(self, amount: u64) -> u64 {
        amount.saturating_mul(100) / self.capacity.max(1)
    }

    /// Tells a holder that is not [admitted](Self::admits) why.
    pub fn refusal(self, resource: &str, holder: &str, held: u64) -> String {
        let (held, free) = (self.percent(held), 100_u64.saturating_sub(self.percent(self.used)));
        format!(
            "the capacity for {resource} is exhausted for {holder}, which holds {held}% of it; \
             {free}% is left for those that hold less"
        )
    }
}

/// The use of one capacity, for operators.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Report {
    /// The name of the resource, such as `connections`.
    pub resource: String,
    pub usage: Usage,
    /// Present only while the capacity [is low](Usage::is_low).
    pub largest: Option<LargestHolder>,
}

/// The holder of the largest part of a capacity.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct LargestHolder {
    /// See [`Holder`].
    pub name: String,
    /// In the unit of the capacity.
    pub held: u64,
    /// The most common name of its connections. Empty unless one stands out.
    pub connection_name: String,
    /// The most common IP address of its connections. Empty unless one stands out.
    pub address: String,
}

impl Report {
    /// Calls `find` only if the capacity is low.
    pub fn new(resource: &str, usage: Usage, find: impl FnOnce() -> Option<LargestHolder>) -> Self {
        let largest = if usage.is_low() { find() } else { None };
        Self { resource: resource.to_owned(), usage, largest }
    }

    /// Names the largest holder in full sentences. `None` unless the capacity is low.
    pub fn describe(&self) -> Option<String> {
        let LargestHolder { name, held, connection_name, address } = self.largest.as_ref()?;
        let (used, held) = (self.usage.percent(self.usage.used), self.usage.percent(*held));
        let usage = format!("{used}% of the capacity for {} is in use", self.resource);
        let common = |label: &str, value: &str| match value {
            "" => String::new(),
            // A client chooses its name, which may contain control characters.
            _ => format!(" Its most common {label} is '{}'.", value.escape_debug()),
        };
        let clients = [common("connection name", connection_name), common("address", address)];
        Some(format!("{usage}, and {name} holds {held}%.{}", clients.concat()))
    }
}

/// Sums `amounts` by key, and returns the key with the largest sum and that sum.
pub fn largest<K: Ord>(amounts: impl Iterator<Item = (K, u64)>) -> Option<(K, u64)> {
    let mut sums = BTreeMap::<K, u64>::new();
    for (key, amount) in amounts {
        *sums.entry(key).or_default() += amount;
    }
    sums.into_iter().max_by_key(|(_, sum)| *sum)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Lets a new holder take all that it can.
    fn take_all(usage: &mut Usage) -> u64 {
        let mut held = 0;
        while usage.admits(held) {
            held += 1;
            usage.used += 1;
        }
        held
    }

    #[test]
    fn each_holder_leaves_a_tenth_of_what_was_free() {
        let mut usage = Usage { used: 0, capacity: 6400 };
        assert_eq!([take_all(&mut usage), take_all(&mut usage)], [5760, 576]);
    }

    #[test]
    fn small_holders_exceed_the_capacity_by_at_most_a_quarter() {
        let mut usage = Usage { used: 7000, capacity: 6400 };
        assert_eq!(take_all(&mut usage), 100);
        while take_all(&mut usage) > 0 {}
        assert_eq!(usage.used, 8000);
    }

    #[test]
    fn largest_holder_is_named_from_80_percent() {
        let report = |used| {
            let holder = LargestHolder {
                name: user("app").to_string(),
                held: 70,
                connection_name: "a\nb".into(),
                address: String::new(),
            };
            Report::new("connections", Usage { used, capacity: 100 }, || Some(holder)).describe()
        };
        assert_eq!(report(79), None);
        assert_eq!(
            report(80).unwrap(),
            "80% of the capacity for connections is in use, and user 'app' holds 70%. Its most \
             common connection name is 'a\\nb'."
        );
    }

    proptest! {
        #[test]
        fn refusals_follow_the_warning_and_begin_with_the_largest_holder(
            capacity in 1..2000_u64,
            held in 0..2000_u64,
            others in 0..2000_u64,
        ) {
            let usage = Usage { used: held + others, capacity };
            prop_assert!(usage.admits(held) || usage.is_low());
            prop_assert!(usage.admits(held.min(others)) || !usage.admits(held.max(others)));
        }
    }
}
