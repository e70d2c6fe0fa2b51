//! Detects that the whole data directory was reverted to a snapshot (`docs/design/damage.md`).
//!
//! Such a directory is consistent in itself, so only other nodes can reveal it:
//!
//! 1. A node reports how far its journals are synced, ahead of anything else that it sends.
//! 2. Its peers store the last report, and pass it on in every handshake.
//! 3. Before it opens its journals, a node records where its previous boot has left them. If a
//!    report of that boot is further ahead, the node accepts no link and stops.
//! 4. The next boot treats all its journals as incomplete.
//!
//! If a majority has already continued with the reverted node, the metadata records from where.
//! Every node then refuses the peers that have seen more; see [`crate::admission`].

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use journal::atomic_file;
use journal::disk::{self, Access, Disk};
use journal::position::{JournalPosition, SyncTracker, Syncs};
use metadata::state::State;
use model::codec;
use model::id::NodeId;
use model::sequencing::NodeBoot;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::identity::NodeIdentity;

#[cfg(test)]
pub(crate) mod tests;

/// Two copies, so that they can be overwritten in place on a full disk.
const HISTORY_FILES: [&str; 2] = ["boot-positions", "boot-positions.copy"];
/// The history is padded to a multiple of this, which has room for two boots of 1,000 journals.
const HISTORY_BYTES: usize = 32 << 10;
const REPORTS_FILE: &str = "peer-positions";
/// A peer that has been offline for more boots than this no longer reveals a rollback.
const MAX_BOOTS: usize = 8;
/// Keeps the reports within the size limit of a handshake.
const MAX_REPORTS: usize = 44;
/// The reports to keep of one node, in addition to that of its registered boot.
const MAX_RECENT_BOOTS: usize = 3;
/// Bounds the reports that a crash loses.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// Bounds the reports that a power failure loses.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);

/// How far one boot of a node has synced its journals.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncReport {
    pub(crate) source: NodeBoot,
    boot_nonce: u64,
    syncs: Syncs,
    /// The number of the last sync that the source itself has sent to the holder of the report.
    last_sent: u64,
}

impl SyncReport {
    /// Returns whether this report is of the given boot, and beyond one of its `ends`.
    pub(crate) fn is_beyond(&self, boot_nonce: u64, ends: &[JournalPosition]) -> bool {
        self.boot_nonce == boot_nonce
            && ends.iter().any(|end| self.syncs.positions().any(|reported| end.is_before(reported)))
    }
}

/// The positions at which earlier boots have left the journals, by boot nonce and oldest first.
///
/// The current positions would not do: a node that runs without its peers can pass their reports.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct BootHistory(Vec<(u64, Vec<JournalPosition>)>);

impl BootHistory {
    /// Loads the history. Returns `None` if it is lost and the last boot did not reach the
    /// cluster, in which case a rollback cannot be ruled out. Blocks.
    pub fn load(
        disk: &dyn Disk,
        directory: &Path,
        identity: Option<&NodeIdentity>,
    ) -> Option<Self> {
        let stored = HISTORY_FILES.iter().find_map(|name| load(disk, directory, name));
        let history: Self = stored.unwrap_or_default();
        let is_lost = identity.is_some_and(|identity| {
            let has_run_alone = identity.registered_index + 1 < identity.boot_nonces.len();
            // Every boot begins by recording the one before it.
            let mut recent = identity.boot_nonces.iter().rev().take(2);
            let is_current = recent.any(|nonce| history.contains(*nonce));
            has_run_alone && !is_current && identity.formed && !identity.sole_member
        });
        (!is_lost).then_some(history)
    }

    fn contains(&self, boot_nonce: u64) -> bool {
        self.0.iter().any(|(nonce, _)| *nonce == boot_nonce)
    }

    /// Durably adds `positions` for the last boot of `identity`. The caller omits journals whose
    /// loss is already known, and has not opened any yet. Blocks.
    ///
    /// # Errors
    /// If a file cannot be written. The node must not start, because it could hide a rollback.
    pub fn record(
        mut self,
        disk: &dyn Disk,
        directory: &Path,
        identity: Option<&NodeIdentity>,
        positions: Vec<JournalPosition>,
    ) -> io::Result<Self> {
        if let Some(NodeIdentity { boot_nonces, registered_index, .. }) = identity
            && let Some(&last) = boot_nonces.last()
        {
            self.insert(last, positions, boot_nonces[*registered_index]);
        }
        let mut bytes = encode(&self).to_vec();
        bytes.resize(bytes.len().next_multiple_of(HISTORY_BYTES), 0);
        let [first, second] = HISTORY_FILES;
        atomic_file::replace_mirrored(disk, directory, first, second, &bytes)?;
        atomic_file::replace_mirrored(disk, directory, second, first, &bytes)?;
        Ok(self)
    }

    /// Keeps an existing entry, because offline commands write without beginning a boot.
    fn insert(&mut self, boot_nonce: u64, positions: Vec<JournalPosition>, registered_nonce: u64) {
        if !self.contains(boot_nonce) {
            self.0.push((boot_nonce, positions));
        }
        while self.0.len() > MAX_BOOTS || (self.0.len() > 2 && encode(self).len() > HISTORY_BYTES) {
            self.0.remove(usize::from(self.0[0].0 == registered_nonce));
        }
    }

    fn is_behind(&self, report: &SyncReport) -> bool {
        self.0.iter().any(|(nonce, ends)| report.is_beyond(*nonce, ends))
    }
}

/// The reports of each peer's latest boots and of its registered boot.
#[derive(Debug, Default, Serialize, Deserialize)]
struct PeerReports(Vec<SyncReport>);

impl PeerReports {
    fn insert(&mut self, report: SyncReport, state: &State) {
        if let Some(known) = self.0.iter_mut().find(|known| known.boot_nonce == report.boot_nonce) {
            known.syncs.merge(&report.syncs);
            known.last_sent = known.last_sent.max(report.last_sent);
            return;
        }
        self.0.push(report);
        let ages = self.0.iter().map(|known| self.age(known, state));
        let (age, oldest) = ages.zip(0..).max().expect("a report was just added");
        if age > MAX_RECENT_BOOTS || self.0.len() > MAX_REPORTS {
            self.0.remove(oldest);
        }
    }

    /// Returns 0 for a registered boot, and otherwise counts back from the node's latest boot.
    fn age(&self, report: &SyncReport, state: &State) -> usize {
        let NodeBoot { node, boot } = report.source;
        let record = state.node(node);
        if state.was_forgotten(node) || record.is_some_and(|record| record.lost) {
            return usize::MAX;
        }
        if record.is_some_and(|record| record.boot_nonce == report.boot_nonce) {
            return 0;
        }
        self.0.iter().filter(|other| other.source.node == node && other.source.boot >= boot).count()
    }
}

/// The state with which a node detects its own rollback and reveals those of its peers.
#[derive(Debug)]
pub struct RollbackDetector {
    directory: PathBuf,
    local: NodeBoot,
    boot_nonce: u64,
    history: BootHistory,
    /// See [`NodeIdentity::formed`].
    was_formed: bool,
    /// Must be in the options of every journal of the node.
    pub sync_tracker: SyncTracker,
    /// The number of the last sync that was reported to each peer.
    sent: Mutex<BTreeMap<NodeId, u64>>,
    reports: Mutex<PeerReports>,
    reports_changed: Notify,
    is_detected: AtomicBool,
}

impl RollbackDetector {
    /// Loads the reports of the peers from the data directory. Blocks.
    pub fn open(
        directory: &Path,
        identity: &NodeIdentity,
        history: BootHistory,
        sync_tracker: SyncTracker,
    ) -> Self {
        // A new identity does not have the data to which the stored reports refer.
        let reports = load(&*disk::current(), directory, REPORTS_FILE).filter(|_| identity.formed);
        Self {
            directory: directory.to_owned(),
            local: identity.local,
            boot_nonce: identity.boot_nonces.last().copied().unwrap_or_default(),
            history,
            was_formed: identity.formed,
            sync_tracker,
            sent: Mutex::default(),
            reports: Mutex::new(reports.unwrap_or_default()),
            reports_changed: Notify::new(),
            is_detected: AtomicBool::new(false),
        }
    }

    /// Returns an encoded report of the syncs after `last_sent`, if there are any, and updates that.
    pub(crate) fn next_report(&self, to: NodeId, last_sent: &mut u64) -> Option<Bytes> {
        let syncs = Some(self.sync_tracker.after(*last_sent)).filter(|syncs| syncs.last() > 0)?;
        *last_sent = syncs.last();
        self.sent.lock().insert(to, *last_sent);
        Some(codec::encode(&SyncReport {
            source: self.local,
            boot_nonce: self.boot_nonce,
            syncs,
            last_sent: *last_sent,
        }))
    }

    /// Stores a report that its source has sent.
    pub(crate) fn on_report(&self, report: SyncReport, state: &State) {
        self.reports.lock().insert(report, state);
        self.reports_changed.notify_one();
    }

    /// Stores a report from a peer's handshake, because its source may reach only this node.
    pub(crate) fn on_relayed_report(&self, report: &SyncReport, state: &State) {
        if report.source.node != self.local.node {
            self.on_report(SyncReport { last_sent: 0, ..report.clone() }, state);
        }
    }

    /// Returns the reports for a handshake. A node that has failed to join returns none, so that it
    /// cannot stop a single node that is restored from a snapshot.
    pub(crate) fn peer_reports(&self, state: &State) -> Vec<SyncReport> {
        if !self.was_formed && !state.is_bootstrapped() {
            return Vec::new();
        }
        self.reports.lock().0.clone()
    }

    /// Returns the history for this boot's registration. The node's own journal comes first.
    pub(crate) fn boot_ends(&self) -> Vec<(u64, Vec<JournalPosition>)> {
        let mut boots = self.history.0.clone();
        for (_, ends) in &mut boots {
            ends.truncate(Syncs::MAX_JOURNALS);
        }
        boots
    }

    /// Returns whether the `reports` of `peer`, or those of an earlier call, show syncs that this
    /// node has lost.
    pub(crate) fn detect(&self, peer: NodeId, reports: &[SyncReport]) -> bool {
        // A peer with a new identity can have kept the reports that its old identity received.
        let sent = self.sent.lock().get(&peer).copied();
        let sent = sent.unwrap_or_else(|| self.sync_tracker.after(0).last());
        let is_behind = reports.iter().any(|report| {
            // A snapshot that includes the machine's memory continues the same boot.
            (report.boot_nonce == self.boot_nonce && report.last_sent > sent)
                || self.history.is_behind(report)
        });
        self.is_detected.fetch_or(is_behind, Ordering::Relaxed) || is_behind
    }

    /// Saves the reports of the peers until the node stops.
    pub async fn save_reports(self: Arc<Self>) {
        let (mut sync_at, mut has_failed) = (Instant::now(), false);
        loop {
            self.reports_changed.notified().await;
            let (this, must_sync) = (Arc::clone(&self), Instant::now() >= sync_at);
            let written = runtime::task::spawn_blocking(move || this.write_reports(must_sync));
            if let Ok(Err(error)) = written.await {
                if !std::mem::replace(&mut has_failed, true) {
                    tracing::warn!(
                        file = %self.directory.join(REPORTS_FILE).display(), %error,
                        "failed to save the positions of peers, without which a peer that is \
                         reverted to a snapshot can go unnoticed; check this node's disk"
                    );
                }
                self.reports_changed.notify_one();
            } else if must_sync {
                (sync_at, has_failed) = (Instant::now() + SYNC_INTERVAL, false);
            }
            sleep(WRITE_INTERVAL).await;
        }
    }

    /// Overwrites the file in place, because a rename would delay the syncs of the journals.
    fn write_reports(&self, must_sync: bool) -> io::Result<()> {
        let (disk, bytes) = (disk::current(), encode(&*self.reports.lock()));
        let overwrite = || {
            let file = disk.open(&self.directory.join(REPORTS_FILE), Access::Write)?;
            file.write_at(&bytes, 0)?;
            if must_sync { file.sync() } else { Ok(()) }
        };
        overwrite().or_else(|_| atomic_file::replace(&*disk, &self.directory, REPORTS_FILE, &bytes))
    }
}

/// Encodes the content of a file: a CRC-32, a length and the value. Later bytes are ignored.
fn encode(value: &impl Serialize) -> Bytes {
    let body = codec::encode(value);
    codec::encode(&(crc32fast::hash(&body), &body[..]))
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (checksum, body): (u32, &[u8]) = codec::peek(bytes).ok()?;
    codec::decode(body).ok().filter(|_| checksum == crc32fast::hash(body))
}

/// Returns `None` if the file is missing or unreadable.
fn load<T: DeserializeOwned>(disk: &dyn Disk, directory: &Path, name: &str) -> Option<T> {
    let read = atomic_file::peek(disk, directory, name).transpose()?;
    let value = read.ok().as_deref().and_then(decode);
    if value.is_none() {
        let file = directory.join(name);
        tracing::warn!(file = %file.display(), "ignoring an unreadable position file");
    }
    value
}
