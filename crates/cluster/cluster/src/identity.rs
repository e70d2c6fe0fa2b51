//! The node's identity file in the data directory.
//!
//! ```text
//!  leveret identity 20   format version of the whole data directory
//!  node 3f0c…            node ID, generated when the directory is created
//!  boot 17               boot counter, incremented first thing on every boot
//!  nonce 5b90…           boot nonces, oldest first
//!  registered 77d1…      … the latest nonce known to be registered with the cluster
//!  nonce 03ab…           … the last nonce belongs to the current boot
//!  superseded            the cluster has continued without this directory
//!  formed                the journal contains a replica of the metadata group
//!  cluster 51c8…         cluster ID
//!  recovering            metadata recovery has started but not finished
//!  journal 1c07…         UID of the node's journal
//!  resync                the journal has lost data, and its Raft logs must not be used
//!  metadata-damaged      the metadata log must not be used
//!  sole                  this node is the only member of the metadata group
//!  rolled-back           a peer has seen later data, so no journal is complete
//!                        spaces up to the fixed length of the file
//!  checksum 9a33…
//! ```
//!
//! Every change is synced, so a boot number is never reused and peers can tell
//! messages from different boots apart.
//!
//! Every change is written to `identity` and then to `identity.copy`, and the node acts on it only
//! after both writes. Either file alone therefore has every boot and flag that was ever in effect.
//! On a full disk, that allows them to be overwritten in place, one after the other.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use journal::data_dir::{
    HEADER_PREFIX, IDENTITY_COPY_FILE, IDENTITY_FILE, OLDEST_FORMAT, UnsupportedVersion,
    check_version, parse_version, verify_checksum,
};
use journal::{atomic_file, disk};
use model::id::NodeId;
use model::sequencing::NodeBoot;
use tokio::sync::Mutex;

/// Length of the boot history. A peer that was offline for all of these boots cannot distinguish
/// this directory from a copy.
const MAX_BOOT_NONCES: usize = 512;
/// The length of the text before the checksum line. It has room for all nonces and flags, so that
/// no change needs disk space.
const BODY_BYTES: usize = MAX_BOOT_NONCES * "nonce 0123456789abcdef\n".len() + 256;

/// A failure to read or write the identity file.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error(transparent)]
    UnsupportedVersion(#[from] UnsupportedVersion),
    #[error(
        "{0} is damaged and has no intact copy; start with an empty data directory, then let the \
         node join again or restore a backup"
    )]
    Corrupt(PathBuf),
    #[error(
        "{0} is from an earlier boot than its copy; delete the file if nothing else was restored, \
         or start with an empty data directory and let the node join again"
    )]
    RolledBack(PathBuf),
    #[error("{0} is missing")]
    Missing(PathBuf),
    #[error("{0}: {1}")]
    Io(PathBuf, io::Error),
}

/// The contents of the identity file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "one for each optional line of the file")]
pub struct NodeIdentity {
    /// The newest [cluster version](model::version) whose formats the directory may contain, or 0
    /// if release 0.3.0 can still read it.
    pub version: u8,
    /// Node ID and current boot number.
    pub local: NodeBoot,
    /// One random value per boot, oldest first; see [`PutNode`](metadata::command::PutNode).
    pub boot_nonces: Vec<u64>,
    /// Index in `boot_nonces` of the latest boot known to be registered with the cluster.
    pub registered_index: usize,
    /// The cluster has permanently refused this directory as a copy, or because it has diverged.
    pub superseded: bool,
    /// The journal must contain a replica of the metadata group.
    pub formed: bool,
    /// 0 if the node belongs to no cluster; see [`crate::admission`].
    pub cluster_id: u64,
    /// Metadata recovery is in progress, and the journal is unusable until it completes.
    pub recovering: bool,
    /// The UID of the node's journal, once it has one.
    pub journal: Option<u64>,
    /// The journal has lost data; see [`crate::resync`].
    pub resync: bool,
    /// The metadata log is unreadable. Unlike `resync`, this does not affect the other Raft logs.
    pub metadata_damaged: bool,
    /// No other node has the metadata log. Cleared before a learner is added.
    pub sole_member: bool,
    /// All journals must be marked as incomplete; see [`crate::rollback`].
    pub rolled_back: bool,
}

impl NodeIdentity {
    /// Returns whether the node must replace its metadata log before it votes.
    pub fn needs_resync(&self) -> bool {
        self.resync || self.metadata_damaged
    }

    /// Creates an identity with a random node ID and no boots.
    pub(crate) fn generate() -> Self {
        Self {
            version: model::version::INITIAL,
            local: NodeBoot { node: NodeId(random_nonzero()), boot: 0 },
            boot_nonces: Vec::new(),
            registered_index: 0,
            superseded: false,
            formed: false,
            cluster_id: 0,
            recovering: false,
            journal: None,
            resync: false,
            metadata_damaged: false,
            sole_member: false,
            rolled_back: false,
        }
    }
}

/// Durably increments the boot counter and adds a boot nonce, creating the identity if there is
/// none. `change` is applied in the same write.
pub fn begin_boot(
    directory: &Path,
    change: impl FnOnce(&mut NodeIdentity),
) -> Result<NodeIdentity, IdentityError> {
    let stored = read(directory)?;
    if let Some(stored) = &stored {
        repair(directory, stored)?;
    }
    let mut identity = stored.unwrap_or_else(NodeIdentity::generate);
    change(&mut identity);
    identity.local.boot += 1;
    identity.boot_nonces.push(random_nonzero());
    if identity.boot_nonces.len() > MAX_BOOT_NONCES {
        // Evict the oldest nonce, but never the one registered with the cluster.
        let evicted = usize::from(identity.registered_index == 0);
        identity.boot_nonces.remove(evicted);
        identity.registered_index = identity.registered_index.saturating_sub(1);
    }
    write(directory, &identity)?;
    Ok(identity)
}

/// Reads the identity from the first intact file. Returns `None` if neither file exists.
pub fn read(directory: &Path) -> Result<Option<NodeIdentity>, IdentityError> {
    // The reverse of the write order, so that a concurrent boot does not look like a rollback.
    let copy = read_file(directory, IDENTITY_COPY_FILE);
    match (read_file(directory, IDENTITY_FILE), copy) {
        // The journal may have been rolled back too, which using the copy would hide.
        (Ok(Some(first)), Ok(Some(copy)))
            if first.local.node == copy.local.node && first.local.boot < copy.local.boot =>
        {
            Err(IdentityError::RolledBack(directory.join(IDENTITY_FILE)))
        }
        (Err(IdentityError::Corrupt(_) | IdentityError::Io(..)), Ok(Some(copy))) => Ok(Some(copy)),
        (Ok(None), copy) => copy,
        (first, _) => first,
    }
}

fn read_file(directory: &Path, name: &str) -> Result<Option<NodeIdentity>, IdentityError> {
    let path = directory.join(name);
    let text = match atomic_file::peek(&*disk::current(), directory, name) {
        Ok(Some(bytes)) => String::from_utf8_lossy(&bytes).into_owned(),
        Ok(None) => return Ok(None),
        Err(error) => return Err(IdentityError::Io(path, error)),
    };
    check_version(directory, &text)?;
    parse(&text).map(Some).ok_or(IdentityError::Corrupt(path))
}

/// Durably replaces both files.
fn write(directory: &Path, identity: &NodeIdentity) -> Result<(), IdentityError> {
    write_file(directory, IDENTITY_FILE, identity)?;
    write_file(directory, IDENTITY_COPY_FILE, identity)
}

fn write_file(directory: &Path, name: &str, identity: &NodeIdentity) -> Result<(), IdentityError> {
    let mirror = if name == IDENTITY_FILE { IDENTITY_COPY_FILE } else { IDENTITY_FILE };
    let text = serialize(identity);
    atomic_file::replace_mirrored(&*disk::current(), directory, name, mirror, text.as_bytes())
        .map_err(|error| IdentityError::Io(directory.join(name), error))
}

/// Writes `identity` again unless both files contain it.
fn repair(directory: &Path, identity: &NodeIdentity) -> Result<(), IdentityError> {
    for name in [IDENTITY_FILE, IDENTITY_COPY_FILE] {
        if read_file(directory, name).ok().flatten().as_ref() != Some(identity) {
            tracing::warn!(
                file = %directory.join(name).display(),
                "repairing a damaged, missing or outdated identity file from its other copy"
            );
            // The other file's rename may not be durable yet, and the copy must never be ahead.
            return write(directory, identity);
        }
    }
    Ok(())
}

/// Durably changes an existing identity. Both files are intact and equal afterwards, even if
/// `change` does nothing. A running node must use [`IdentityStore::update`] instead.
pub fn update(
    directory: &Path,
    change: impl FnOnce(&mut NodeIdentity),
) -> Result<(), IdentityError> {
    let missing = || IdentityError::Missing(directory.join(IDENTITY_FILE));
    let before = read(directory)?.ok_or_else(missing)?;
    repair(directory, &before)?;
    let mut after = before.clone();
    change(&mut after);
    if after == before { Ok(()) } else { write(directory, &after) }
}

/// The identity of a running node, kept in memory in case both files are lost.
#[derive(Debug)]
pub struct IdentityStore {
    directory: PathBuf,
    /// Includes every change, because restoring an outdated flag such as `sole_member` is unsafe.
    latest: Arc<Mutex<NodeIdentity>>,
}

impl IdentityStore {
    /// Reads an existing identity. All later changes must go through the returned store.
    pub fn open(directory: &Path) -> Result<Self, IdentityError> {
        let missing = || IdentityError::Missing(directory.join(IDENTITY_FILE));
        let latest = Arc::new(Mutex::new(read(directory)?.ok_or_else(missing)?));
        Ok(Self { directory: directory.to_owned(), latest })
    }

    /// Returns [`NodeIdentity::formed`].
    pub(crate) async fn is_formed(&self) -> bool {
        self.latest.lock().await.formed
    }

    /// Returns whether the node belongs to a cluster with other nodes.
    pub(crate) async fn is_clustered(&self) -> bool {
        let latest = self.latest.lock().await;
        latest.cluster_id != 0 && !latest.sole_member
    }

    /// Like [`update`], but on a thread that may block, and after restoring the files if both are
    /// damaged or missing.
    pub async fn update(
        &self,
        change: impl FnOnce(&mut NodeIdentity) + Send + 'static,
    ) -> Result<(), IdentityError> {
        let mut latest = Arc::clone(&self.latest).lock_owned().await;
        let directory = self.directory.clone();
        let updated = runtime::task::spawn_blocking(move || {
            let is_lost = matches!(read(&directory), Ok(None) | Err(IdentityError::Corrupt(_)));
            // An emptied data directory must start as a new node.
            if is_lost && disk::current().exists(&directory.join("journal")) {
                tracing::warn!(
                    directory = %directory.display(),
                    "both identity files are damaged or missing; rewriting them from memory"
                );
                write(&directory, &latest)?;
            }
            update(&directory, |identity| {
                change(identity);
                (*latest).clone_from(identity);
            })
        });
        updated.await.map_err(|error| IdentityError::Io(self.directory.clone(), error.into()))?
    }
}

/// Replaces the identity with a new one and returns the new node ID.
pub fn regenerate(directory: &Path) -> Result<NodeId, IdentityError> {
    let mut identity = NodeIdentity::generate();
    // The named journals stay.
    identity.version = read(directory)?.map_or(identity.version, |previous| previous.version);
    write(directory, &identity)?;
    Ok(identity.local.node)
}

/// 0 is reserved for "no node".
fn random_nonzero() -> u64 {
    rand::random_range(1..=u64::MAX)
}

fn serialize(identity: &NodeIdentity) -> String {
    let NodeBoot { node, boot } = identity.local;
    let format = OLDEST_FORMAT + u32::from(identity.version);
    let mut lines =
        vec![format!("{HEADER_PREFIX}{format}"), format!("node {node}"), format!("boot {boot}")];
    for (index, nonce) in identity.boot_nonces.iter().enumerate() {
        let key = if index == identity.registered_index { "registered" } else { "nonce" };
        lines.push(format!("{key} {nonce:016x}"));
    }
    let optional_lines = [
        identity.superseded.then(|| "superseded".to_owned()),
        identity.formed.then(|| "formed".to_owned()),
        (identity.cluster_id != 0).then(|| format!("cluster {:016x}", identity.cluster_id)),
        identity.recovering.then(|| "recovering".to_owned()),
        identity.journal.map(|uid| format!("journal {uid:016x}")),
        identity.resync.then(|| "resync".to_owned()),
        identity.metadata_damaged.then(|| "metadata-damaged".to_owned()),
        identity.sole_member.then(|| "sole".to_owned()),
        identity.rolled_back.then(|| "rolled-back".to_owned()),
    ];
    lines.extend(optional_lines.into_iter().flatten());
    let body = format!("{:width$}\n", lines.join("\n") + "\n", width = BODY_BYTES - 1);
    let checksum = crc32fast::hash(body.as_bytes());
    format!("{body}checksum {checksum:08x}\n")
}

fn parse(text: &str) -> Option<NodeIdentity> {
    let version = u8::try_from(parse_version(text)?.checked_sub(OLDEST_FORMAT)?).ok()?;
    let mut lines = verify_checksum(text)?.trim_end().lines().skip(1).peekable();
    let node = u64::from_str_radix(lines.next()?.strip_prefix("node ")?, 16).ok()?;
    let boot = lines.next()?.strip_prefix("boot ")?.parse().ok()?;
    let mut boot_nonces = Vec::new();
    let mut registered_index = 0;
    while let Some((key, nonce)) = lines.peek().and_then(|line| line.split_once(' ')) {
        match key {
            "nonce" => {}
            "registered" => registered_index = boot_nonces.len(),
            _ => break,
        }
        boot_nonces.push(u64::from_str_radix(nonce, 16).ok()?);
        lines.next();
    }
    let superseded = lines.next_if_eq(&"superseded").is_some();
    let formed = lines.next_if_eq(&"formed").is_some();
    let cluster_id = match lines.next_if(|line| line.starts_with("cluster ")) {
        Some(line) => u64::from_str_radix(line.strip_prefix("cluster ")?, 16).ok()?,
        None => 0,
    };
    let recovering = lines.next_if_eq(&"recovering").is_some();
    let journal = match lines.next_if(|line| line.starts_with("journal ")) {
        Some(line) => Some(u64::from_str_radix(line.strip_prefix("journal ")?, 16).ok()?),
        None => None,
    };
    let resync = lines.next_if_eq(&"resync").is_some();
    let metadata_damaged = lines.next_if_eq(&"metadata-damaged").is_some();
    let sole_member = lines.next_if_eq(&"sole").is_some();
    let rolled_back = lines.next_if_eq(&"rolled-back").is_some();
    let is_valid = lines.next().is_none() && node != 0;
    let local = NodeBoot { node: NodeId(node), boot };
    is_valid.then_some(NodeIdentity {
        version,
        local,
        boot_nonces,
        registered_index,
        superseded,
        formed,
        cluster_id,
        recovering,
        journal,
        resync,
        metadata_damaged,
        sole_member,
        rolled_back,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn begin_boot(directory: &Path) -> Result<NodeIdentity, IdentityError> {
        super::begin_boot(directory, |_| ())
    }

    #[test]
    fn boot_increments_counter_and_preserves_identity() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let created = begin_boot(dir.path()).expect("first boot");
        let first = created.local;
        assert!(!created.formed && first.boot == 1 && first.node != NodeId(0));
        let second = begin_boot(dir.path()).expect("boot");
        assert_eq!(second.local, NodeBoot { boot: 2, ..first });
        assert_eq!((created.boot_nonces.len(), second.boot_nonces.len()), (1, 2));
        assert_eq!(created.boot_nonces[0], second.boot_nonces[0]);
        for (formed, cluster_id, recovering) in
            [(true, 0, false), (true, 7, false), (true, u64::MAX, true), (true, 0, true)]
        {
            let stored = NodeIdentity {
                registered_index: 1,
                formed,
                cluster_id,
                recovering,
                ..second.clone()
            };
            write(dir.path(), &stored).expect("write identity");
            let next = begin_boot(dir.path()).expect("boot");
            assert_eq!(
                (next.local, &next.boot_nonces[..2]),
                (NodeBoot { boot: 3, ..first }, &*second.boot_nonces)
            );
            assert_eq!((next.formed, next.cluster_id), (formed, cluster_id));
            assert_eq!(
                (next.recovering, next.registered_index, next.superseded),
                (recovering, 1, false)
            );
        }
        for _ in 0..2 * MAX_BOOT_NONCES {
            begin_boot(dir.path()).expect("boot");
        }
        // The registered nonce survives any number of unregistered boots.
        let latest = begin_boot(dir.path()).expect("boot");
        assert_eq!((latest.boot_nonces.len(), latest.registered_index), (MAX_BOOT_NONCES, 0));
        assert_eq!(latest.boot_nonces[0], second.boot_nonces[1]);
        update(dir.path(), |identity| identity.superseded = true).expect("update identity");
        assert!(begin_boot(dir.path()).expect("boot").superseded);
        let renewed = regenerate(dir.path()).expect("regenerate identity");
        let other = begin_boot(dir.path()).expect("boot");
        assert!(renewed != first.node && !other.formed && other.cluster_id == 0);
        assert_eq!(other.local, NodeBoot { node: renewed, boot: 1 });
        let other = tempfile::tempdir().expect("create temp dir");
        assert_ne!(begin_boot(other.path()).expect("first boot").local.node, first.node);
    }

    #[test]
    fn file_has_a_fixed_length() {
        let largest = NodeIdentity {
            version: model::version::LATEST,
            local: NodeBoot { node: NodeId(u64::MAX), boot: u64::MAX },
            boot_nonces: vec![u64::MAX; MAX_BOOT_NONCES],
            registered_index: 1,
            superseded: true,
            formed: true,
            cluster_id: u64::MAX,
            recovering: true,
            journal: Some(u64::MAX),
            resync: true,
            metadata_damaged: true,
            sole_member: true,
            rolled_back: true,
        };
        assert_eq!(serialize(&largest).len(), serialize(&NodeIdentity::generate()).len());
        assert_eq!(parse(&serialize(&largest)), Some(largest));
    }

    #[test]
    fn either_file_is_repaired_from_the_other() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let mut last = begin_boot(dir.path()).expect("first boot");
        for name in [IDENTITY_FILE, IDENTITY_COPY_FILE] {
            let path = dir.path().join(name);
            fs::write(&path, "damaged").expect("write file");
            let next = begin_boot(dir.path()).expect("boot");
            assert_eq!(next.local, NodeBoot { boot: last.local.boot + 1, ..last.local });
            assert!(next.boot_nonces.starts_with(&last.boot_nonces));
            last = next;

            fs::remove_file(&path).expect("remove file");
            update(dir.path(), |_| ()).expect("update identity");
            assert_eq!(fs::read_to_string(&path).expect("read file"), serialize(&last));
        }
    }

    #[tokio::test]
    async fn running_node_restores_both_files_with_the_latest_change() {
        let dir = tempfile::tempdir().expect("create temp dir");
        fs::create_dir(dir.path().join("journal")).expect("create journal directory");
        let expected = NodeIdentity { formed: true, ..begin_boot(dir.path()).expect("first boot") };
        let store = IdentityStore::open(dir.path()).expect("open identity");
        store.update(|identity| identity.formed = true).await.expect("update identity");
        let paths = [IDENTITY_FILE, IDENTITY_COPY_FILE].map(|name| dir.path().join(name));
        for removed in [[true, true], [true, false], [false, true], [false, false]] {
            for (path, is_removed) in paths.iter().zip(removed) {
                if is_removed {
                    fs::remove_file(path).expect("remove file");
                } else {
                    fs::write(path, "damaged").expect("write file");
                }
            }
            store.update(|_| ()).await.expect("restore identity");
            for path in &paths {
                assert_eq!(fs::read_to_string(path).expect("read file"), serialize(&expected));
            }
        }
    }

    #[tokio::test]
    async fn running_node_does_not_restore_a_deleted_or_emptied_directory() {
        let dir = tempfile::tempdir().expect("create temp dir");
        fs::create_dir(dir.path().join("journal")).expect("create journal directory");
        begin_boot(dir.path()).expect("first boot");
        let store = IdentityStore::open(dir.path()).expect("open identity");
        fs::remove_dir_all(dir.path()).expect("remove directory");
        assert!(matches!(store.update(|_| ()).await, Err(IdentityError::Missing(_))));
        fs::create_dir(dir.path()).expect("create directory");
        assert!(matches!(store.update(|_| ()).await, Err(IdentityError::Missing(_))));
        assert_eq!(fs::read_dir(dir.path()).expect("list directory").count(), 0);
    }

    #[test]
    fn repeating_an_interrupted_update_completes_the_copy() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let changed = NodeIdentity { resync: true, ..begin_boot(dir.path()).expect("first boot") };
        write_file(dir.path(), IDENTITY_FILE, &changed).expect("write file");
        update(dir.path(), |identity| identity.resync = true).expect("update identity");
        fs::remove_file(dir.path().join(IDENTITY_FILE)).expect("remove file");
        assert_eq!(read(dir.path()).expect("read identity"), Some(changed));
    }

    #[test]
    fn file_from_an_earlier_boot_than_its_copy_is_refused() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let first = begin_boot(dir.path()).expect("first boot");
        begin_boot(dir.path()).expect("boot");
        write_file(dir.path(), IDENTITY_FILE, &first).expect("write file");
        assert!(matches!(begin_boot(dir.path()), Err(IdentityError::RolledBack(_))));
        fs::remove_file(dir.path().join(IDENTITY_FILE)).expect("remove file");
        assert_eq!(begin_boot(dir.path()).expect("boot").local.boot, 3);
    }

    #[test]
    fn boot_keeps_the_format_so_that_an_upgrade_can_be_undone() {
        let dir = tempfile::tempdir().expect("create temp dir");
        begin_boot(dir.path()).expect("first boot");
        update(dir.path(), |identity| identity.version = 0).expect("update identity");
        begin_boot(dir.path()).expect("boot");
        let text = fs::read_to_string(dir.path().join(IDENTITY_FILE)).expect("read file");
        assert!(text.starts_with("leveret identity 19\n"));
    }

    #[test]
    fn other_versions_are_reported_and_left_unchanged() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let path = dir.path().join(IDENTITY_FILE);
        for version in [1, OLDEST_FORMAT - 1, journal::data_dir::NEWEST_FORMAT + 1] {
            let body = format!("leveret identity {version}\nnode aa\nboot 1\nnoted bb\nset cc\n");
            let text = format!("{body}checksum {:08x}\n", crc32fast::hash(body.as_bytes()));
            fs::write(&path, &text).expect("write file");
            let error = begin_boot(dir.path()).expect_err("unsupported version").to_string();
            assert!(error.contains(&format!("has format version {version},")), "{error}");
            assert_eq!(fs::read_to_string(&path).expect("read file"), text);
        }
    }

    #[test]
    fn corrupt_identity_is_rejected_and_left_unchanged() {
        let dir = tempfile::tempdir().expect("create temp dir");
        begin_boot(dir.path()).expect("first boot");
        fs::remove_file(dir.path().join(IDENTITY_COPY_FILE)).expect("remove copy");
        let path = dir.path().join(IDENTITY_FILE);
        let original = fs::read_to_string(&path).expect("read file");
        let truncated =
            original.trim_end_matches(|last: char| last.is_ascii_hexdigit() || last == '\n');
        for damaged in [
            "",
            truncated,
            &original.replace("boot 1", "boot 2"),
            &original.replace(&format!("identity {}", OLDEST_FORMAT + 1), "identity 1"),
        ] {
            fs::write(&path, damaged).expect("write file");
            let error = begin_boot(dir.path()).expect_err("file is corrupt");
            assert!(error.to_string().contains("is damaged"));
            assert_eq!(fs::read_to_string(&path).expect("read file"), damaged);
        }
        fs::write(&path, original).expect("write file");
        assert_eq!(begin_boot(dir.path()).expect("file is intact").local.boot, 2);
    }
}
