//! `resource-limits`, second part: behaviour when the file system fills up.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use e2e::client::confirms::Confirms;
use e2e::client::connect::ConnectOptions;
use e2e::client::topology::DURABLE;
use e2e::client::{Client, ClientError};
use e2e::http::Api;
use e2e::node::{Node, NodeBuilder};
use e2e::table;

use crate::Measurement;

const TMPFS_BYTES: u64 = 192 << 20;

/// A mounted tmpfs, unmounted when dropped.
pub(crate) struct Tmpfs(pub(crate) PathBuf);

impl Tmpfs {
    pub(crate) fn mount(number: usize, bytes: u64) -> Option<Self> {
        let path = std::env::temp_dir().join(format!("e2e-small-{}-{number}", std::process::id()));
        fs::create_dir_all(&path).ok()?;
        let status = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"])
            .arg(&path)
            .stderr(std::process::Stdio::null())
            .status()
            .ok()?;
        status.success().then_some(Self(path))
    }

    pub(crate) fn filler(&self) -> PathBuf {
        self.0.join("filler")
    }

    /// Uses up the free space, as another program could.
    pub(crate) fn fill(&self) {
        let mut file = File::create(self.filler()).expect("create filler file");
        let zeros = vec![0; 1 << 20];
        while file.write_all(&zeros).is_ok() {}
    }

    /// Like [`Self::fill`], but leaves up to `bytes` free.
    pub(crate) fn fill_except(&self, bytes: u64) {
        self.fill();
        let file = File::options().write(true).open(self.filler()).expect("open filler file");
        let length = file.metadata().expect("measure filler file").len();
        file.set_len(length.saturating_sub(bytes)).expect("shorten filler file");
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        Command::new("umount").arg("--lazy").arg(&self.0).status().ok();
        fs::remove_dir(&self.0).ok();
    }
}

pub(crate) fn measure() -> Measurement {
    let Some(tmpfs) = Tmpfs::mount(0, TMPFS_BYTES) else {
        return Measurement {
            summary: "full disk: failed to mount a tmpfs; run as root".into(),
            passed: false,
        };
    };
    let mut summary = Vec::new();
    let mut passed = true;
    // With the first limit the disk alarm fires early; with the second, only when the disk is full.
    for limit in ["48MiB", "0"] {
        let directory = tmpfs.0.join("data");
        let mut node =
            NodeBuilder::new().directory(&directory).set("disk.free_limit", limit).start();
        let result = fill_and_drain(&mut node, &tmpfs);
        passed &= result.is_ok();
        let text = match result {
            Ok(text) | Err(text) => text,
        };
        summary.push(format!("full disk, free limit {limit}: {text}"));
        node.quiet = true;
        node.stop();
        drop(node);
        fs::remove_dir_all(&directory).ok();
    }
    Measurement { summary: summary.join("; "), passed }
}

fn open_channel(node: &Node) -> Client {
    let mut client = ConnectOptions::new(node.amqp).connect().expect("connect");
    client.open_channel(1).expect("open channel");
    client
}

/// Number of messages in each of the queues that are purged or deleted.
const SEED_MESSAGES: u32 = 10;

/// Declares the objects that [`change_metadata`] modifies.
fn declare_metadata(client: &mut Client) {
    client.declare_exchange(1, "x", "direct", DURABLE, &table! {}).expect("declare");
    for queue in ["doomed", "purged"] {
        client.declare_queue(1, queue, DURABLE, &table! {}).expect("declare");
        client.bind(1, queue, "x", queue, &table! {}).expect("bind");
        for _ in 0..SEED_MESSAGES {
            client.publish_to_queue(1, queue, "few").expect("publish");
        }
        let depth = client.inspect_queue(1, queue).expect("inspect queue").messages;
        assert_eq!(depth, SEED_MESSAGES, "{queue}");
    }
}

/// Checks that metadata changes complete on a full disk, within ten seconds each. Operators need
/// them to free space.
fn change_metadata(node: &Node) -> Result<(), String> {
    let mut client = open_channel(node);
    client.timeout = Duration::from_secs(10);
    let describe_failure =
        |operation: &str, failure: ClientError| format!("{operation} on a full disk: {failure:?}");
    let purged = client.purge(1, "purged").map_err(|failure| describe_failure("purge", failure))?;
    client
        .unbind(1, "purged", "x", "purged", &table! {})
        .map_err(|failure| describe_failure("unbind", failure))?;
    let deleted =
        client.delete_queue(1, "doomed").map_err(|failure| describe_failure("delete", failure))?;
    client
        .declare_queue(1, "new", DURABLE, &table! {})
        .map_err(|failure| describe_failure("declare", failure))?;
    client
        .bind(1, "new", "x", "new", &table! {})
        .map_err(|failure| describe_failure("bind", failure))?;
    if (purged, deleted) != (SEED_MESSAGES, SEED_MESSAGES) {
        return Err(format!("{purged} purged and {deleted} deleted of {SEED_MESSAGES} each"));
    }
    Ok(())
}

/// Publishes until the node has a disk alarm, which without a limit means that its journal is full.
/// Each message goes to a new queue, because a queue that has grown is blocked.
fn reach_alarm(node: &Node) -> Result<(), String> {
    for number in 0..100 {
        if Api::new(node.http).get("health/checks/local-alarms").status == 503 {
            return Ok(());
        }
        let (mut client, queue) = (open_channel(node), format!("overflow-{number}"));
        client.declare_queue(1, &queue, DURABLE, &table! {}).expect("declare");
        client.confirm_select(1).expect("enable confirms");
        client.timeout = Duration::from_secs(1);
        client.publish_to_queue(1, &queue, vec![b'x'; 512 << 10]).expect("publish");
        // The last message is not confirmed.
        client.collect_confirms(1, 1).ok();
    }
    Err("no alarm on a full disk".into())
}

fn fill_and_drain(node: &mut Node, tmpfs: &Tmpfs) -> Result<String, String> {
    declare_metadata(&mut open_channel(node));
    let mut publisher = open_channel(node);
    publisher.declare_queue(1, "q", DURABLE, &table! {}).expect("declare");
    publisher.confirm_select(1).expect("enable confirms");
    let mut confirms = Confirms::default();
    let body = vec![b'x'; 4096];
    let mut published = 0;
    let mut blocked = None;
    // Publish until the broker sends `connection.blocked` or stops reading.
    publisher.timeout = Duration::from_secs(10);
    while blocked.is_none() && published < 200_000 {
        if let Err(failure) = publisher.publish_to_queue(1, "q", &body) {
            return Err(format!("publishing failed: {failure:?}"));
        }
        published += 1;
        if published > 200 {
            match publisher.await_confirms(1, &mut confirms, published - 200) {
                Ok(()) => {}
                Err(ClientError::Timeout) => blocked = publisher.await_blocked().ok(),
                Err(failure) => return Err(format!("while filling: {failure:?}")),
            }
            if blocked.is_none() && publisher.pending_methods(0).contains(&(10, 60)) {
                blocked = publisher.await_blocked().ok();
            }
        }
    }
    let Some(reason) = blocked else {
        return Err(format!("never blocked, {published} published"));
    };
    if let Some(status) = node.try_wait() {
        return Err(format!("the node exited: {status}"));
    }
    tmpfs.fill();
    reach_alarm(node)?;
    let started = Instant::now();
    change_metadata(node)?;
    let change_time = started.elapsed();
    // Consumers must be able to drain the queue while the disk is full.
    let started = Instant::now();
    let mut consumer = open_channel(node);
    consumer.consume(1, "q", "c").map_err(|failure| format!("consume: {failure:?}"))?;
    let confirmed = confirms.acked().len();
    for n in 0..confirmed {
        let message =
            consumer.await_delivery(1).map_err(|failure| format!("delivery {n}: {failure:?}"))?;
        if message.body.len() != body.len() {
            return Err(format!("message {n} has {} bytes", message.body.len()));
        }
        if n % 100 == 99 {
            consumer.ack(1, message.tag, true).map_err(|failure| format!("ack: {failure:?}"))?;
        }
    }
    consumer.round_trip(1).map_err(|failure| format!("after draining: {failure:?}"))?;
    let drain_time = started.elapsed();
    fs::remove_file(tmpfs.filler()).expect("remove filler file");
    // The broker must recover without intervention.
    publisher.timeout = Duration::from_secs(30);
    publisher.await_unblocked().map_err(|failure| format!("unblocked: {failure:?}"))?;
    publisher
        .await_confirms(1, &mut confirms, published)
        .map_err(|failure| format!("waiting for the remaining confirms: {failure:?}"))?;
    publisher
        .publish_to_queue(1, "q", "after")
        .map_err(|failure| format!("publish after recovery: {failure:?}"))?;
    publisher
        .await_confirms(1, &mut confirms, published + 1)
        .map_err(|failure| format!("confirm after recovery: {failure:?}"))?;
    if let Some(status) = node.try_wait() {
        return Err(format!("the node exited: {status}"));
    }
    Ok(format!(
        "blocked ({reason}) after {published} messages of 4 KiB; on the full disk, topology \
         changed in {change_time:?} and {confirmed} messages drained in {drain_time:?}; {} \
         nacked; publishing resumed",
        confirms.nacked().len()
    ))
}
