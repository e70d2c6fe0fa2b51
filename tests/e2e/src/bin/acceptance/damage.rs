//! `damage`: damages a random file of one node in three per round, under confirmed load.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use e2e::cluster::{Cluster, ClusterBuilder, node_name};
use e2e::http::Api;
use e2e::load::Rng;
use e2e::node::Node;
use e2e::pair::SYNC_TIMEOUT;
use e2e::recovery_fixture::{check_health, start_load};
use e2e::runbook::{Runbook, rebuild_node};
use e2e::wait::{DEFAULT_TIMEOUT, until_ok_within};

use crate::Measurement;

/// The metric sums a node's two journals. Each needs two passes, because the first may have begun
/// before the damage; the rest is a margin for journals that are scrubbed at different speeds.
const SCRUB_PASSES: u64 = 6;
const HEALING_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy)]
enum NodeState {
    Killed,
    Stopped,
    Running,
}

pub(crate) fn measure(rounds: usize, seed: u64) -> Measurement {
    let mut cluster = ClusterBuilder::new()
        .set("journal.segment_size", "1MiB")
        .set("journal.scrub_interval", "200ms")
        .set("journal.scrub_rate", "256MiB")
        .set("quorum_queue.continuous_membership_reconciliation.trigger_interval", "200ms")
        .start();
    let loads = start_load(&cluster, 5000, 50);
    await_healed(&mut cluster, 0).expect("healthy cluster before the first round");
    let mut rng = Rng::new(seed);
    let mut details = Vec::new();
    let mut completed = 0;
    // After a round that panics, the messages are still verified and the logs saved.
    let mut passed = catch_unwind(AssertUnwindSafe(|| {
        for round in 1..=rounds {
            details.extend(run_round(&mut cluster, &mut rng, round));
            for load in &loads {
                load.await_more_confirms(1);
            }
            completed = round;
        }
    }))
    .is_ok();
    let interventions = details.len();
    let (mut confirmed, mut lost) = (0, 0);
    for load in loads {
        let report = load.finish(SYNC_TIMEOUT);
        passed &= report.is_valid();
        confirmed += report.confirmed;
        lost += report.missing.len();
        details.push(report.to_string());
    }
    if !passed || interventions > 0 {
        let directory = std::env::temp_dir().join(format!("leveret-damage-{}", std::process::id()));
        fs::create_dir_all(&directory).expect("create log directory");
        for (index, node) in cluster.nodes.iter().enumerate() {
            fs::write(directory.join(format!("n{index}.log")), node.log()).expect("save log");
        }
        details.push(format!("node logs: {}", directory.display()));
    }
    Measurement {
        summary: format!(
            "{completed} of {rounds} rounds, seed {seed}: {interventions} needed an operator; \
             {confirmed} confirmed, {lost} of them lost\n  {}",
            details.join("\n  "),
        ),
        passed,
    }
}

/// Returns the fault and its effect if the round needed an operator.
fn run_round(cluster: &mut Cluster, rng: &mut Rng, round: usize) -> Option<String> {
    let started = Instant::now();
    let victim = rng.below(3);
    let state = [NodeState::Killed, NodeState::Stopped, NodeState::Running][rng.below(3)];
    let node = cluster.node(victim);
    match state {
        NodeState::Killed => node.kill(),
        NodeState::Stopped => _ = node.stop(),
        NodeState::Running => {}
    }
    // A running node can remove the chosen file at any time.
    let damage = until_ok_within(DEFAULT_TIMEOUT, || damage_file(&node.directory, rng))
        .expect("damage a file");
    let fault = format!("round {round}: {} ({state:?}), {damage}", node_name(victim));
    eprint!("{fault}: ");
    let Err(reason) = restart_and_heal(cluster, victim) else {
        eprintln!("healed in {:.1?}", started.elapsed());
        return None;
    };
    eprintln!("needs an operator: {reason}");
    rebuild_node(&mut Runbook::open("damaged-disk.md"), cluster, victim);
    await_healed(cluster, victim).expect("healthy cluster after following the runbook");
    Some(format!("{fault}: {reason}"))
}

/// A running node must first heal in place. The restart then exposes damage to files that are read
/// only at start-up, which would otherwise be attributed to a later round.
fn restart_and_heal(cluster: &mut Cluster, victim: usize) -> Result<(), String> {
    if cluster.node(victim).is_running() {
        await_healed(cluster, victim)?;
        cluster.node(victim).stop();
    }
    cluster.spawn(victim);
    await_healed(cluster, victim)
}

/// Waits until `victim` is scrubbed and the cluster is healthy. Fails at once if `victim` exits.
fn await_healed(cluster: &mut Cluster, victim: usize) -> Result<(), String> {
    let mut baseline = u64::MAX;
    until_ok_within(HEALING_TIMEOUT, || {
        for (index, node) in cluster.nodes.iter_mut().enumerate() {
            if let Some(status) = node.try_wait() {
                assert_eq!(index, victim, "an undamaged node exited with {status}");
                let log = node.log();
                let error = log.lines().rev().take(5).find(|line| line.contains("ERROR"));
                let reason = error.or_else(|| log.lines().next_back()).unwrap_or_default();
                return Ok(Err(format!("{status}: {reason}")));
            }
        }
        check_health(cluster).inspect_err(|_| baseline = u64::MAX)?;
        let passes = scrub_passes(cluster.node(victim)).ok_or("failed to read the scrub metric")?;
        // Count from the first healthy poll, when every journal is open.
        baseline = baseline.min(passes);
        if passes - baseline < SCRUB_PASSES {
            return Err("the scrub has not finished".to_owned());
        }
        Ok(Ok(()))
    })?
}

fn scrub_passes(node: &Node) -> Option<u64> {
    let text = Api::new(node.metrics).request("GET", "/metrics", None).ok()?.text();
    let line = text.lines().find(|line| line.starts_with("leveret_journal_scrub_passes_total"))?;
    line.rsplit(' ').next()?.parse().ok()
}

fn list_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(list_files(&path)?);
        } else if path.is_file() {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

/// Damages a random file in place and describes the damage.
fn damage_file(directory: &Path, rng: &mut Rng) -> io::Result<String> {
    // Choosing the directory first keeps the many segments from crowding out the other files.
    let mut files = list_files(directory)?;
    let mut parents: Vec<PathBuf> = files.iter().map(|path| path.with_file_name("")).collect();
    parents.sort();
    parents.dedup();
    let parent = &parents[rng.below(parents.len())];
    files.retain(|path| path.with_file_name("") == *parent);
    let path = &files[rng.below(files.len())];
    let name = path.strip_prefix(directory).unwrap_or(path).display();

    let bytes = fs::read(path)?;
    // Preallocated space is zero.
    let used: Vec<usize> = (0..bytes.len()).filter(|offset| bytes[*offset] != 0).collect();
    let kind = rng.below(4);
    if kind == 0 || used.is_empty() {
        fs::remove_file(path)?;
        return Ok(format!("deleted {name}"));
    }
    let offset = used[rng.below(used.len())];
    let file = File::options().write(true).open(path)?;
    match kind {
        1 => {
            file.write_all_at(&[bytes[offset] ^ (1_u8 << rng.below(8))], offset as u64)?;
            Ok(format!("flipped a bit of {name} at {offset}"))
        }
        2 => {
            let length = (1 + rng.below(8192)).min(bytes.len() - offset);
            file.write_all_at(&vec![0; length], offset as u64)?;
            Ok(format!("zeroed {length} bytes of {name} at {offset}"))
        }
        _ => {
            file.set_len(offset as u64)?;
            Ok(format!("truncated {name} at {offset}"))
        }
    }
}
