//! The workloads of the suite.

use Target::{Classic, Cluster, Follower, Quorum, SlowCluster, SlowDisk, Tls};

/// The deployment and queue type that a workload runs on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    /// A single node.
    Classic,
    /// The TLS listener of that node.
    Tls,
    /// A single node whose syncs are delayed.
    SlowDisk,
    /// Classic queues on the first of three nodes, with as many copies as the broker gives them.
    Cluster,
    /// Likewise, on nodes whose syncs are delayed.
    SlowCluster,
    /// The first of three nodes, which also declares the queues and therefore leads them.
    Quorum,
    /// The second of those nodes.
    Follower,
}

impl Target {
    pub(super) fn name(self) -> &'static str {
        match self {
            Classic => "classic",
            Tls => "classic-tls",
            SlowDisk => "classic-slow-disk",
            Cluster => "classic-cluster",
            SlowCluster => "classic-slow-cluster",
            Quorum => "quorum",
            Follower => "quorum-follower",
        }
    }

    pub(super) fn is_quorum(self) -> bool {
        matches!(self, Quorum | Follower)
    }
}

#[derive(Debug)]
pub(super) struct Workload {
    name: &'static str,
    pub title: &'static str,
    /// Command-line options of `leveret-perf`, separated by spaces.
    pub options: &'static str,
    targets: &'static [Target],
}

impl Workload {
    /// A unique name such as `quorum/steady-1000`.
    pub(super) fn id(&self, target: Target) -> String {
        format!("{}/{}", target.name(), self.name)
    }
}

const USUAL: &[Target] = &[Classic, Cluster, Quorum];
const WITH_SLOW_DISK: &[Target] = &[Classic, SlowDisk, Cluster, Quorum];

#[rustfmt::skip]
pub(super) const OPERATIONS: &[Workload] = &[
    Workload { name: "connect", title: "Connect, declare, publish and close", targets: USUAL,
        options: "--publishers 0 --repeat connect --persistent --size 1024" },
    Workload { name: "confirm", title: "Publish and wait for the confirm", targets: WITH_SLOW_DISK,
        options: "--publishers 0 --repeat confirm --persistent --size 1024" },
    Workload { name: "rpc", title: "RPC with direct reply-to", targets: USUAL,
        options: "--publishers 0 --repeat rpc --size 1024" },
    Workload { name: "prefetch-1", title: "Consume with prefetch 1",
        targets: &[Classic, Cluster, SlowCluster, Quorum],
        options: "--publishers 0 --repeat prefetch --persistent --size 1024" },
    Workload { name: "redeclare", title: "Redeclare a queue", targets: USUAL,
        options: "--publishers 0 --repeat declare" },
    Workload { name: "get-empty", title: "Empty `basic.get`", targets: USUAL,
        options: "--publishers 0 --repeat get" },
];

/// The largest come last, because the memory that they leave resident would inflate later figures.
#[rustfmt::skip]
pub(super) const THROUGHPUT: &[Workload] = &[
    Workload { name: "steady-1000", title: "1,000 messages per second", targets: USUAL,
        options: "--persistent --size 1024 --confirms 100 --ack-every 1 --prefetch 100 --rate 1000" },
    Workload { name: "workers-50", title: "50 publishers, 50 consumers", targets: WITH_SLOW_DISK,
        options: "--persistent --size 1024 --confirms 1 --ack-every 1 --prefetch 1 --publishers 50 \
                  --consumers 50" },
    Workload { name: "pipelined-16B", title: "Pipelined, 16 B", targets: USUAL,
        options: "--persistent --size 16 --confirms 1000 --ack-every 10" },
    Workload { name: "pipelined-1KiB", title: "Pipelined, 1 KiB",
        targets: &[Classic, Tls, Cluster, Quorum, Follower],
        options: "--persistent --size 1024 --confirms 1000 --ack-every 10" },
    Workload { name: "headers", title: "Pipelined, with IDs and headers", targets: &[Classic, Quorum],
        options: "--persistent --size 256 --properties --confirms 1000 --ack-every 1" },
    Workload { name: "amqp10", title: "The same over AMQP 1.0", targets: &[Classic, Quorum],
        options: "--persistent --size 256 --properties --confirms 1000 --ack-every 1 --amqp10" },
    Workload { name: "topic", title: "The same through a topic exchange", targets: &[Classic],
        options: "--persistent --size 256 --properties --confirms 1000 --ack-every 1 --exchange amq.topic" },
    Workload { name: "limits", title: "The same with a TTL and priorities", targets: &[Classic],
        options: "--persistent --size 256 --properties --confirms 1000 --ack-every 1 \
                  --queue-args {\"x-message-ttl\":600000,\"x-max-priority\":9}" },
    Workload { name: "stream", title: "A stream with five readers", targets: &[Classic, Cluster],
        options: "--persistent --size 256 --properties --confirms 1000 --ack-every 10 --consumers 5 \
                  --stream" },
    Workload { name: "queues-200", title: "200 queues, one message in flight each", targets: USUAL,
        options: "--persistent --size 1024 --confirms 1 --ack-every 1 --queues 200 --publishers 200 \
                  --consumers 200" },
    Workload { name: "fanout-50", title: "Fanout to 50 queues", targets: USUAL,
        options: "--persistent --size 1024 --confirms 100 --ack-every 10 --queues 50 --consumers 50 \
                  --exchange amq.fanout" },
    Workload { name: "large-1MiB", title: "Messages of 1 MiB", targets: USUAL,
        options: "--persistent --size 1048576 --confirms 8 --ack-every 1 --prefetch 8" },
    Workload { name: "flood-1KiB", title: "Transient, no confirms or acks", targets: &[Classic],
        options: "--size 1024" },
];

/// Returns the workload called `name`, which must exist.
pub(super) fn named(name: &str) -> &'static Workload {
    OPERATIONS
        .iter()
        .chain(THROUGHPUT)
        .find(|workload| workload.name == name)
        .expect("a known name")
}

/// Pairs each workload with each of its targets.
pub(super) fn with_targets(workloads: &[Workload]) -> impl Iterator<Item = (&Workload, Target)> {
    workloads
        .iter()
        .flat_map(|workload| workload.targets.iter().map(move |target| (workload, *target)))
}

/// Returns all workloads and their targets, in the order in which they run.
pub(super) fn all() -> impl Iterator<Item = (&'static Workload, Target)> {
    with_targets(OPERATIONS).chain(with_targets(THROUGHPUT))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use crate::options::CommandLine;

    #[test]
    fn all_workloads_have_valid_options() {
        for (workload, _) in super::all() {
            let line = format!("leveret-perf {}", workload.options);
            CommandLine::try_parse_from(line.split(' ')).unwrap().options.validate().unwrap();
        }
    }
}
