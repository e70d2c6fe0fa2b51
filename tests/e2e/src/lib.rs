//! End-to-end test harness: runs brokers and drives them over AMQP, MQTT, STOMP and HTTP.
//!
//! The tests are in `tests/`, and long-running measurements are in the `acceptance` binary.
//! `README.md` lists them and explains how to run the tests against another broker.
//!
//! The AMQP client deliberately shares no codec with the broker, so that the same bug on both sides
//! cannot cancel out. It can also send invalid frames that a client library would reject.

#![allow(clippy::missing_errors_doc, reason = "errors are broker responses that the tests inspect")]

pub mod amqp10;
pub mod broker;
pub mod cgroup;
pub mod client;
pub mod cluster;
pub mod codec;
pub mod content;
pub mod ctl;
pub mod exposition;
pub mod golden;
pub mod hanging_disk;
pub mod hibernation;
pub mod http;
pub mod load;
pub mod mqtt;
pub mod node;
pub mod pair;
pub mod proxy;
pub mod recovery_fixture;
pub mod runbook;
pub mod scenario;
pub mod stomp;
pub mod wait;
pub mod workload;
