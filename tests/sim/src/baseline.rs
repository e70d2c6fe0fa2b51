//! Checks that a cluster without messages or clients has released its disk space and memory.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use runtime::disk::{Access, Disk};
use serde_json::Value;

use crate::balance;
use crate::client::http;
use crate::operator::{Operator, STORE, eventually, has_store};
use crate::world::host;

/// The most that a journal without messages may occupy, for any number of queues: five free
/// segments, the current one, and four sealed ones for under two segments of logs and snapshots.
const MAX_SEGMENTS: u64 = 10;
/// The memory reservation of the metrics request itself.
const SCRAPE_RESERVATION: &str = r#"{pool="handshakes"} 122880"#;

pub(crate) async fn check(operator: &Operator) {
    eventually("return to the baseline", async || {
        remove_leftovers(operator.intact_node()).await?;
        for node in operator.nodes() {
            check_disk(node, operator.plan.segment_size)?;
        }
        for node in operator.nodes() {
            check_memory_pools(node).await?;
        }
        Ok(())
    })
    .await;
}

/// Removes the messages that no client has consumed, such as unconfirmed ones.
async fn remove_leftovers(node: usize) -> Result<()> {
    let queues = http::get(node, &format!("queues?columns={}", balance::COLUMNS)).await?;
    // A purge could hide a leak in a queue that its consumers have emptied.
    for queue in queues.as_array().into_iter().flatten().filter(|queue| queue["messages"] != 0) {
        let suffix = if queue["type"] == "stream" { "" } else { "/contents" };
        let path = format!("queues/%2F/{}{suffix}", queue["name"].as_str().unwrap_or_default());
        http::request(node, "DELETE", &path, &Value::Null).await?;
    }
    purge_store(node).await
}

pub(crate) async fn purge_store(node: usize) -> Result<()> {
    if has_store(node).await? {
        http::request(node, "DELETE", &format!("queues/%2F/{STORE}/contents"), &Value::Null)
            .await?;
    }
    Ok(())
}

/// Each directory holds at most one journal or the metadata store.
fn check_disk(node: usize, segment_size: u64) -> Result<()> {
    let (name, disk) = (host(node).name, host(node).disk.borrow());
    let (ballast, files): (Vec<_>, Vec<_>) =
        disk.paths().into_iter().partition(|path| path.ends_with("ballast"));
    ensure!(!ballast.is_empty(), "node {name} has not restored its ballast file");
    let mut directories = BTreeMap::<PathBuf, u64>::new();
    // The saved copies of a pair are kept until space is short.
    for path in files.iter().filter(|path| !path.iter().any(|part| part == "saved")) {
        let length = disk.open(path, Access::Read)?.length()?;
        *directories.entry(path.with_file_name("")).or_default() += length;
    }
    // Rounding down leaves room for the manifest.
    ensure!(
        directories.values().all(|bytes| bytes / segment_size <= MAX_SEGMENTS),
        "a directory of node {name} holds more than {MAX_SEGMENTS} segments: {directories:?}"
    );
    Ok(())
}

async fn check_memory_pools(node: usize) -> Result<()> {
    let metrics = http::metrics(node).await?;
    let pools: Vec<_> = metrics
        .lines()
        .filter(|line| line.starts_with("leveret_memory_budget_used_bytes"))
        .collect();
    ensure!(!pools.is_empty(), "the metrics list no memory pool");
    let is_released = |line: &str| line.ends_with(" 0") || line.ends_with(SCRAPE_RESERVATION);
    let used: Vec<_> = pools.into_iter().filter(|line| !is_released(line)).collect();
    ensure!(used.is_empty(), "node {} has not released its memory: {used:?}", host(node).name);
    Ok(())
}
