//! The reader of a closed database.

use bytes::Bytes;

use super::super::{Cursor, Error, Reader};

/// Fails every read, so that a closed database never looks empty.
pub(super) struct Closed;

pub(super) fn error() -> Error {
    Error::new("access its database", "the database is closed")
}

impl Reader for Closed {
    fn get(&self, _key: &[u8]) -> Result<Option<Bytes>, Error> {
        Err(error())
    }

    fn cursor<'a>(&'a self, _lower: &[u8], _upper: &[u8]) -> Box<dyn Cursor + 'a> {
        Box::new(Self)
    }

    fn verify(&self, _place: &[u8], _bytes: usize) -> Result<Option<Bytes>, Error> {
        Err(error())
    }
}

impl Cursor for Closed {
    fn seek(&mut self, _key: &[u8]) -> Result<(), Error> {
        Err(error())
    }

    fn next(&mut self) -> Result<(), Error> {
        Err(error())
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        None
    }

    fn value_len(&self) -> usize {
        0
    }

    fn value_from(&self, _start: usize) -> Result<Bytes, Error> {
        Err(error())
    }

    fn value_crc(&self) -> Result<u32, Error> {
        Err(error())
    }
}
