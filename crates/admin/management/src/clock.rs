//! Wall-clock time.

pub(crate) use runtime::clock::system_time_ms as now_ms;
