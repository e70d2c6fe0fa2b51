//! Membership reconciliation: completes the interrupted membership changes of the queues that
//! this node leads, keeps them at their target size and replaces members that are gone.
//!
//! ```text
//!  triggers ─► events ─► scheduler ──► Check, Scan ──► observer + planner ──► plans
//!  (peers, leadership,    ▲   │
//!   metadata, operator)   │   └──────► Perform ──► add or delete a member ──► outcome
//!                         └─────────────────────────────────────────────────────┘
//! ```
//!
//! [`Reconciler`] is the driver; the `reconciler-planner` crate makes the decisions. Planning sends
//! no messages, except to ask for free disk space before a member is added.
//!
//! Operator commands and the reconciler's steps share one path: [`members`] finds the queue's
//! leader, where [`change_executor`] updates the member records and the Raft group. It reaches the
//! node through [`membership_backend`], which unit tests replace.
//!
//! A node spawns [`Reconciler::run`] and reports events to [`triggers::Triggers`].

pub mod change_executor;
mod clock;
pub mod config;
mod driver;
mod event_loop;
mod homecoming;
pub mod members;
pub mod membership_backend;
mod observer;
mod repair;
pub mod triggers;

pub use driver::Reconciler;
