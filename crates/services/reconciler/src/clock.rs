//! The clock of the reconciler's timers. Unlike the cluster time, it does not step at startup.

use model::time::Timestamp;
use runtime::lease_clock;

/// Returns the milliseconds since an arbitrary moment.
pub(crate) fn now() -> Timestamp {
    Timestamp(lease_clock::now().0)
}
