//! Use of the node's memory budget.

use runtime::memory::MemoryBudget;

use super::family::{MetricFamilies, to_f64};

/// Writes the use and capacity of each pool.
pub fn write(families: &mut MetricFamilies, budget: &MemoryBudget) {
    families.gauges(
        "leveret_memory_budget_used_bytes",
        "Bytes reserved from a pool of the memory budget",
        budget.pools().map(|(name, pool)| (vec![("pool", name)], to_f64(pool.used()))),
    );
    families.gauges(
        "leveret_memory_budget_capacity_bytes",
        "Capacity of a pool of the memory budget, derived from memory.limit",
        budget.pools().map(|(name, pool)| (vec![("pool", name)], to_f64(pool.capacity()))),
    );
}
