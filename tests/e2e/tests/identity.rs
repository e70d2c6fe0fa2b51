//! Node identity checks: cloned data directories, restored backups and recovery from the permanent
//! loss of a majority.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::node::{self, Node};
use e2e::table;
use e2e::wait::{scaled_count, until, until_some_within};

/// Runs an offline `leveret` subcommand.
pub(crate) fn run_leveret(arguments: &[&str]) -> Output {
    Command::new(node::binary()).args(arguments).output().expect("failed to run leveret")
}

fn output_text(output: &Output) -> String {
    let combined = [&output.stdout[..], &output.stderr[..]].concat();
    String::from_utf8_lossy(&combined).into_owned()
}

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("failed to create directory");
    for entry in fs::read_dir(from).expect("failed to read directory") {
        let entry = entry.expect("failed to read directory entry");
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &target);
        } else if entry.path().is_file() {
            // A killed node leaves its control socket, which cannot be copied.
            fs::copy(entry.path(), target).expect("failed to copy file");
        }
    }
}

/// Publishes `messages` numbered messages through `node` and waits for their confirms.
pub(crate) fn fill(cluster: &Cluster, node: usize, queue: &str, messages: u64) {
    let mut client = cluster.channel(node);
    client.confirm_select(1).unwrap();
    for number in 0..messages {
        client.publish_to_queue(1, queue, number.to_string()).unwrap();
    }
    let confirmed = client.collect_confirms(1, messages as usize).unwrap().acked().len();
    assert_eq!(confirmed as u64, messages);
}

/// Asserts that the node exits with an error and logs `expected_log`.
pub(crate) fn assert_startup_fails(node: &mut Node, expected_log: &str) {
    let status = node.await_exit();
    assert!(!status.success(), "{status}");
    assert!(node.log().contains(expected_log), "{expected_log}:\n{}", node.log());
}

/// Starts a clone of node 2 from `backup` while the original is running.
fn cloned_data_directory_is_refused(cluster: &mut Cluster, backup: &Path) {
    let mut cloned_node = cluster.node(2).clone_config();
    copy_dir(backup, &cloned_node.directory);
    for _ in 0..scaled_count(2, 3) {
        cloned_node.spawn();
        assert_startup_fails(&mut cloned_node, "leveret reincarnate");
    }
    // The original is unaffected.
    fill(cluster, 2, "q", 10);
    assert!(cluster.node(2).try_wait().is_none());
}

#[test]
fn copied_data_directory_is_refused_until_reincarnated() {
    let mut cluster = ClusterBuilder::new().single_copy().start();
    let mut client = cluster.channel(2);
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    client.declare_queue(1, "here", DURABLE, &table! {}).unwrap();
    drop(client);
    fill(&cluster, 0, "q", 10);
    fill(&cluster, 2, "here", 3);
    cluster.node(2).stop();
    let scratch = tempfile::tempdir().unwrap();
    let (directory, backup) = (cluster.node(2).directory.clone(), scratch.path().join("backup"));
    copy_dir(&directory, &backup);
    cluster.start(2);
    fill(&cluster, 2, "q", 10);
    cloned_data_directory_is_refused(&mut cluster, &backup);
    cluster.kill(2);
    cluster.node(2).wipe();
    copy_dir(&backup, &directory);

    // Every attempt is refused, even once the peers have dropped the old link, and even when no
    // peer is running to detect the stale data.
    for peers_running in [true, true, false] {
        if !peers_running {
            cluster.kill(0);
            cluster.kill(1);
        }
        cluster.spawn(2);
        assert_startup_fails(cluster.node(2), "leveret reincarnate");
    }
    cluster.spawn(0);
    cluster.start(1);
    let path = directory.display().to_string();
    let unconfirmed = run_leveret(&["reincarnate", &path]);
    assert_eq!(unconfirmed.status.code(), Some(64), "{}", output_text(&unconfirmed));
    assert!(
        output_text(&unconfirmed)
            .contains("Classic queue 'here' in vhost '/' will be lost: 3 messages.")
    );
    let identity = fs::read_to_string(directory.join("identity")).unwrap();
    let confirmed = run_leveret(&["reincarnate", &path, "--force"]);
    assert!(confirmed.status.success(), "{}", output_text(&confirmed));
    assert_ne!(fs::read_to_string(directory.join("identity")).unwrap(), identity);
    cluster.start(2);
    cluster.await_depth(2, "q", 30);
    cluster.await_depth(2, "here", 0);
}

fn reincarnate_validates_the_data_directory(single: &mut Node) {
    let empty = tempfile::tempdir().unwrap();
    let path = empty.path().display().to_string();
    let on_empty_dir = run_leveret(&["reincarnate", &path]);
    assert_eq!(on_empty_dir.status.code(), Some(65));
    assert!(
        output_text(&on_empty_dir).contains("is not a Leveret data directory"),
        "{}",
        output_text(&on_empty_dir)
    );

    let path = single.directory.display().to_string();
    let running = run_leveret(&["reincarnate", &path]);
    assert_eq!(running.status.code(), Some(65));
    assert!(output_text(&running).contains("is in use by process"), "{}", output_text(&running));
    single.stop();
    let on_single = run_leveret(&["reincarnate", &path]);
    assert!(on_single.status.success());
    assert!(
        output_text(&on_single).contains("belongs to a single node"),
        "{}",
        output_text(&on_single)
    );
    single.start();
}

#[test]
fn single_node_recovers_from_permanent_majority_loss() {
    let mut cluster = ClusterBuilder::new().single_copy().set("cluster.name", "shop").start();
    let mut client = cluster.channel(1);
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    client.declare_exchange(1, "x", "direct", DURABLE, &table! {}).unwrap();
    client.bind(1, "q", "x", "k", &table! {}).unwrap();
    client.declare_queue(1, "theirs", DURABLE, &table! {}).unwrap();
    let single = table! { "x-queue-type" => "quorum", "x-quorum-initial-group-size" => 1 };
    client.declare_queue(1, "single", DURABLE, &single).unwrap();
    for queue in ["theirs", "single"] {
        client.bind(1, queue, "x", "k", &table! {}).unwrap();
    }
    drop(client);
    fill(&cluster, 1, "theirs", 5);
    fill(&cluster, 1, "single", 5);
    cluster.channel(0).declare_queue(1, "mine", DURABLE, &table! {}).unwrap();
    fill(&cluster, 1, "q", 100);
    fill(&cluster, 0, "mine", 5);
    cluster.await_replicated(0, "q");
    for node in 0..3 {
        cluster.node(node).stop();
    }
    let arguments = cluster.node(0).command_line();
    let recover = |extra_args: &[&str]| {
        let mut args = vec!["recover-metadata", "--from-this-node"];
        args.extend(extra_args);
        args.extend(arguments.iter().map(String::as_str));
        run_leveret(&args)
    };
    for invalid_args in [&[][..], &["--confirm", "shup"]] {
        let unconfirmed = recover(invalid_args);
        assert_eq!(unconfirmed.status.code(), Some(64), "{}", output_text(&unconfirmed));
        let text = output_text(&unconfirmed);
        assert!(
            text.contains("the plan was not executed. To proceed, pass --confirm shop"),
            "{text}"
        );
        assert!(text.contains("queue 'theirs' in vhost '/': hosted on node 'n1'"), "{text}");
    }
    // Verify that the unconfirmed attempts changed nothing.
    for node in 0..3 {
        cluster.spawn(node);
    }
    cluster.await_formed();
    cluster.await_depth(0, "q", 100);
    for node in 0..3 {
        cluster.kill(node);
    }
    let confirmed = recover(&["--confirm", "shop"]);
    assert!(confirmed.status.success(), "{}", output_text(&confirmed));
    cluster.start(0);
    cluster.await_depth(0, "q", 100);
    cluster.await_depth(0, "mine", 5);
    let mut client = cluster.channel(0);
    client.confirm_select(1).unwrap();
    let message = e2e::content::Properties::persistent();
    client.publish(1, "x", "k", &message, "after").unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked(), [1]);
    cluster.await_depth(0, "theirs", 1);
    cluster.await_depth(0, "single", 1);

    // Former members are refused, even though they would form a majority together.
    cluster.spawn(1);
    cluster.spawn(2);
    for node in 1..3 {
        until_some_within(Duration::from_secs(30), "the former member is refused", || {
            cluster.nodes[node].log().contains("whose data directory must be emptied").then_some(())
        });
        cluster.kill(node);
    }
    let nodes = cluster.api(0).get_json("nodes");
    let running = nodes.as_array().unwrap().iter().filter(|node| node["running"] == true);
    assert_eq!(running.count(), 1, "{nodes}");
    cluster.await_depth(0, "q", 101);
}

#[test]
fn cluster_members_keep_their_identity() {
    let mut cluster = ClusterBuilder::new().start();
    e2e::scenarios!(
        a_cold_backup_of_all_nodes_restores_without_reincarnation(&mut cluster),
        a_lost_identity_is_refused_on_every_start(cluster.node(2)),
    );
}

fn a_cold_backup_of_all_nodes_restores_without_reincarnation(cluster: &mut Cluster) {
    cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    cluster.channel(2).declare_queue(1, "here", DURABLE, &table! {}).unwrap();
    fill(cluster, 0, "q", 10);
    fill(cluster, 2, "here", 3);
    for node in &mut cluster.nodes {
        node.stop();
        copy_dir(&node.directory, &node.temp_dir().join("backup"));
    }
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.await_formed();
    fill(cluster, 0, "q", 10);
    for node in &mut cluster.nodes {
        node.kill();
        node.wipe();
        copy_dir(&node.temp_dir().join("backup"), &node.directory);
    }
    // A quorum queue member is enough to require `--force`.
    let unconfirmed =
        run_leveret(&["reincarnate", &cluster.node(0).directory.display().to_string()]);
    assert_eq!(unconfirmed.status.code(), Some(64), "{}", output_text(&unconfirmed));
    assert!(
        output_text(&unconfirmed).contains("its copy of the metadata"),
        "{}",
        output_text(&unconfirmed)
    );
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.await_formed();
    cluster.await_depth(1, "q", 10);
    cluster.await_depth(1, "here", 3);
}

#[test]
fn a_node_of_an_earlier_cluster_is_refused_under_the_name_of_a_member() {
    let mut cluster = ClusterBuilder::new().start();
    (0..3).for_each(|node| cluster.kill(node));
    let mut foreign = cluster.node(2).clone_config();
    copy_dir(&cluster.node(2).directory, &foreign.directory);
    for node in 0..3 {
        cluster.node(node).wipe();
        cluster.spawn(node);
    }
    cluster.await_formed();
    cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    // The other cluster's node is refused even while the member of that name is down.
    cluster.kill(2);
    foreign.spawn();
    for node in [&foreign, &cluster.nodes[0]] {
        until("the refusal is logged", || node.log().contains("n2 belongs to another cluster"));
    }
    until("the foreign node is not ready", || {
        let ready = "/api/health/checks/ready-to-serve-clients";
        let response = e2e::http::Api::new(foreign.http).request("GET", ready, None);
        response.is_ok_and(|response| response.text().contains("another cluster"))
    });
    cluster.start(2);
    fill(&cluster, 2, "q", 10);
}

#[test]
fn a_single_node_protects_its_identity() {
    let mut node = node::NodeBuilder::new().start();
    reincarnate_validates_the_data_directory(&mut node);
    let mut client = e2e::cluster::channel(node.amqp).unwrap();
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    a_lost_identity_is_refused_on_every_start(&mut node);
}

fn a_lost_identity_is_refused_on_every_start(node: &mut Node) {
    node.kill();
    let (identity, saved) = (node.directory.join("identity"), node.temp_dir().join("saved"));
    fs::rename(&identity, &saved).unwrap();
    fs::remove_file(node.directory.join("identity.copy")).unwrap();
    for _ in 0..2 {
        node.spawn();
        assert_startup_fails(node, "has lost its identity file");
    }
    fs::rename(&saved, &identity).unwrap();
    node.start();
}

#[test]
fn a_damaged_identity_file_is_repaired_at_start_and_while_running() {
    let node = &mut node::NodeBuilder::new().start();
    node.kill();
    fs::write(node.directory.join("identity"), "damaged").unwrap();
    node.start();
    let copy = node.directory.join("identity.copy");
    fs::remove_file(&copy).unwrap();
    until("the copy is written again", || copy.exists());
    assert!(fs::read_to_string(&copy).unwrap().contains("\nboot 2\n"));
}

fn read_tree(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| read_tree(&entry.unwrap().path())).collect(),
        Err(_) if !path.is_file() => BTreeMap::new(),
        Err(_) => BTreeMap::from([(path.to_owned(), fs::read(path).unwrap())]),
    }
}

#[test]
fn a_data_directory_of_an_older_format_is_refused_unchanged() {
    let mut node = node::NodeBuilder::new().start();
    node.kill();
    // Without the other files, opening the journal or the metadata store would create some.
    for has_data in [true, false] {
        if !has_data {
            fs::remove_dir_all(&node.directory).unwrap();
            fs::create_dir(&node.directory).unwrap();
        }
        let identity = "leveret identity 4\nnode 00000000000000aa\nboot 1\nchecksum 0e2ce759\n";
        for name in ["identity", "identity.copy"] {
            fs::write(node.directory.join(name), identity).unwrap();
        }
        let before = read_tree(&node.directory);
        let directory = node.directory.display().to_string();
        node.spawn();
        assert_startup_fails(&mut node, "has format version 4");
        for output in [
            run_leveret(&["reincarnate", &directory, "--force"]),
            run_leveret(&[
                "recover-metadata",
                "--from-this-node",
                "--set",
                &format!("data_dir={directory}"),
            ]),
        ] {
            let text = output_text(&output);
            assert!(!output.status.success(), "{text}");
            for part in ["has format version 4", "leveretctl backup", "leveretctl restore"] {
                assert!(text.contains(part), "{text}");
            }
        }
        assert_eq!(read_tree(&node.directory), before);
    }
}
