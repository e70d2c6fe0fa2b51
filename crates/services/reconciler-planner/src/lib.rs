//! Pure planning and scheduling logic for continuous membership reconciliation of replicated queues.
//!
//! ```text
//!  desired (config, policies) ──────────────┐
//!                                           ├─► plan ─► possible steps, and blockers
//!  observed (Raft members, records, nodes) ─┘              │
//!                                                          ▼
//!                                    scheduler: timing, concurrency, backoff, statistics
//! ```
//!
//! Each node plans for the queues it leads. It takes one step of a plan and then plans again, so
//! every step is based on fresh state. The planner remembers nothing: it recognises an interrupted
//! change by a difference between the Raft membership and the member records in the metadata.
//!
//! The steps that complete such a change are *mandatory*, and are planned even if reconciliation is
//! disabled. All other steps are *optional*.
//!
//! The planner never shrinks a group to a lower target, and never removes a member if the running
//! voters would not be a majority afterwards.

pub mod blocker;
pub mod desired;
pub mod dry_run;
pub mod observed;
pub mod placement;
pub mod plan;
pub mod scheduler;
pub mod step;
