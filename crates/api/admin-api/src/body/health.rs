//! Health checks and problems.

use std::fmt;

use metadata::objects::queue::Queue;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::response;

response! {
    /// The result of a health check. Which details are present depends on the check.
    #[derive(Deserialize)]
    pub struct HealthCheck(status: HealthStatus, reason: Option<&str>) {
        status: HealthStatus = status,
    } optional {
        reason: String = reason.map(str::to_owned),
        alarms: Vec<Alarm>,
        /// Only those that the user may see.
        queues: Vec<AffectedQueue>,
        /// Empty without the `monitoring` tag.
        journals: Vec<AffectedJournal>,
        expired: Vec<ExpiringListener>,
        /// The port or the protocols without a listener.
        missing: Value,
        port: u16,
        ports: Vec<u16>,
        protocols: Vec<String>,
        connections: u64,
        /// Whether the node is starting or stopping.
        booting: bool,
        /// Whether the node has started, even though it is not ready.
        running: bool,
        /// The running nodes that this node cannot reach.
        nodes: Vec<String>,
        /// Running nodes.
        online: usize,
        /// Known nodes.
        target: usize,
    }
}

impl HealthCheck {
    pub fn ok() -> Self {
        Self::new(HealthStatus::Ok, None)
    }

    pub fn failed(reason: &str) -> Self {
        Self::new(HealthStatus::Failed, Some(reason))
    }
}

/// Whether a health check has passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum HealthStatus {
    Ok,
    Failed,
}

/// A resource alarm.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Alarm {
    pub node: String,
    /// `memory` or `disk`.
    pub resource: String,
}

response! {
    /// A queue that fails a health check.
    #[derive(Deserialize)]
    pub struct AffectedQueue(queue: &Queue) {
        virtual_host: String = queue.vhost.to_string(),
        name: String = queue.name.to_string(),
        readable_name: String = format!("queue '{}' in vhost '{}'", queue.name, queue.vhost),
        r#type: String = queue.kind.as_str().into(),
    }
}

/// A journal that fails a health check.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct AffectedJournal {
    pub name: String,
    pub summary: String,
    pub active: Option<String>,
    /// The nodes whose copies are eligible for activation.
    pub may_activate: Vec<String>,
    pub waiting: Vec<WaitingCopy>,
}

/// Why the copy of a journal on a node does not serve.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct WaitingCopy {
    pub node: String,
    pub reason: String,
}

/// A listener with certificates that expire soon. The dates are in RFC 3339 format.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ExpiringListener {
    pub node: String,
    pub protocol: String,
    pub interface: String,
    pub port: u16,
    pub certfile: Option<String>,
    pub certfile_expires_on: Vec<String>,
    pub cacertfile: Option<String>,
    pub cacertfile_expires_on: Vec<String>,
}

/// The problems detected in the cluster.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ProblemList {
    /// When the facts were collected, in milliseconds since the Unix epoch.
    pub collected_at: u64,
    /// Up to 100 problems, most severe first, without those that are consequences of another.
    pub problems: Vec<Problem>,
    /// The number of further problems.
    pub omitted: usize,
}

/// A condition that affects one object, or several objects for the same reason.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// A stable identifier, as listed in the manual. Later versions may add kinds.
    pub kind: String,
    pub severity: ProblemSeverity,
    pub object: ProblemObject,
    /// The number of affected objects.
    pub count: usize,
    /// Up to five of the affected objects that the user may see.
    pub examples: Vec<ProblemExample>,
    /// One line of text.
    pub summary: String,
    pub cause: String,
    pub remedy: String,
    /// A `leveretctl` command for the first example that helps to investigate or fix the problem,
    /// quoted for a POSIX shell.
    pub command: Option<String>,
    /// The page of the manual that helps, relative to the URL of the web console.
    pub manual: String,
    /// The problems that this one causes, most severe first.
    #[schema(no_recursion)]
    pub consequences: Vec<Problem>,
}

/// The subject of a problem.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ProblemObject {
    #[serde(rename = "type")]
    pub kind: ProblemObjectType,
    /// Null unless `name` is that of a queue, exchange or shovel.
    pub vhost: Option<String>,
    /// Null for the cluster, for several objects, and for a queue that the user may not see.
    pub name: Option<String>,
}

/// An affected object.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct ProblemExample {
    /// Null unless the object is a queue, an exchange, a shovel or a virtual host.
    pub vhost: Option<String>,
    pub name: String,
    /// Facts that apply only to this object, as text.
    pub detail: Option<String>,
    /// For `messages_unroutable`, up to three of the keys. Omits those that the user may not read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routing_keys: Vec<UnroutableKey>,
}

/// The routing key of recent messages that still reaches no queue.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct UnroutableKey {
    pub routing_key: String,
    /// The closest binding and how the key differs from it, as text.
    pub near_match: Option<String>,
}

/// `critical` if clients are affected or data is at risk, otherwise `warning`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProblemSeverity {
    Critical,
    Warning,
}

/// The type of the affected objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProblemObjectType {
    Cluster,
    Node,
    Vhost,
    Journal,
    Queue,
    Connection,
    Shovel,
    Exchange,
    Federation,
}

impl fmt::Display for ProblemObjectType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl ProblemExample {
    pub fn named(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    pub fn queue(queue: &Queue) -> Self {
        Self { vhost: Some(queue.vhost.to_string()), ..Self::named(&queue.name) }
    }

    #[must_use]
    pub fn with_detail(self, detail: String) -> Self {
        Self { detail: Some(detail), ..self }
    }
}
