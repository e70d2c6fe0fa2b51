//! Reading files that have bad sectors. Unreadable pages are returned as zeros, so a scan treats
//! them as ordinary corruption and still finds the surrounding records.

use std::io;
use std::path::Path;

use parking_lot::Mutex;
use rustix::io::Errno;

use crate::disk::File;

/// Read size for retrying a failed read.
const PAGE_BYTES: u64 = 4096;

/// A file wrapper that returns zeros for unreadable pages and records their ranges.
#[derive(Debug)]
pub(crate) struct TolerantReader<'a> {
    file: &'a dyn File,
    /// Half-open byte ranges, in the order in which the reads failed.
    unreadable: Mutex<Vec<(u64, u64)>>,
}

impl<'a> TolerantReader<'a> {
    pub(crate) fn new(file: &'a dyn File) -> Self {
        Self { file, unreadable: Mutex::default() }
    }

    /// Returns the half-open byte ranges that have failed to read, sorted and merged.
    pub(crate) fn unreadable_ranges(&self) -> Vec<(u64, u64)> {
        let mut ranges = self.unreadable.lock().clone();
        ranges.sort_unstable();
        let mut merged: Vec<(u64, u64)> = Vec::new();
        for (from, to) in ranges {
            match merged.last_mut() {
                Some(last) if last.1 >= from => last.1 = last.1.max(to),
                _ => merged.push((from, to)),
            }
        }
        merged
    }

    fn read_by_page(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            let position = offset + filled as u64;
            let length = usize::try_from(PAGE_BYTES - position % PAGE_BYTES).unwrap_or(usize::MAX);
            let length = length.min(buffer.len() - filled);
            let page = &mut buffer[filled..filled + length];
            match self.file.read_at(page, position) {
                Ok(read) if read < length => return Ok(filled + read),
                Ok(_) => {}
                Err(error) if is_unreadable(&error) => {
                    page.fill(0);
                    self.unreadable.lock().push((position, position + length as u64));
                }
                Err(error) => return Err(error),
            }
            filled += length;
        }
        Ok(filled)
    }
}

impl File for TolerantReader<'_> {
    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        self.file.is_at(path)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        match self.file.read_at(buffer, offset) {
            Err(error) if is_unreadable(&error) => self.read_by_page(buffer, offset),
            result => result,
        }
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_at(bytes, offset)
    }

    fn allocate(&self, length: u64) -> io::Result<bool> {
        self.file.allocate(length)
    }

    fn is_copy_on_write(&self) -> bool {
        self.file.is_copy_on_write()
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}

/// Whether `error` indicates localized data loss rather than a general failure of the file system.
pub(crate) fn is_unreadable(error: &io::Error) -> bool {
    let media_errors = [Errno::IO, Errno::BADMSG, Errno::UCLEAN];
    Errno::from_io_error(error).is_some_and(|errno| media_errors.contains(&errno))
}
