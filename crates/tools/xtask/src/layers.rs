//! Checks the dependencies between the crates of the workspace.

use std::fs;

use super::repository::{manifests, report, root};

/// The folders of `crates/`, from the bottom up. A crate may use its own folder and lower ones.
const LAYERS: &[&str] = &[
    "base",
    "storage",
    "cluster",
    "api",
    "queues",
    "wire",
    "services",
    "protocols",
    "admin",
    "node",
    "tools",
];

/// The layers that do a node's work. Front ends reach them only through the layer `api`.
const BEHIND_API: &[&str] = &["queues", "services"];

/// The crates that serve clients. They use neither [`BEHIND_API`] nor [`DRIVERS`].
const FRONT_ENDS: &[&str] = &["amqp", "amqp10", "connection-driver", "management", "mqtt", "stomp"];

/// The crates below the layer `api` that own a node's disk and links.
const DRIVERS: &[&str] = &["cluster", "journal", "peer", "raft"];

/// Libraries that only one crate may use.
const SINGLE_CRATE_LIBRARIES: &[(&str, &str)] = &[("rocksdb", "leveret"), ("openraft", "raft")];

/// Crates that contain only state machines and data types, and use `clippy-pure.toml`.
const PURE: &[&str] = &[
    "amqp",
    "amqp10",
    "amqp10-codec",
    "journal-activation",
    "message",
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

impl Crate {
    fn folder(&self) -> &str {
        self.directory.split('/').nth(1).expect("a crate is in a folder of crates/")
    }

    fn layer(&self) -> usize {
        let layer = LAYERS.iter().position(|layer| *layer == self.folder());
        layer.unwrap_or_else(|| panic!("add the folder of {} to LAYERS", self.directory))
    }

    fn may_use(&self, used: &Self) -> bool {
        let is_hidden = BEHIND_API.contains(&used.folder()) || DRIVERS.contains(&&*used.name);
        used.layer() <= self.layer() && !(FRONT_ENDS.contains(&&*self.name) && is_hidden)
    }
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let (crates, mut findings) = (crates(), Vec::new());
    for user in &crates {
        for used in &user.dependencies {
            let in_workspace = crates.iter().find(|it| it.directory.ends_with(&format!("/{used}")));
            let owner = SINGLE_CRATE_LIBRARIES.iter().find(|(library, _)| library == used);
            if in_workspace.is_some_and(|used| !user.may_use(used))
                || owner.is_some_and(|(_, owner)| user.name != *owner)
            {
                findings.push(format!("{} must not depend on {used}", user.name));
            }
        }
    }
    report("forbidden dependencies", &findings);
}

#[test]
fn architecture_lists_and_draws_the_layers_from_the_top_down() {
    for (path, before, after) in
        [("ARCHITECTURE.md", "\n| `", "` |"), ("docs/images/architecture.svg", ">", "/<")]
    {
        let text = fs::read_to_string(root().join(path)).unwrap();
        let find = |layer| text.find(&format!("{before}{layer}{after}"));
        let positions: Option<Vec<_>> = LAYERS.iter().rev().map(find).collect();
        assert!(positions.is_some_and(|it| it.is_sorted()), "{path} differs from LAYERS");
    }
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

/// A crate on the message path would reuse the unoptimised instances of their generic functions.
#[test]
fn optimised_crates_use_no_unoptimised_ones() {
    let workspace: toml::Table =
        fs::read_to_string(root().join("Cargo.toml")).unwrap().parse().unwrap();
    let overrides = &workspace["profile"]["dev"]["package"];
    let is_unoptimised = |name: &str| {
        overrides.get(name).and_then(|it| it.get("opt-level")?.as_integer()) == Some(0)
    };
    let mut findings = Vec::new();
    // The load generator is measured only in release builds.
    for user in crates().iter().filter(|it| !is_unoptimised(&it.name) && it.folder() != "tools") {
        let used = user.dependencies.iter().filter(|used| is_unoptimised(used));
        findings.extend(used.map(|used| format!("{} uses {used}", user.name)));
    }
    report("unoptimised dependencies", &findings);
}
