//! Checks the dependencies between the crates of the workspace.

use std::fs;

use super::repository::{manifests, report, root};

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
    &["config"],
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

/// A crate in `crates/`.
struct Crate {
    name: String,
    directory: String,
    dependencies: Vec<String>,
}

fn crates() -> Vec<Crate> {
    let mut crates = Vec::new();
    for (directory, file) in manifests() {
        if directory.starts_with("crates/") {
            let manifest: toml::Table = file.text.parse().expect("invalid manifest");
            let name = manifest["package"]["name"].as_str().expect("missing name").to_owned();
            let table = manifest.get("dependencies").and_then(toml::Value::as_table);
            let dependencies = table.into_iter().flat_map(toml::Table::keys).cloned().collect();
            crates.push(Crate { name, directory, dependencies });
        }
    }
    crates
}

fn layer(name: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.contains(&name))
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let mut findings = Vec::new();
    for Crate { name, dependencies, .. } in crates() {
        assert!(layer(&name).is_some(), "add {name} to LAYERS");
        for used in dependencies {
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
    let crates = crates();
    for name in PURE {
        let found = crates.iter().find(|found| found.name == *name);
        let Crate { directory, dependencies, .. } = found.expect("PURE lists an unknown crate");
        for used in dependencies {
            if IMPURE.contains(&used.as_str()) {
                findings.push(format!("{name} depends on {used}"));
            }
        }
        let path = root().join(directory).join("clippy.toml");
        if fs::read_to_string(path).ok().as_ref() != Some(&rules) {
            findings.push(format!("{directory}/clippy.toml is not a link to clippy-pure.toml"));
        }
    }
    report("pure crates", &findings);
}
