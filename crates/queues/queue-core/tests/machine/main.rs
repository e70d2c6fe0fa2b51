//! Tests of the queue state machine through its public API.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod acquire;
mod ahead;
mod backup;
mod blame;
mod credit;
mod dead_letters;
mod delays;
mod fixture;
mod groups;
mod jobs;
mod limits;
mod links;
mod message_age;
mod model;
mod parking;
mod proptests;
mod regressions;
mod requeue;
mod rules;
mod safeguards;
mod scheduling;
mod tenants;
