//! Sets [`runtime::clock`] from the clocks of all nodes, and saves it for the next boot
//! (`docs/design/cluster.md`).

mod agreement;
mod downtime;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use journal::{atomic_file, disk};
use model::codec;
use model::id::NodeId;
use model::settings::Downtime;
use model::time::{Millis, Timestamp};
use parking_lot::Mutex;
use runtime::clock;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use self::agreement::{Reading, Record, Round, difference};
use crate::{Cluster, METADATA_GROUP, channel};

const FILE: &str = "clock";
const INTERVAL: Duration = Duration::from_secs(1);
/// Time between rounds until the clock is set.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Also bounds the error of a reading.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Bounds how far the time goes back after a crash if the system clocks are then slow.
const SAVE_INTERVAL_MS: u64 = 60_000;
/// A change of the system clock by this much is saved at once.
const MIN_SAVED_CHANGE_MS: u64 = 1000;
/// Smaller differences between clocks are not logged.
const MIN_LOGGED_MS: u64 = 5000;

/// The state with which a node maintains its cluster time.
#[derive(Debug)]
pub struct ClusterClock {
    directory: PathBuf,
    /// The last time that an earlier boot has saved.
    saved_time: u64,
    downtime: Option<Downtime>,
    /// Serialises writes of the file, and holds whether the last one failed.
    has_write_failed: Mutex<bool>,
    skew_ms: AtomicI64,
    pub(crate) compare_now: Notify,
}

impl ClusterClock {
    /// Restarts the clock of this process from the file in the data directory, if there is one.
    pub fn open(directory: &Path) -> Self {
        let record = match atomic_file::peek(&*disk::current(), directory, FILE) {
            Ok(None) => Record::default(),
            read => read.ok().flatten().as_deref().and_then(Record::decode).unwrap_or_else(|| {
                let file = directory.join(FILE);
                tracing::warn!(file = %file.display(), "ignoring an unreadable clock file");
                Record::default()
            }),
        };
        let now = Timestamp(record.estimate(clock::system_time_ms()));
        clock::reset(now);
        let saved = if record == Record::default() { now } else { Timestamp(record.time) };
        Self {
            downtime: downtime::open(directory, Downtime { from: saved, to: now }),
            directory: directory.to_owned(),
            saved_time: record.time,
            has_write_failed: Mutex::new(false),
            skew_ms: AtomicI64::new(0),
            compare_now: Notify::new(),
        }
    }

    /// Returns how far the system clock was ahead of the majority's at the last comparison, in
    /// milliseconds.
    pub fn skew_ms(&self) -> i64 {
        self.skew_ms.load(Ordering::Relaxed)
    }

    /// The last long downtime according to this node's clock, while it can still hasten an expiry.
    pub fn downtime(&self) -> Option<Downtime> {
        self.downtime
    }

    fn read(&self) -> Reading {
        let saved_time = (!clock::is_set()).then_some(self.saved_time);
        Reading { time: clock::now().0, system: clock::system_time_ms(), saved_time }
    }

    pub(crate) fn response(&self) -> Bytes {
        codec::encode(&self.read())
    }

    /// Writes the file, unless the clock is not set. Returns whether it did.
    pub async fn save(self: &Arc<Self>) -> bool {
        let this = Arc::clone(self);
        let write = move || {
            let mut has_failed = this.has_write_failed.lock();
            let bytes = current_record().encode();
            let result = atomic_file::replace(&*disk::current(), &this.directory, FILE, &bytes);
            if !std::mem::replace(&mut *has_failed, result.is_err())
                && let Err(error) = &result
            {
                let file = this.directory.join(FILE);
                tracing::warn!(file = %file.display(), %error, "failed to save the cluster time");
            }
            result.is_ok()
        };
        clock::is_set() && runtime::task::spawn_blocking(write).await.unwrap_or(false)
    }

    async fn save_changes(self: &Arc<Self>) {
        clock::wait_until_set().await;
        let mut saved = Record { time: 0, system: 0 };
        loop {
            let record = current_record();
            let is_due = record.time.abs_diff(saved.time) >= SAVE_INTERVAL_MS
                || record.offset().abs_diff(saved.offset()) >= MIN_SAVED_CHANGE_MS;
            if is_due && self.save().await {
                saved = record;
            }
            sleep(INTERVAL).await;
        }
    }

    /// Adjusts the clock after a round. Without a majority, an earlier correction continues.
    fn apply(&self, round: &Round) {
        let Some(time) = round.cluster_time() else { return };
        let (step_ms, previous_ms) = (difference(time, round.local.time), clock::correction_ms());
        let wall_time = round.wall_time(time);
        let correction_ms = wall_time.map_or(previous_ms, |wall_time| difference(wall_time, time));
        clock::adjust(step_ms, correction_ms);
        if is_large(step_ms) {
            tracing::warn!(step_ms, "adopted the cluster time of the other nodes");
        }
        if is_large(correction_ms.saturating_sub(previous_ms)) && is_large(correction_ms) {
            tracing::warn!(
                correction_ms,
                "the system clock has changed; TTLs and delays run 1% faster or slower until the \
                 cluster time has followed. Check that the system clock is right"
            );
        }
        let Some(wall_time) = wall_time else { return };
        let skew_ms = difference(round.local.system, wall_time);
        match (is_large(self.skew_ms.swap(skew_ms, Ordering::Relaxed)), is_large(skew_ms)) {
            (false, true) => tracing::warn!(
                skew_ms,
                "the system clock differs from those of the other nodes; synchronise the clocks"
            ),
            (true, false) => tracing::info!("the system clock agrees with the other nodes again"),
            _ => {}
        }
    }
}

fn current_record() -> Record {
    Record { time: clock::now().0, system: clock::system_time_ms() }
}

fn is_large(difference_ms: i64) -> bool {
    difference_ms.unsigned_abs() >= MIN_LOGGED_MS
}

impl Cluster {
    /// Sets the clock, and keeps it adjusted and saved until the node stops.
    pub async fn keep_time(self: Arc<Self>) {
        tokio::join!(self.compare_clocks(), self.clock.save_changes());
    }

    async fn compare_clocks(&self) {
        while !clock::is_set() {
            self.clock.apply(&self.read_clocks().await);
            if !clock::is_set() {
                sleep(RETRY_INTERVAL).await;
            }
        }
        self.metadata_group.changed.notify_one();
        loop {
            drop(timeout(INTERVAL, self.clock.compare_now.notified()).await);
            self.clock.apply(&self.read_clocks().await);
        }
    }

    async fn read_clocks(&self) -> Round {
        let peers: Vec<NodeId> = self.peers.lock().keys().copied().collect();
        let sent_at = Instant::now();
        let requests = peers.into_iter().map(|peer| async move {
            let request =
                self.transport.request(peer, channel::CLOCKS, Bytes::new(), REQUEST_TIMEOUT);
            Some((peer, codec::decode::<Reading>(&request.await?).ok()?, Instant::now()))
        });
        let responses = join_all(requests).await;
        let voters = self.host.voters(METADATA_GROUP);
        let local = self.clock.read();
        let age = |since: Instant| Millis::from(since.elapsed()).0;
        let projected = responses.into_iter().flatten().map(|(peer, reading, received_at)| {
            (peer, reading.project(local, age(received_at), age(sent_at)))
        });
        let readings = projected.chain([(self.local.node, local)]);
        Round {
            local,
            voters: readings
                .filter_map(|(node, read)| voters.contains(&node).then_some(read))
                .collect(),
            majority: voters.len() / 2 + 1,
            is_leader: self.is_only_voter() || self.is_metadata_leader(),
        }
    }
}
