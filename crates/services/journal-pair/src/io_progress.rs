//! Counts completed disk operations.
//!
//! The time to open a journal grows with its size, so a fixed timeout cannot distinguish a hung
//! disk from a busy disk. A count that stops increasing can.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use journal::disk::{Access, Disk, File, LockResult};

/// A shared counter of completed disk operations.
#[derive(Debug, Clone, Default)]
pub struct IoProgress(Arc<AtomicU64>);

impl IoProgress {
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts the operation that produced `result`.
    fn track<T>(&self, result: T) -> T {
        self.0.fetch_add(1, Ordering::Relaxed);
        result
    }
}

/// A disk that counts every completed operation.
#[derive(Debug)]
pub(crate) struct MonitoredDisk {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) io_progress: IoProgress,
}

impl MonitoredDisk {
    fn wrap_file(&self, file: Arc<dyn File>) -> Arc<dyn File> {
        let file = self.io_progress.track(file);
        Arc::new(MonitoredFile { file, io_progress: self.io_progress.clone() })
    }
}

impl Disk for MonitoredDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.io_progress.track(self.disk.create_dir(dir))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.io_progress.track(self.disk.list(dir))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.disk.create(path).map(|file| self.wrap_file(file))
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn File>> {
        self.disk.open(path, access).map(|file| self.wrap_file(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.io_progress.track(self.disk.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.io_progress.track(self.disk.remove(path))
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.io_progress.track(self.disk.remove_dir(dir))
    }

    fn exists(&self, path: &Path) -> bool {
        self.io_progress.track(self.disk.exists(path))
    }

    fn reload(&self, path: &Path) -> io::Result<()> {
        self.io_progress.track(self.disk.reload(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.io_progress.track(self.disk.sync_dir(dir))
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.io_progress.track(self.disk.free_bytes(dir))
    }

    fn random(&self) -> u64 {
        self.disk.random()
    }

    fn lock(&self, path: &Path) -> io::Result<LockResult> {
        self.io_progress.track(self.disk.lock(path))
    }

    fn lock_holder(&self, path: &Path) -> io::Result<Option<u32>> {
        self.io_progress.track(self.disk.lock_holder(path))
    }
}

#[derive(Debug)]
struct MonitoredFile {
    file: Arc<dyn File>,
    io_progress: IoProgress,
}

impl File for MonitoredFile {
    fn length(&self) -> io::Result<u64> {
        self.io_progress.track(self.file.length())
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        self.io_progress.track(self.file.is_at(path))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.io_progress.track(self.file.read_at(buffer, offset))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.io_progress.track(self.file.write_at(bytes, offset))
    }

    fn allocate(&self, length: u64) -> io::Result<bool> {
        self.io_progress.track(self.file.allocate(length))
    }

    fn is_copy_on_write(&self) -> bool {
        self.file.is_copy_on_write()
    }

    fn sync(&self) -> io::Result<()> {
        self.io_progress.track(self.file.sync())
    }
}

#[cfg(test)]
mod tests {
    use journal::journal::Journal;
    use journal::listener::NoopListener;
    use journal::op::{Op, Payload, PutClass, RecordMeta};
    use journal::options::Options;
    use journal::sim::SimDisk;
    use model::id::{KeyspaceId, Seq};

    use super::*;

    #[test]
    fn opening_reports_progress() {
        let (disk, io_progress) = (SimDisk::new(1), IoProgress::default());
        let open = || {
            let disk =
                MonitoredDisk { disk: Arc::new(disk.clone()), io_progress: io_progress.clone() };
            Journal::open(Options::new("/data"), Arc::new(disk), Arc::new(NoopListener)).unwrap()
        };
        let (journal, recovery) = open();
        drop(recovery);
        let put = |seq| {
            let payload = Payload::Bytes(bytes::Bytes::from(vec![1; 1000]));
            let (keyspace, class, meta) = (KeyspaceId(1), PutClass::Bulk, RecordMeta::default());
            Op::Put { keyspace, seq: Seq(seq), class, meta, payload }
        };
        journal.submit((1..=100).map(put).collect());
        journal.close().unwrap();
        let closed = io_progress.count();
        let (journal, recovery) = open();
        assert!(closed < io_progress.count());
        drop(recovery);
        journal.close().unwrap();
    }
}
