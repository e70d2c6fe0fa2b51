//! A deterministic in-memory disk with fault injection.
//!
//! Writes are visible immediately, as in the page cache, but only synced writes are guaranteed to
//! survive [`SimDisk::crash`]. Each unsynced 512-byte sector is kept or lost at random. The disk
//! can also fail at a chosen step, fill up, become read-only, develop bad sectors and flip bits.
//! The same seed and calls produce the same result.
//!
//! As on Linux, a sync that fails with EIO stores only some of the writes, and later syncs skip
//! the others. They remain visible until a power loss or an eviction, even after [`SimDisk::kill`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::disk::{Access, Disk, File, LockGuard, LockResult};

/// The unit of atomic writes.
const SECTOR_BYTES: u64 = 512;
const PAGE_BYTES: u64 = 4096;
const LOCK_HOLDER_PID: u32 = 4711;

/// A seeded pseudo-random number generator (splitmix64).
#[derive(Debug, Clone, Copy)]
pub struct SimRng(pub u64);

impl SimRng {
    pub fn next_u64(&mut self) -> u64 {
        model::hash::split_mix(&mut self.0)
    }

    /// Returns a number in `0..limit`. `limit` must not be zero.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.next_u64() % limit
    }

    /// Returns `true` with probability `1 / count`.
    pub fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }
}

/// A fault to inject with [`SimDisk::fail_at`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// This call fails with EIO.
    IoError,
    /// Starting at this step, the first sync that has something to write fails with EIO.
    FailedSync,
    /// This call and all later calls fail until [`SimDisk::crash`], [`SimDisk::kill`] or
    /// [`SimDisk::clear_faults`].
    Offline,
    /// Starting at this step, the given number of calls that need space fail with ENOSPC.
    Full(u32),
}

/// Whether [`File::allocate`] reserves space.
#[derive(Debug, PartialEq, Eq)]
enum Allocation {
    Supported,
    Unsupported,
}

/// A simulated disk. Clones share their state.
#[derive(Debug, Clone)]
pub struct SimDisk {
    state: Arc<Mutex<DiskState>>,
}

/// Sparse file contents. Unwritten and zero-filled pages are not stored.
#[derive(Debug, Clone, Default)]
struct Pages {
    pages: BTreeMap<u64, Arc<[u8; PAGE_BYTES as usize]>>,
    length: u64,
}

impl Pages {
    fn write(&mut self, bytes: &[u8], offset: u64) {
        self.length = self.length.max(offset + bytes.len() as u64);
        let mut pos = 0;
        while pos < bytes.len() {
            let position = offset + pos as u64;
            let page_offset = (position % PAGE_BYTES) as usize;
            let count = (PAGE_BYTES as usize - page_offset).min(bytes.len() - pos);
            let chunk = &bytes[pos..pos + count];
            let is_zero = chunk.iter().all(|&byte| byte == 0);
            if is_zero && count == PAGE_BYTES as usize {
                self.pages.remove(&(position / PAGE_BYTES));
            } else if !is_zero || self.pages.contains_key(&(position / PAGE_BYTES)) {
                let empty = || Arc::new([0; PAGE_BYTES as usize]);
                let page = self.pages.entry(position / PAGE_BYTES).or_insert_with(empty);
                Arc::make_mut(page)[page_offset..page_offset + count].copy_from_slice(chunk);
            }
            pos += count;
        }
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> usize {
        let count = (self.length.saturating_sub(offset)).min(buffer.len() as u64) as usize;
        let mut pos = 0;
        while pos < count {
            let position = offset + pos as u64;
            let page_offset = (position % PAGE_BYTES) as usize;
            let chunk_len = (PAGE_BYTES as usize - page_offset).min(count - pos);
            match self.pages.get(&(position / PAGE_BYTES)) {
                Some(page) => {
                    buffer[pos..pos + chunk_len]
                        .copy_from_slice(&page[page_offset..page_offset + chunk_len]);
                }
                None => buffer[pos..pos + chunk_len].fill(0),
            }
            pos += chunk_len;
        }
        count
    }
}

#[derive(Debug, Default)]
struct Inode {
    /// Contents guaranteed to survive a power loss.
    durable: Pages,
    /// Contents visible to readers.
    cached: Pages,
    /// Writes since the last sync: offset and length.
    pending: Vec<(u64, u64)>,
    /// Sectors that cannot be read until they are written again.
    bad_sectors: BTreeSet<u64>,
    is_copy_on_write: bool,
}

impl Inode {
    /// Stores the pages that have pending writes.
    fn write_back(&mut self) {
        for (offset, length) in self.pending.drain(..) {
            for number in offset / PAGE_BYTES..(offset + length).div_ceil(PAGE_BYTES) {
                match self.cached.pages.get(&number) {
                    Some(page) => self.durable.pages.insert(number, Arc::clone(page)),
                    None => self.durable.pages.remove(&number),
                };
            }
        }
        self.durable.length = self.cached.length;
    }

    /// Stores the sectors of the pending writes that survive, and forgets the others.
    fn write_back_partly(&mut self, mut survives: impl FnMut() -> bool) {
        let mut sector_bytes = [0; SECTOR_BYTES as usize];
        for (offset, length) in self.pending.drain(..) {
            let end = offset + length;
            let mut pos = offset;
            while pos < end {
                let next = (pos / SECTOR_BYTES + 1) * SECTOR_BYTES;
                let chunk_len = (next.min(end) - pos) as usize;
                if survives() {
                    // The cache may hold a newer write to this sector, which a real disk could
                    // also persist.
                    self.cached.read(&mut sector_bytes[..chunk_len], pos);
                    self.durable.write(&sector_bytes[..chunk_len], pos);
                }
                pos += chunk_len as u64;
            }
        }
        self.durable.length = self.durable.length.max(self.cached.length);
    }
}

/// Draws the loss rate of one failure, which may lose all or no unsynced data.
fn draw_survival(rng: &mut SimRng) -> impl Fn(&mut SimRng) -> bool + use<> {
    let loss_mode = rng.below(8);
    move |rng| match loss_mode {
        0 => false,
        1 => true,
        2 => !rng.one_in(16),
        3 => rng.one_in(16),
        _ => rng.one_in(2),
    }
}

#[derive(Debug)]
struct DiskState {
    rng: SimRng,
    /// Number of mutating calls so far.
    steps: u64,
    fault: Option<(u64, Fault)>,
    enospc_remaining: u32,
    /// How many more files can be created and directories synced.
    descriptors: u64,
    offline: bool,
    /// Incremented by each crash or kill, which invalidates open files.
    epoch: u64,
    read_only: bool,
    allocation: Allocation,
    capacity: u64,
    refused_writes: u64,
    failed_syncs: u64,
    dirs: BTreeSet<PathBuf>,
    names: BTreeMap<PathBuf, u64>,
    durable_names: BTreeMap<PathBuf, u64>,
    inodes: BTreeMap<u64, Inode>,
    next_inode: u64,
    locks: BTreeMap<PathBuf, Weak<()>>,
}

impl SimDisk {
    /// An empty disk without limits. With every fourth seed, from 3, it cannot [`File::allocate`].
    pub fn new(seed: u64) -> Self {
        let state = DiskState {
            rng: SimRng(seed),
            steps: 0,
            fault: None,
            enospc_remaining: 0,
            descriptors: u64::MAX,
            offline: false,
            epoch: 0,
            read_only: false,
            allocation: if seed % 4 == 3 { Allocation::Unsupported } else { Allocation::Supported },
            capacity: u64::MAX,
            refused_writes: 0,
            failed_syncs: 0,
            dirs: BTreeSet::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            inodes: BTreeMap::new(),
            next_inode: 0,
            locks: BTreeMap::new(),
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Returns the number of mutating calls so far.
    pub fn steps(&self) -> u64 {
        self.state.lock().steps
    }

    /// Injects `fault` at the mutating call with the zero-based number `step`.
    pub fn fail_at(&self, step: u64, fault: Fault) {
        self.state.lock().fault = Some((step, fault));
    }

    /// Returns whether [`Fault::Offline`] has taken effect.
    pub fn is_offline(&self) -> bool {
        self.state.lock().offline
    }

    /// Cancels any scheduled or active [`Fault`].
    pub fn clear_faults(&self) {
        let mut state = self.state.lock();
        state.offline = false;
        state.fault = None;
        state.enospc_remaining = 0;
    }

    /// Limits the total size of all files.
    pub fn set_capacity(&self, bytes: u64) {
        self.state.lock().capacity = bytes;
    }

    /// Returns the number of writes that have failed because of [`Self::set_capacity`].
    pub fn refused_writes(&self) -> u64 {
        self.state.lock().refused_writes
    }

    /// Returns the number of syncs that have failed with EIO and had something to write.
    pub fn failed_syncs(&self) -> u64 {
        self.state.lock().failed_syncs
    }

    /// Makes every write to an existing file need free space, until the file is replaced.
    pub fn set_copy_on_write(&self, path: &Path) {
        let mut state = self.state.lock();
        let inode = state.names[path];
        state.inodes.get_mut(&inode).expect("every path has an inode").is_copy_on_write = true;
    }

    /// Creating a file or syncing a directory fails with EMFILE after `count` more such calls.
    pub fn set_descriptors(&self, count: u64) {
        self.state.lock().descriptors = count;
    }

    pub fn set_read_only(&self, read_only: bool) {
        self.state.lock().read_only = read_only;
    }

    /// Simulates a power loss: unsynced changes are kept or lost at random. Invalidates open files
    /// and releases locks.
    pub fn crash(&self) {
        let mut state = self.state.lock();
        let state = &mut *state;
        let survives = draw_survival(&mut state.rng);
        for inode in state.inodes.values_mut() {
            inode.write_back_partly(|| survives(&mut state.rng));
            inode.cached = inode.durable.clone();
        }
        let paths: BTreeSet<PathBuf> =
            state.names.keys().chain(state.durable_names.keys()).cloned().collect();
        for path in paths {
            let (current, durable) = (state.names.get(&path), state.durable_names.get(&path));
            if current != durable && !survives(&mut state.rng) {
                match durable.copied() {
                    Some(inode) => state.names.insert(path, inode),
                    None => state.names.remove(&path),
                };
            }
        }
        state.durable_names = state.names.clone();
        let parents = state.names.keys().flat_map(|path| path.ancestors().skip(1));
        state.dirs.extend(parents.map(Path::to_owned));
        state.restart();
    }

    /// Simulates a killed process: all writes are kept. Invalidates open files and releases locks.
    pub fn kill(&self) {
        self.state.lock().restart();
    }

    /// Drops the files that have no pending writes from the page cache, as memory pressure does.
    pub fn evict(&self) {
        let mut state = self.state.lock();
        for inode in state.inodes.values_mut().filter(|inode| inode.pending.is_empty()) {
            inode.cached.pages = inode.durable.pages.clone();
        }
    }

    pub fn flip_bit(&self, path: &Path, offset: u64, bit: u8) {
        let mut state = self.state.lock();
        let Some(&inode) = state.names.get(path) else { return };
        let inode = state.inodes.get_mut(&inode).expect("every path has an inode");
        for pages in [&mut inode.durable, &mut inode.cached] {
            let mut byte = [0];
            if pages.read(&mut byte, offset) == 1 {
                pages.write(&[byte[0] ^ (1 << bit)], offset);
            }
        }
    }

    /// Shortens a file, even while it is open.
    pub fn truncate(&self, path: &Path, length: u64) {
        let mut state = self.state.lock();
        let Some(&inode) = state.names.get(path) else { return };
        let inode = state.inodes.get_mut(&inode).expect("every path has an inode");
        inode.cached.write(&vec![0; (inode.cached.length - length) as usize], length);
        inode.cached.length = length;
        inode.durable = inode.cached.clone();
        inode.pending.clear();
    }

    /// Makes the sector at an offset of a file unreadable until it is written again.
    pub fn add_bad_sector(&self, path: &Path, offset: u64) {
        let mut state = self.state.lock();
        let Some(&inode) = state.names.get(path) else { return };
        let inode = state.inodes.get_mut(&inode).expect("every path has an inode");
        inode.bad_sectors.insert(offset / SECTOR_BYTES);
    }

    /// Makes all sectors readable again, with their contents intact.
    pub fn clear_bad_sectors(&self) {
        self.state.lock().inodes.values_mut().for_each(|inode| inode.bad_sectors.clear());
    }

    /// The paths of all files.
    pub fn paths(&self) -> Vec<PathBuf> {
        self.state.lock().names.keys().cloned().collect()
    }

    /// A file's bytes as readers see them.
    pub fn bytes(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.state.lock();
        let inode = &state.inodes[state.names.get(path)?];
        let mut bytes = vec![0; inode.cached.length as usize];
        inode.cached.read(&mut bytes, 0);
        Some(bytes)
    }

    /// Total size of all files.
    pub fn used_bytes(&self) -> u64 {
        self.state.lock().used_bytes()
    }
}

impl DiskState {
    fn take_descriptor(&mut self) -> io::Result<()> {
        self.descriptors = self.descriptors.checked_sub(1).ok_or(rustix::io::Errno::MFILE)?;
        Ok(())
    }

    fn restart(&mut self) {
        self.offline = false;
        self.fault = None;
        self.enospc_remaining = 0;
        self.epoch += 1;
        self.locks.clear();
    }

    fn used_bytes(&self) -> u64 {
        self.names.values().map(|inode| self.inodes[inode].cached.length).sum()
    }

    /// Counts a mutating call and applies any fault scheduled for it.
    fn step(&mut self, epoch: Option<u64>, needs_space: bool) -> io::Result<()> {
        if self.offline || epoch.is_some_and(|epoch| epoch != self.epoch) {
            return Err(io::Error::other("the disk is offline"));
        }
        if self.read_only {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let step = self.steps;
        self.steps += 1;
        if let Some((fault_step, fault)) = self.fault
            && fault_step == step
        {
            self.fault = None;
            match fault {
                Fault::IoError => return Err(io::Error::other("input/output error")),
                Fault::FailedSync => self.fault = Some((step + 1, fault)),
                Fault::Offline => {
                    self.offline = true;
                    return Err(io::Error::other("the disk is offline"));
                }
                Fault::Full(count) => self.enospc_remaining = count,
            }
        }
        if needs_space && self.enospc_remaining > 0 {
            self.enospc_remaining -= 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Counts a mutating call that syncs a file.
    fn sync(&mut self, epoch: Option<u64>, inode: u64) -> io::Result<()> {
        let is_due = |fault| self.fault == Some((self.steps, fault));
        let fails = !self.inodes[&inode].pending.is_empty()
            && (is_due(Fault::IoError) || is_due(Fault::FailedSync));
        if fails {
            self.fault = Some((self.steps, Fault::IoError));
        }
        let result = self.step(epoch, false);
        let inode = self.inodes.get_mut(&inode).expect("an open file has an inode");
        if result.is_ok() {
            inode.write_back();
        } else if fails && self.fault.is_none() {
            self.failed_syncs += 1;
            let survives = draw_survival(&mut self.rng);
            inode.write_back_partly(|| survives(&mut self.rng));
        }
        result
    }

    /// Counts a mutating call that makes `file` at least `length` bytes long.
    fn grow(&mut self, file: &SimFile, length: u64) -> io::Result<&mut Inode> {
        let growth = length.saturating_sub(self.inodes[&file.inode].cached.length);
        self.step(Some(file.epoch), growth > 0)?;
        if growth > 0 && self.used_bytes() + growth > self.capacity {
            self.refused_writes += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        let inode = self.inodes.get_mut(&file.inode).expect("an open file has an inode");
        inode.cached.length += growth;
        Ok(inode)
    }

    fn file(&self, disk: &SimDisk, inode: u64) -> Arc<dyn File> {
        Arc::new(SimFile { state: Arc::clone(&disk.state), inode, epoch: self.epoch })
    }
}

impl Disk for SimDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.names.contains_key(dir) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        if !state.dirs.contains(dir) {
            state.step(None, false)?;
            state.dirs.extend(dir.ancestors().map(Path::to_owned));
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.state.lock();
        if !state.dirs.contains(dir) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let names = state.names.keys().chain(&state.dirs).filter(|path| path.parent() == Some(dir));
        Ok(names.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let mut state = self.state.lock();
        state.step(None, true)?;
        state.take_descriptor()?;
        let inode = state.next_inode;
        state.next_inode += 1;
        state.inodes.insert(inode, Inode::default());
        state.names.insert(path.into(), inode);
        Ok(state.file(self, inode))
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn File>> {
        let state = self.state.lock();
        if state.read_only && access == Access::Write {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let inode = *state.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(state.file(self, inode))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        // A rename may need space to grow the directory.
        state.step(None, true)?;
        if state.dirs.contains(from) {
            // A directory moves atomically, so its files must not be reverted one by one.
            let moved = |path: &PathBuf| {
                path.strip_prefix(from).map_or_else(|_| path.clone(), |rest| to.join(rest))
            };
            let DiskState { dirs, names, durable_names, .. } = &mut *state;
            *dirs = dirs.iter().map(moved).collect();
            for names in [names, durable_names] {
                *names = names.iter().map(|(path, inode)| (moved(path), *inode)).collect();
            }
            return Ok(());
        }
        let inode = state.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        state.names.insert(to.into(), inode);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.step(None, false)?;
        state.names.remove(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(())
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.step(None, false)?;
        state.dirs.take(dir).ok_or(io::ErrorKind::NotFound)?;
        state.dirs.retain(|path| !path.starts_with(dir));
        state.names.retain(|path, _| !path.starts_with(dir));
        Ok(())
    }

    fn exists(&self, path: &Path) -> bool {
        let state = self.state.lock();
        state.names.contains_key(path) || state.dirs.contains(path)
    }

    fn reload(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let inode = *state.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        state.sync(None, inode)?;
        let inode = state.inodes.get_mut(&inode).expect("every path has an inode");
        inode.cached = inode.durable.clone();
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.step(None, false)?;
        state.take_descriptor()?;
        state.durable_names = state.names.clone();
        Ok(())
    }

    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        let state = self.state.lock();
        Ok(state.capacity.saturating_sub(state.used_bytes()))
    }

    fn random(&self) -> u64 {
        self.state.lock().rng.next_u64()
    }

    fn lock(&self, path: &Path) -> io::Result<LockResult> {
        let mut state = self.state.lock();
        if state.locks.get(path).is_some_and(|guard| guard.strong_count() > 0) {
            return Ok(LockResult::Busy(LOCK_HOLDER_PID));
        }
        state.step(None, false)?;
        let guard = Arc::new(());
        state.locks.insert(path.into(), Arc::downgrade(&guard));
        Ok(LockResult::Acquired(Box::new(SimLock { _guard: guard })))
    }

    fn lock_holder(&self, path: &Path) -> io::Result<Option<u32>> {
        let state = self.state.lock();
        let held = state.locks.get(path).is_some_and(|held| held.strong_count() > 0);
        Ok(held.then_some(LOCK_HOLDER_PID))
    }
}

#[derive(Debug)]
struct SimLock {
    _guard: Arc<()>,
}

impl LockGuard for SimLock {}

#[derive(Debug)]
struct SimFile {
    state: Arc<Mutex<DiskState>>,
    inode: u64,
    epoch: u64,
}

impl File for SimFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.state.lock().inodes[&self.inode].cached.length)
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        Ok(self.state.lock().names.get(path) == Some(&self.inode))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let state = self.state.lock();
        if state.offline || self.epoch != state.epoch {
            return Err(io::Error::other("the disk is offline"));
        }
        let inode = &state.inodes[&self.inode];
        let sectors = offset / SECTOR_BYTES..(offset + buffer.len() as u64).div_ceil(SECTOR_BYTES);
        if inode.bad_sectors.range(sectors).next().is_some() {
            return Err(rustix::io::Errno::IO.into());
        }
        Ok(inode.cached.read(buffer, offset))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.inodes[&self.inode].is_copy_on_write
            && state.used_bytes() + bytes.len() as u64 > state.capacity
        {
            state.refused_writes += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        let inode = state.grow(self, offset + bytes.len() as u64)?;
        inode.cached.write(bytes, offset);
        let end = offset + bytes.len() as u64;
        inode
            .bad_sectors
            .retain(|sector| !(offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES)).contains(sector));
        inode.pending.push((offset, bytes.len() as u64));
        Ok(())
    }

    fn allocate(&self, length: u64) -> io::Result<bool> {
        let mut state = self.state.lock();
        let is_supported = state.allocation == Allocation::Supported;
        state.grow(self, if is_supported { length } else { 0 })?;
        Ok(is_supported)
    }

    fn is_copy_on_write(&self) -> bool {
        self.state.lock().inodes[&self.inode].is_copy_on_write
    }

    fn sync(&self) -> io::Result<()> {
        self.state.lock().sync(Some(self.epoch), self.inode)
    }
}
