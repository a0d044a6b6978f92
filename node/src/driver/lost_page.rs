//! Writes into pages that a device cannot read any more.
//!
//! The kernel reads a page before it changes a part of it, so such a write to an unreadable page always fails. This
//! module overwrites the page with zeros, which makes the device remap it. Invariant: only unreadable pages are zeroed.
//! The core later detects the lost bytes by their checksums.

use std::{
    io,
    ops::Range,
    sync::{Mutex, PoisonError},
};

use crate::os::Errno;

/// The smallest unit of file system I/O.
pub(super) const PAGE: u64 = 4096;

/// Reads and writes pages of one file.
pub(super) trait Bytes {
    /// Reads up to a page.
    fn read(&self, offset: u64, page: &mut [u8]) -> io::Result<usize>;
    fn write(&self, offset: u64, page: &[u8]) -> io::Result<()>;
}

/// Allows one repair at a time: two writes may share a page, and the second must find what the first has written.
#[derive(Debug, Default)]
pub(super) struct LostPages(Mutex<()>);

impl LostPages {
    /// Runs a write to the range `changed`. If an unreadable page at either end fails it, zeroes that page and retries.
    pub(super) fn change<T>(
        &self,
        file: &impl Bytes,
        changed: Range<u64>,
        mut change: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        match change() {
            Err(error) if is_device_error(&error) && self.fill(file, changed)? => change(),
            result => result,
        }
    }

    /// Zeroes the unreadable pages at the edges of the range. Returns whether there were any.
    fn fill(&self, file: &impl Bytes, changed: Range<u64>) -> io::Result<bool> {
        let _one_at_a_time = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut filled = false;
        for boundary in [changed.start, changed.end] {
            let page = boundary - boundary % PAGE;
            if page < boundary && file.read(page, &mut [0; PAGE as usize]).is_err_and(|error| is_device_error(&error)) {
                file.write(page, &[0; PAGE as usize])?;
                filled = true;
            }
        }
        Ok(filled)
    }
}

fn is_device_error(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::IO.raw_os_error())
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// A file whose pages are read before a part of them is changed.
    struct Device(RefCell<Vec<Option<[u8; PAGE as usize]>>>);

    impl Device {
        fn change(&self, range: Range<u64>, value: u8) -> io::Result<()> {
            for position in range.clone() {
                let (page, within) = ((position / PAGE) as usize, (position % PAGE) as usize);
                let start = page as u64 * PAGE;
                let mut pages = self.0.borrow_mut();
                if range.start <= start && start + PAGE <= range.end {
                    pages[page] = Some([value; PAGE as usize]);
                }
                pages[page].as_mut().ok_or(Errno::IO)?[within] = value;
            }
            Ok(())
        }

        fn write_with_repair(&self, range: Range<u64>, value: u8) -> io::Result<()> {
            LostPages::default().change(self, range.clone(), || self.change(range.clone(), value))
        }
    }

    impl Bytes for Device {
        fn read(&self, offset: u64, page: &mut [u8]) -> io::Result<usize> {
            page.copy_from_slice(&self.0.borrow()[(offset / PAGE) as usize].ok_or(Errno::IO)?);
            Ok(page.len())
        }

        fn write(&self, offset: u64, page: &[u8]) -> io::Result<()> {
            self.change(offset..offset + page.len() as u64, page[0])
        }
    }

    #[test]
    fn a_write_into_a_page_that_is_lost_succeeds_and_the_rest_reads_as_zeros() {
        let device = Device(RefCell::new(vec![Some([1; 4096]), None, Some([1; 4096])]));
        device.write_with_repair(4096 + 100..2 * 4096 + 10, 7).unwrap();
        let pages = device.0.borrow();
        let (lost, next) = (pages[1].unwrap(), pages[2].unwrap());
        assert!(lost[..100].iter().all(|&byte| byte == 0) && lost[100..].iter().all(|&byte| byte == 7));
        assert!(next[..10].iter().all(|&byte| byte == 7) && next[10..].iter().all(|&byte| byte == 1));
    }

    #[test]
    fn an_error_on_a_readable_page_is_not_retried() {
        let device = Device(RefCell::new(vec![Some([1; 4096])]));
        let mut tries = 0;
        let failed = LostPages::default().change(&device, 10..20, || {
            tries += 1;
            Err::<(), _>(Errno::IO.into())
        });
        assert!(failed.is_err() && tries == 1);
        assert_eq!(device.0.borrow()[0], Some([1; 4096]), "nothing that can be read is overwritten");
    }
}
