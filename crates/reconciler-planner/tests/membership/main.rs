//! Integration tests for the planner and the scheduler.

mod differential;
mod fixture;
mod oracle;
mod properties;
mod reasons;
mod scenarios;
mod schedule;
mod table;
