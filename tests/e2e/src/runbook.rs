//! Executes the `sh` blocks of the documents in `docs/runbooks`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::process::Command;

use crate::cluster::{Cluster, node_name};
use crate::node;
use crate::pair::SYNC_TIMEOUT;
use crate::recovery_fixture::QUORUM_QUEUES;
use crate::wait::until_ok_within;

pub const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/runbooks");

#[derive(Debug)]
struct Step {
    script: String,
    /// Set if the text tells the operator to "Repeat" the commands. Other steps get one attempt.
    repeats: bool,
}

/// The steps of one runbook, keyed by their headings without the step number.
#[derive(Debug, Default)]
pub struct Runbook {
    steps: BTreeMap<String, Step>,
    pending: BTreeSet<String>,
    variables: BTreeMap<&'static str, OsString>,
    /// Receives the files that steps write.
    directory: Option<tempfile::TempDir>,
}

impl Runbook {
    /// Parses a runbook. Panics on a code block that is not marked `sh`, which would go untested.
    pub fn open(file: &str) -> Self {
        let text = std::fs::read_to_string(format!("{DIRECTORY}/{file}")).expect("read runbook");
        let directory = Some(tempfile::tempdir().expect("create temporary directory"));
        let mut runbook = Self { directory, ..Self::default() };
        for section in text.split("\n##").filter(|section| section.contains("```")) {
            let heading = section.lines().next().unwrap_or_default();
            let heading = heading.trim_start_matches(|first: char| !first.is_alphabetic());
            let blocks = section.split("```").skip(1).step_by(2);
            let script =
                blocks.map(|block| block.strip_prefix("sh\n").expect("sh block")).collect();
            assert!(runbook.pending.insert(heading.to_owned()), "duplicate step: {heading}");
            let repeats = section.contains("Repeat ");
            runbook.steps.insert(heading.to_owned(), Step { script, repeats });
        }
        runbook
    }

    /// Sets an environment variable for later steps.
    pub fn set(&mut self, name: &'static str, value: impl Into<OsString>) {
        self.variables.insert(name, value.into());
    }

    /// Points `leveretctl` at a node.
    pub fn target(&mut self, cluster: &Cluster, node: usize) {
        self.set("LEVERET_URL", format!("http://{}", cluster.api(node).address));
    }

    /// Runs a step and returns its standard output. Panics if the step fails.
    pub fn run(&mut self, heading: &str) -> String {
        let step = self.steps.get(heading).unwrap_or_else(|| panic!("unknown step: {heading}"));
        let binaries = node::binary().with_file_name("");
        let path = format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap_or_default());
        let mut command = Command::new("sh");
        command.arg("-euxc").arg(&step.script).env("PATH", path).envs(&self.variables);
        if let Some(directory) = &self.directory {
            command.current_dir(directory);
        }
        self.pending.remove(heading);
        until_ok_within(SYNC_TIMEOUT, || {
            let output = command.output().expect("run sh");
            if output.status.success() {
                return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
            }
            assert!(step.repeats, "{heading}: {output:?}");
            Err(output)
        })
        .unwrap_or_else(|output| panic!("{heading}: {output:?}"))
    }

    /// Returns the headings of the steps that have not been run.
    pub fn pending(&self) -> &BTreeSet<String> {
        &self.pending
    }
}

/// Follows "Rebuild the node" of `damaged-disk.md` for one of three nodes.
pub fn rebuild_node(runbook: &mut Runbook, cluster: &mut Cluster, node: usize) {
    let saved = tempfile::tempdir().expect("create temporary directory");
    runbook.target(cluster, (node + 1) % 3);
    runbook.set("NODE", node_name(node));
    runbook.set("DATA_DIR", &cluster.node(node).directory);
    runbook.set("SAVED_DIR", saved.path().join("data"));
    runbook.set("QUEUES", QUORUM_QUEUES.join(" "));
    cluster.kill(node);
    runbook.run("Check the other copies");
    runbook.run("Set the data aside");
    cluster.start(node);
    runbook.run("Replace the queue members");
}
