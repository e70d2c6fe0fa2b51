//! Command-line definition: policies, runtime parameters, shovels and federation.

use clap::{Args, Subcommand};

use super::LossOptions;
use super::help::examples;

/// Policies, runtime parameters, shovels and federation.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub enum PolicyCommand {
    /// Lists policies of a virtual host.
    ListPolicies,
    /// Creates or replaces a policy.
    #[command(after_help = examples(&[r#"set_policy limit '^orders' '{"max-length": 1000}'"#]))]
    SetPolicy {
        #[command(flatten)]
        policy: PolicyDefinition,
        /// `all`, `queues`, `exchanges`, `classic_queues`, `quorum_queues` or `streams`.
        #[arg(long = "apply-to", default_value = "all")]
        apply_to: String,
    },
    /// Deletes a policy.
    ClearPolicy {
        /// Policy name.
        name: String,
        #[command(flatten)]
        loss: LossOptions,
    },
    /// Lists operator policies of a virtual host.
    ListOperatorPolicies,
    /// Creates or replaces an operator policy.
    SetOperatorPolicy {
        #[command(flatten)]
        policy: PolicyDefinition,
        /// `queues`, `classic_queues`, `quorum_queues` or `streams`.
        #[arg(long = "apply-to", default_value = "queues")]
        apply_to: String,
    },
    /// Deletes an operator policy.
    ClearOperatorPolicy {
        /// Policy name.
        name: String,
        #[command(flatten)]
        loss: LossOptions,
    },
    /// Lists runtime parameters of a virtual host.
    ListParameters,
    /// Sets a runtime parameter of a virtual host.
    #[command(after_help = examples(&[r#"set_parameter shovel orders "$(cat shovel.json)""#]))]
    SetParameter {
        /// `shovel`, `federation-upstream`, `federation-upstream-set`, `vhost-limits` or `operator_policy`.
        component: String,
        /// Parameter name.
        name: String,
        /// Parameter value as JSON.
        value: String,
        #[command(flatten)]
        loss: LossOptions,
    },
    /// Removes a runtime parameter of a virtual host.
    ClearParameter {
        /// `shovel`, `federation-upstream`, `federation-upstream-set`, `vhost-limits` or `operator_policy`.
        component: String,
        /// Parameter name.
        name: String,
        #[command(flatten)]
        loss: LossOptions,
    },
    /// Lists the shovels of a virtual host with their state.
    ShovelStatus,
    /// Restarts a shovel.
    RestartShovel {
        /// Shovel name.
        name: String,
    },
    /// Deletes a shovel, and its backlog if the source is an exchange.
    DeleteShovel {
        /// Shovel name.
        name: String,
        #[command(flatten)]
        loss: LossOptions,
    },
    /// Lists the federation links of all virtual hosts with their state.
    FederationStatus {
        /// Omit the links that run without a problem.
        #[arg(long = "only-down")]
        only_down: bool,
    },
    /// Restarts a federation link.
    RestartFederationLink {
        /// The ID that `federation_status` shows.
        id: String,
    },
    /// Lists runtime parameters of the cluster.
    ListGlobalParameters,
    /// Sets a runtime parameter of the cluster.
    SetGlobalParameter {
        /// Parameter name.
        name: String,
        /// Parameter value as JSON.
        value: String,
    },
    /// Removes a runtime parameter of the cluster.
    ClearGlobalParameter {
        /// Parameter name.
        name: String,
    },
}

/// The arguments that policies and operator policies share.
#[derive(Debug, Args)]
pub struct PolicyDefinition {
    /// Policy name.
    pub name: String,
    /// Regular expression matching queue and exchange names.
    pub pattern: String,
    /// Policy definition as JSON, such as `{"max-length": 100}`.
    pub definition: String,
    /// The matching policy with the highest priority applies.
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    pub priority: i64,
    #[command(flatten)]
    pub loss: LossOptions,
}
