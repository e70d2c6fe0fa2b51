//! Checks the dependencies between the crates of the workspace.

use std::fs;

use super::repository::{report, root};

/// Layers from the bottom up. A crate may depend only on crates of lower layers.
const LAYERS: &[&[&str]] = &[
    &["model", "xtask"],
    &["amqp-codec", "journal-activation", "runtime"],
    &["metadata"],
    &["auth"],
    &["amqp-client", "client-api"],
    &["admin-api", "connection-driver"],
    &["journal", "peer", "queue-core", "reconciler-planner"],
    &["raft", "stream-core"],
    &["cluster", "queue-shard"],
    &["gateway"],
    &["queue-classic", "queue-quorum"],
    &["journal-pair", "mover", "reconciler"],
    FRONT_ENDS,
    &["broker", "ctl", "perf"],
];

/// These reach the node through the API crates, and may use nothing above those.
const FRONT_ENDS: &[&str] = &["amqp", "management", "mqtt", "stomp"];

/// Libraries that only one crate may use.
const SINGLE_CRATE_LIBRARIES: &[(&str, &str)] = &[("rocksdb", "broker"), ("openraft", "raft")];

/// Crates that contain only state machines and data types, and use `clippy-pure.toml`.
const PURE: &[&str] = &[
    "amqp",
    "journal-activation",
    "metadata",
    "model",
    "mqtt",
    "queue-core",
    "reconciler-planner",
    "stomp",
    "stream-core",
];

/// Dependencies that provide clocks, randomness, I/O, locks or threads.
const IMPURE: &[&str] =
    &["arc-swap", "axum", "libc", "parking_lot", "rand", "runtime", "rustix", "tokio", "tracing"];

fn dependencies(name: &str) -> Vec<String> {
    let path = root().join("crates").join(name).join("Cargo.toml");
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{name}: {error}"));
    let manifest: toml::Table = text.parse().unwrap_or_else(|error| panic!("{name}: {error}"));
    let table = manifest.get("dependencies").and_then(toml::Value::as_table);
    table.map(|table| table.keys().cloned().collect()).unwrap_or_default()
}

fn layer(name: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.contains(&name))
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let mut findings = Vec::new();
    for entry in fs::read_dir(root().join("crates")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(layer(&name).is_some(), "add {name} to LAYERS");
        for used in dependencies(&name) {
            if layer(&used) >= layer(&name)
                || (FRONT_ENDS.contains(&name.as_str()) && layer(&used) > layer("admin-api"))
                || SINGLE_CRATE_LIBRARIES
                    .iter()
                    .any(|(library, owner)| used == *library && name != *owner)
            {
                findings.push(format!("{name} must not depend on {used}"));
            }
        }
    }
    report("forbidden dependencies", &findings);
}

#[test]
fn pure_crates_have_no_impure_dependencies() {
    let rules = fs::read_to_string(root().join("clippy-pure.toml")).unwrap();
    let mut findings = Vec::new();
    for name in PURE {
        for used in dependencies(name) {
            if IMPURE.contains(&used.as_str()) {
                findings.push(format!("{name} depends on {used}"));
            }
        }
        let path = root().join("crates").join(name).join("clippy.toml");
        if fs::read_to_string(path).ok().as_ref() != Some(&rules) {
            findings.push(format!("crates/{name}/clippy.toml is not a link to clippy-pure.toml"));
        }
    }
    report("pure crates", &findings);
}
