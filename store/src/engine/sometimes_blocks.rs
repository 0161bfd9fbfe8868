//! A test engine that deterministically fails every third non-blocking call with a would-block error.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use super::{Batch, Blocking, Cursor, Engine, Error, Reader};

/// An [`Engine`] wrapper that fails every third [`Blocking::Never`] call and forwards all other calls.
pub struct SometimesBlocks<E> {
    inner: E,
    calls: CallCount,
}

impl<E> SometimesBlocks<E> {
    /// Wraps an engine. The third call is the first that fails.
    pub fn new(inner: E) -> Self {
        Self { inner, calls: CallCount::default() }
    }
}

#[derive(Clone, Default)]
struct CallCount(Arc<AtomicU64>);

impl CallCount {
    fn count(&self) -> Result<(), Error> {
        match self.0.fetch_add(1, Ordering::Relaxed) % 3 {
            2 => Err(Error::would_block()),
            _ => Ok(()),
        }
    }
}

impl<E: Engine> Engine for SometimesBlocks<E> {
    fn reader_at(&self, blocking: Blocking) -> Arc<dyn Reader> {
        let inner = self.inner.reader_at(blocking);
        match blocking {
            Blocking::Never => Arc::new(NonBlocking { inner, calls: self.calls.clone() }),
            Blocking::Allowed => inner,
        }
    }

    fn write_at(&self, blocking: Blocking, batch: &Batch) -> Result<(), Error> {
        if blocking == Blocking::Never {
            self.calls.count()?;
        }
        self.inner.write_at(blocking, batch)
    }

    fn flush(&self) -> Result<bool, Error> {
        self.inner.flush()
    }

    fn flush_deletions(&self, bytes: u64) -> Result<bool, Error> {
        self.inner.flush_deletions(bytes)
    }

    fn checkpoint(&self, into: &Path, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.inner.checkpoint(into, key)
    }

    fn restore(&self, from: &Path) -> Result<(), Error> {
        self.inner.restore(from)
    }

    fn resume_compactions(&self) -> Result<(), Error> {
        self.inner.resume_compactions()
    }

    fn size_bytes(&self) -> u64 {
        self.inner.size_bytes()
    }
}

struct NonBlocking<T> {
    inner: T,
    calls: CallCount,
}

impl Reader for NonBlocking<Arc<dyn Reader>> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.calls.count()?;
        self.inner.get(key)
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        Box::new(NonBlocking { inner: self.inner.cursor(lower, upper), calls: self.calls.clone() })
    }

    fn group_cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        Box::new(NonBlocking { inner: self.inner.group_cursor(lower, upper), calls: self.calls.clone() })
    }
}

impl<'a> Cursor for NonBlocking<Box<dyn Cursor + 'a>> {
    fn seek(&mut self, key: &[u8]) -> Result<(), Error> {
        self.calls.count()?;
        self.inner.seek(key)
    }

    fn next(&mut self) -> Result<(), Error> {
        self.calls.count()?;
        self.inner.next()
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.inner.entry()
    }

    fn value_len(&self) -> usize {
        self.inner.value_len()
    }

    fn value_from(&self, start: usize) -> Result<Bytes, Error> {
        self.calls.count()?;
        self.inner.value_from(start)
    }

    fn value_crc(&self) -> Result<u32, Error> {
        self.calls.count()?;
        self.inner.value_crc()
    }
}
