//! Membership reconciliation: keeps the quorum queues that this node leads at their target size and
//! replaces members that are gone.
//!
//! ```text
//!  triggers ─► events ─► scheduler ──► Check ──► observer + planner ──► plan
//!  (peers, leadership,    ▲   │
//!   metadata, operator)   │   └──────► Perform ──► add or delete a member ──► outcome
//!                         └─────────────────────────────────────────────────────┘
//! ```
//!
//! [`Reconciler`] is the driver; the `reconciler-planner` crate makes the decisions. Checking a
//! queue sends no messages, except to ask for free disk space before a member is added. Leadership
//! is confirmed before each step.
//!
//! Operator commands and the reconciler's steps share one path: [`members`] finds the
//! queue's leader, where [`change_executor`] updates the member records and the Raft group.
//! [`change_recovery`] completes changes that a crash or an election interrupted. Both reach the
//! node through [`membership_backend`], which unit tests replace.
//!
//! A node spawns [`Reconciler::run`] and [`change_recovery::run`], and reports events to
//! [`triggers::Triggers`].

pub mod change_executor;
pub mod change_recovery;
mod clock;
pub mod config;
mod driver;
mod event_loop;
pub mod members;
pub mod membership_backend;
pub mod observer;
mod repair;
pub mod triggers;

pub use driver::Reconciler;
