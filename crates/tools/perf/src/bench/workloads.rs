//! The workloads of the suite.

use serde::{Deserialize, Serialize};

const PIPELINED: &str = "--persistent --size 1024 --confirms 1000 --ack-every 10";
const STEADY: &str =
    "--persistent --size 1024 --confirms 100 --ack-every 1 --prefetch 100 --rate 1000";

/// Transient messages, which only classic queues support.
const FLOODS: [(&str, &str); 2] = [("flood-16B", "--size 16"), ("flood-1KiB", "--size 1024")];

const PERSISTENT: [(&str, &str); 8] = [
    ("pipelined-16B", "--persistent --size 16 --confirms 1000 --ack-every 10"),
    ("pipelined-1KiB", PIPELINED),
    ("one-by-one", "--persistent --size 1024 --confirms 1 --ack-every 1 --prefetch 1"),
    (
        "workers-50",
        "--persistent --size 1024 --confirms 1 --ack-every 1 --prefetch 1 --publishers 50 \
         --consumers 50",
    ),
    ("steady-1000", STEADY),
    (
        "queues-200",
        "--persistent --size 1024 --confirms 1 --ack-every 1 --prefetch 10 --queues 200 \
         --publishers 200 --consumers 200 --rate 5",
    ),
    (
        "fanout-50",
        "--persistent --size 1024 --confirms 100 --ack-every 10 --queues 50 --consumers 50 \
         --exchange amq.fanout",
    ),
    ("large-1MiB", "--persistent --size 1048576 --confirms 8 --ack-every 1 --prefetch 8"),
];

const SWEEP_RATES: [u32; 5] = [100, 1_000, 5_000, 20_000, 50_000];

/// A set of workloads that share a deployment and a section of the page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Group {
    Classic,
    Quorum,
    Churn,
    ClassicSweep,
    QuorumSweep,
}

impl Group {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Quorum => "quorum",
            Self::Churn => "churn",
            Self::ClassicSweep => "classic-sweep",
            Self::QuorumSweep => "quorum-sweep",
        }
    }

    pub(super) fn is_sweep(self) -> bool {
        matches!(self, Self::ClassicSweep | Self::QuorumSweep)
    }

    pub(super) fn uses_cluster(self) -> bool {
        !matches!(self, Self::Classic | Self::ClassicSweep)
    }
}

/// Where publishers and consumers connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Endpoint {
    /// The first node, which also declares the queues and therefore leads them.
    Leader,
    /// The second node.
    Follower,
    /// The TLS listener of the single node.
    Tls,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Workload {
    pub group: Group,
    pub name: String,
    /// Command-line options of `leveret-perf`, separated by spaces.
    pub options: String,
    pub endpoint: Endpoint,
}

impl Workload {
    /// A unique name such as `quorum/steady-1000`.
    pub(super) fn id(&self) -> String {
        format!("{}/{}", self.group.name(), self.name)
    }

    /// Messages per second of all publishers together, or `None` if the rate is unlimited.
    pub(super) fn offered_rate(&self) -> Option<u32> {
        let value = |option: &str| -> Option<u32> {
            self.options.split(' ').skip_while(|word| *word != option).nth(1)?.parse().ok()
        };
        Some(value("--rate")? * value("--publishers").unwrap_or(1))
    }
}

/// Returns all workloads in the order in which they run.
pub(super) fn all() -> Vec<Workload> {
    let new = |group, (name, options): (&str, &str)| Workload {
        group,
        name: name.to_owned(),
        options: options.to_owned(),
        endpoint: Endpoint::Leader,
    };
    let mut all = Vec::new();
    for (group, sweep, endpoint, suffix) in [
        (Group::Classic, Group::ClassicSweep, Endpoint::Tls, "tls"),
        (Group::Quorum, Group::QuorumSweep, Endpoint::Follower, "follower"),
    ] {
        all.extend(SWEEP_RATES.map(|rate| {
            new(sweep, (&format!("rate-{rate}"), &format!("{PIPELINED} --rate {rate}")))
        }));
        all.extend(PERSISTENT.map(|workload| new(group, workload)));
        for (name, options) in [("steady-1000", STEADY), ("pipelined-1KiB", PIPELINED)] {
            all.push(Workload { endpoint, ..new(group, (&format!("{name}-{suffix}"), options)) });
        }
    }
    all.push(new(Group::Churn, ("temporary-queues", "--churn --publishers 0 --consumers 4")));
    // Last, because the memory that they leave resident would inflate later figures.
    all.extend(FLOODS.map(|workload| new(Group::Classic, workload)));
    all
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use crate::options::CommandLine;

    #[test]
    fn all_workloads_have_valid_options() {
        for workload in super::all() {
            let line = format!("leveret-perf {}", workload.options);
            CommandLine::try_parse_from(line.split(' ')).unwrap().options.validate().unwrap();
        }
    }
}
