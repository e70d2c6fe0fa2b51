//! A view of the disk that keeps all changes in memory, so that a preview can run the code of a
//! recovery without writing.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Access, Disk, File, LockGuard, LockResult, if_exists};

thread_local! {
    static CURRENT: RefCell<Option<Arc<dyn Disk>>> = const { RefCell::new(None) };
}

/// Runs `work`, and discards what it writes to [`super::current`].
pub fn run<T>(work: impl FnOnce() -> T) -> T {
    CURRENT.set(Some(Arc::new(Overlay { base: super::current(), changed: Mutex::default() })));
    let result = work();
    CURRENT.set(None);
    result
}

/// The disk of the preview that this thread runs, if any.
pub fn current() -> Option<Arc<dyn Disk>> {
    CURRENT.with_borrow(Clone::clone)
}

#[derive(Debug)]
struct Overlay {
    base: Arc<dyn Disk>,
    /// The files that were opened or created. `None` for a removed one.
    changed: Mutex<BTreeMap<PathBuf, Option<Arc<dyn File>>>>,
}

#[derive(Debug, Default)]
struct Draft {
    base: Option<Arc<dyn File>>,
    /// The offset and bytes of each write, oldest first.
    writes: Mutex<Vec<(u64, Vec<u8>)>>,
}

impl LockGuard for () {}

impl Disk for Overlay {
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let (mut names, changed) =
            (if_exists(self.base.list(dir))?.unwrap_or_default(), self.changed.lock());
        names.retain(|name| !changed.contains_key(&dir.join(name)));
        let files = changed.iter().filter(|(path, it)| it.is_some() && path.parent() == Some(dir));
        names.extend(files.filter_map(|(path, _)| Some(path.file_name()?.to_str()?.to_owned())));
        Ok(names)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.changed.lock().insert(path.to_owned(), Some(Arc::new(Draft::default())));
        self.open(path, Access::Write)
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn File>> {
        let mut changed = self.changed.lock();
        if let Some(file) = changed.get(path) {
            return file.clone().ok_or_else(|| io::ErrorKind::NotFound.into());
        }
        let mut file = self.base.open(path, Access::Read)?;
        if access == Access::Write {
            file = Arc::new(Draft { base: Some(file), ..Draft::default() });
            changed.insert(path.to_owned(), Some(Arc::clone(&file)));
        }
        Ok(file)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let file = self.open(from, Access::Write)?;
        self.changed.lock().extend([(from.to_owned(), None), (to.to_owned(), Some(file))]);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.changed.lock().insert(path.to_owned(), None);
        Ok(())
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.list(dir)?.iter().try_for_each(|name| self.remove(&dir.join(name)))
    }

    fn exists(&self, path: &Path) -> bool {
        self.changed.lock().get(path).map_or_else(|| self.base.exists(path), Option::is_some)
    }

    fn lock(&self, path: &Path) -> io::Result<LockResult> {
        let holder = self.lock_holder(path)?;
        Ok(holder.map_or_else(|| LockResult::Acquired(Box::new(())), LockResult::Busy))
    }

    fn lock_holder(&self, path: &Path) -> io::Result<Option<u32>> {
        self.base.lock_holder(path)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.base.free_bytes(dir)
    }

    fn random(&self) -> u64 {
        self.base.random()
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn reload(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
}

impl File for Draft {
    fn length(&self) -> io::Result<u64> {
        let stored = self.base.as_ref().map_or(Ok(0), |base| base.length())?;
        let writes = self.writes.lock();
        Ok(writes.iter().map(|(at, bytes)| at + bytes.len() as u64).fold(stored, u64::max))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let after =
            |end: u64, start: u64| usize::try_from(end.saturating_sub(start)).unwrap_or(usize::MAX);
        let count = buffer.len().min(after(self.length()?, offset));
        let stored = self.base.as_ref().map_or(Ok(0), |base| base.read_at(buffer, offset))?;
        buffer[stored..].fill(0);
        for (at, bytes) in self.writes.lock().iter() {
            let written = bytes.iter().skip(after(offset, *at));
            buffer.iter_mut().skip(after(*at, offset)).zip(written).for_each(|(to, it)| *to = *it);
        }
        Ok(count)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.writes.lock().push((offset, bytes.to_vec()));
        Ok(())
    }

    fn allocate(&self, length: u64) -> io::Result<bool> {
        self.write_at(&[], length).map(|()| true)
    }

    fn is_at(&self, _: &Path) -> io::Result<bool> {
        Ok(true)
    }

    fn is_copy_on_write(&self) -> bool {
        false
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preview_reads_its_own_changes_and_leaves_the_disk_alone() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        std::fs::write(&old, "abcdef").unwrap();
        run(|| {
            let disk = crate::disk::current();
            let file = disk.open(&old, Access::Write).unwrap();
            file.write_at(b"XY", 0).unwrap();
            file.write_at(b"Z", 7).unwrap();
            disk.rename(&old, &new).unwrap();
            assert_eq!(disk.list(dir.path()).unwrap(), ["new"]);
            assert!(!disk.exists(&old));
            let mut buffer = [1; 10];
            let count = disk.open(&new, Access::Read).unwrap().read_at(&mut buffer, 1).unwrap();
            assert_eq!(&buffer[..count], b"Ycdef\0Z");
        });
        assert_eq!(crate::disk::current().list(dir.path()).unwrap(), ["old"]);
        assert_eq!(std::fs::read(old).unwrap(), b"abcdef");
    }
}
