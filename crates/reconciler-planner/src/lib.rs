//! Pure planning and scheduling logic for continuous membership reconciliation of quorum queues.
//!
//! ```text
//!  desired (config, policies) ─────┐
//!                                  ├─► plan ─► at most one step, and blockers
//!  observed (Raft members, nodes) ─┘              │
//!                                                 ▼
//!                                  scheduler: timing, concurrency, backoff, statistics
//! ```
//!
//! Each node plans for the queues it leads. A plan has at most one step, so every step is based on
//! fresh state. Plans depend only on the Raft membership and the node list, so an interrupted
//! change is detected and completed later.
//!
//! The planner never removes the local node, never shrinks a group to a lower target, and never
//! removes a member if the running voters would not be a majority afterwards.

pub mod blocker;
pub mod desired;
pub mod dry_run;
pub mod observed;
pub mod placement;
pub mod plan;
pub mod scheduler;
pub mod step;
