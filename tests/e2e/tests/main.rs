//! Black-box tests that run broker processes and use them through AMQP, HTTP and the CLI.

#![allow(
    clippy::unwrap_used,
    clippy::string_slice,
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    clippy::cast_precision_loss,
    clippy::cast_sign_loss,
    reason = "tests fail by panicking and only cast small numbers"
)]

mod access_control;
mod amqp10;
mod authentication;
mod backup;
mod bad_input;
mod browse;
mod classic_queues;
mod client_interop;
mod cluster_monitoring;
mod command_line;
mod confirms;
mod conformance;
mod consumers;
mod control_socket;
mod dead_letter_safety;
mod dead_letters;
mod deduplication;
mod delayed;
mod discards;
mod durability;
mod extensions;
mod failover;
mod federation;
mod formation;
mod golden;
mod http;
mod identity;
mod input_limits;
mod jobs;
mod journal_loss;
mod journal_operations;
mod ldap;
mod listeners;
mod load_balancers;
mod logs;
mod member_operations;
mod member_refusals;
mod member_repair;
mod members;
mod memory;
mod monitoring;
mod moves;
mod mqtt_stomp;
mod nodes;
mod paging;
mod pair_repair;
mod pairs;
mod partitions;
mod permissions;
mod problems;
mod protocol;
mod queues;
mod quorum_queues;
mod quorum_semantics;
mod rabbitmq_config;
mod reconciliation;
mod reconciliation_outcomes;
mod reload;
mod replicated_classic;
mod requeue;
mod retirement;
mod routing;
mod runbooks;
mod set_aside;
mod shovels;
mod single_node;
mod statistics;
mod streams;
mod tail;
mod tenants;
mod tls;
