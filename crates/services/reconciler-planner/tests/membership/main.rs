//! Integration tests for the planner and the scheduler.

mod differential;
mod fixture;
mod group_sizes;
mod mandatory;
mod oracle;
mod properties;
mod reasons;
mod relocation;
mod scenarios;
mod schedule;
