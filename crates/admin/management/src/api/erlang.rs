//! Constants in place of the statistics of Erlang processes, which RabbitMQ's tools require.

use serde::Serialize;

/// The fields of a connection, channel or queue.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(super) struct ProcessStats {
    reductions: u64,
    reductions_details: ZeroRate,
    garbage_collection: GarbageCollection,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
struct ZeroRate {
    rate: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
struct GarbageCollection {
    fullsweep_after: u32,
    max_heap_size: u32,
    min_bin_vheap_size: u32,
    min_heap_size: u32,
    minor_gcs: u32,
}

/// Erlang's default values, which some tools compare against.
pub(super) const PROCESS_STATS: ProcessStats = ProcessStats {
    reductions: 0,
    reductions_details: ZeroRate { rate: 0.0 },
    garbage_collection: GarbageCollection {
        fullsweep_after: 65_535,
        max_heap_size: 0,
        min_bin_vheap_size: 46_422,
        min_heap_size: 233,
        minor_gcs: 0,
    },
};
