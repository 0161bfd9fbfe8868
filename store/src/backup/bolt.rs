//! Reads [bbolt](https://github.com/etcd-io/bbolt) files, etcd's database format: buckets of sorted keys and
//! values in a tree of pages.
//!
//! | offset | bytes | page |
//! |---|---|---|
//! | 0 | 8 | page number; the file offset is this number times the page size |
//! | 8 | 2 | kind: 1 branch, 2 leaf, 4 meta, 16 freelist |
//! | 10 | 2 | number of elements |
//! | 12 | 4 | overflow: how many of the next pages belong to this one |
//! | 16 | | the elements, then their keys and values in the same order |
//!
//! | bytes | element of a branch | | bytes | element of a leaf |
//! |---|---|---|---|---|
//! | 4 | distance from this element to the key | | 4 | 1 for a bucket, 0 for a value |
//! | 4 | key length | | 4 | distance from this element to the key, which the value follows |
//! | 8 | child page number | | 4, 4 | key and value lengths |
//!
//! | offset | bytes | meta, in pages 0 and 1; the one with the later transaction wins |
//! |---|---|---|
//! | 16 | 4, 4, 4, 4 | magic number, version 2, page size, flags |
//! | 32 | 8, 8 | page of the root bucket, a counter |
//! | 48 | 8, 8, 8 | page of the freelist, number of pages, transaction |
//! | 72 | 8 | FNV-1a of the preceding 56 bytes |
//!
//! A bucket's value is its root page number and a counter, 8 bytes each. Page number 0 marks an inline
//! bucket, whose only page follows. Integers are little-endian.
//!
//! A file may be corrupt or malicious. The reader therefore checks that each page is read at most once and
//! lies within the file, and that its keys are sorted and do not overlap. Time is bounded by the file size,
//! and memory by [`BOLT_PAGE_BYTES_MAX`] plus the ancestor branch pages.

pub mod write;

use std::hash::Hasher as _;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};

use bytes::{Buf, Bytes};

use super::Error;
use crate::limits::{BOLT_BRANCH_BYTES_MAX, BOLT_BUCKETS_MAX, BOLT_DEPTH_MAX, BOLT_PAGE_BYTES_MAX};

/// Size of the page header.
const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
/// Page types.
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
const FREE: u16 = 16;
/// The flag that marks a leaf entry as a bucket.
const IS_BUCKET: u32 = 1;

/// The magic number of a meta page.
const MAGIC: u32 = 0xed0c_daed;
/// The version of the format.
const VERSION: u32 = 2;
const META_BYTES: usize = 64;
const BUCKET_BYTES: usize = 16;

/// Accepted page sizes. Covers those used by operating systems and by bbolt's tests.
const PAGE_BYTES: std::ops::RangeInclusive<u32> = 512..=1 << 24;

/// A bbolt file reader. Each bucket can be read once, in key order.
pub struct Bolt<R> {
    input: R,
    meta: Meta,
    /// The number of pages not yet read.
    left: u64,
}

#[derive(Clone, Copy, Debug)]
struct Meta {
    page_bytes: u32,
    root: u64,
    pages: u64,
    transaction: u64,
}

/// The location of a bucket's entries.
#[derive(Clone, Debug)]
pub enum Bucket {
    /// A tree rooted at this page.
    Page(u64),
    /// A page stored inline in the bucket's value, with its file offset.
    Inline(u64, Bytes),
}

impl Bucket {
    /// Copies an inline bucket's bytes, so that they do not keep the whole parent page in memory.
    fn into_owned(self) -> Result<Self, Error> {
        match self {
            Self::Inline(offset, bytes) if bytes.len() as u64 > BOLT_BRANCH_BYTES_MAX => {
                Err(damaged(offset, "inline bucket is too large"))
            }
            Self::Inline(offset, bytes) => Ok(Self::Inline(offset, Bytes::copy_from_slice(&bytes))),
            Self::Page(number) => Ok(Self::Page(number)),
        }
    }
}

/// The item stored under a key in a bucket.
#[derive(Clone, Debug)]
pub enum Item {
    /// A value.
    Value(Bytes),
    /// A nested bucket.
    Bucket(Bucket),
}

fn damaged(offset: u64, detail: impl Into<String>) -> Error {
    Error::Damaged { offset, detail: detail.into() }
}

impl<R: Read + Seek> Bolt<R> {
    /// Reads the meta pages.
    pub fn open(mut input: R) -> Result<Self, Error> {
        let first = meta_at(&mut input, 0)?;
        // If the first meta page is corrupt, the page size is unknown, and so is the offset of the second.
        let sizes = first.map_or(PAGE_BYTES, |first| first.page_bytes..=first.page_bytes);
        let mut newest = first;
        let mut size = *sizes.start();
        while size <= *sizes.end() {
            let found = meta_at(&mut input, size.into())?.filter(|found| found.page_bytes == size);
            newest = newest.into_iter().chain(found).max_by_key(|meta| meta.transaction);
            size *= 2;
        }
        let meta = newest.ok_or_else(|| damaged(0, "file is neither an image nor a snapshot of etcd"))?;
        let length = input.seek(SeekFrom::End(0)).map_err(failed(0))?;
        let bolt = Self { input, meta, left: meta.pages };
        if bolt.bytes() > length {
            return Err(damaged(length, format!("file is truncated: expected {} bytes", bolt.bytes())));
        }
        Ok(bolt)
    }

    /// Returns the total size of all pages in bytes. The file may be longer.
    pub fn bytes(&self) -> u64 {
        self.meta.pages.saturating_mul(self.meta.page_bytes.into())
    }

    /// The buckets in the root bucket, with their names.
    pub fn buckets(&mut self) -> Result<Vec<(Bytes, Bucket)>, Error> {
        let mut found = Vec::new();
        let root = self.meta.root;
        let mut entries = self.entries(&Bucket::Page(root))?;
        while let Some((name, item)) = entries.next()? {
            match item {
                Item::Bucket(bucket) if found.len() < BOLT_BUCKETS_MAX => {
                    // Copy the name, because a slice would keep the whole page in memory.
                    found.push((Bytes::copy_from_slice(&name), bucket.into_owned()?));
                }
                Item::Bucket(_) => return Err(damaged(0, "too many buckets")),
                Item::Value(_) => return Err(damaged(0, "value outside any bucket")),
            }
        }
        Ok(found)
    }

    /// The entries of a bucket, in the order of its keys. Each bucket can be read once.
    pub fn entries(&mut self, bucket: &Bucket) -> Result<Entries<'_, R>, Error> {
        let top = match bucket {
            Bucket::Page(number) => self.page(*number)?,
            Bucket::Inline(offset, bytes) => Page::new(*offset, bytes.clone())?,
        };
        Ok(Entries { file: self, path: vec![top], last: None })
    }

    fn page(&mut self, number: u64) -> Result<Page, Error> {
        let page_bytes = u64::from(self.meta.page_bytes);
        let offset = number.saturating_mul(page_bytes);
        // Pages 0 and 1 are the meta pages.
        if !(2..self.meta.pages).contains(&number) {
            return Err(damaged(0, format!("page {number} is out of range ({} pages)", self.meta.pages)));
        }
        let mut bytes = vec![0; self.meta.page_bytes as usize];
        read_at(&mut self.input, offset, &mut bytes).map_err(failed(offset))?;
        let mut header = &bytes[..HEADER_BYTES];
        let (own, _kind, _count, more) =
            (header.get_u64_le(), header.get_u16_le(), header.get_u16_le(), u64::from(header.get_u32_le()));
        if own != number {
            return Err(damaged(offset, format!("page {number} has page number {own} in its header")));
        }
        let length = (1 + more) * page_bytes;
        if number + more >= self.meta.pages || length > BOLT_PAGE_BYTES_MAX {
            return Err(damaged(offset, format!("invalid page length of {length} bytes")));
        }
        self.left = self
            .left
            .checked_sub(1 + more)
            .ok_or_else(|| damaged(offset, "pages are referenced more than once"))?;
        if more > 0 {
            let first = bytes.len();
            bytes.resize(usize::try_from(length).expect("the length is bounded"), 0);
            read_at(&mut self.input, offset + page_bytes, &mut bytes[first..]).map_err(failed(offset))?;
        }
        Page::new(offset, bytes.into())
    }
}

fn read_at(input: &mut (impl Read + Seek), offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    input.seek(SeekFrom::Start(offset))?;
    input.read_exact(buffer)
}

fn failed(offset: u64) -> impl FnOnce(io::Error) -> Error {
    move |error| damaged(offset, format!("reading failed: {error}"))
}

/// Reads a meta page; `None` if there is none, or its checksum is wrong.
fn meta_at(input: &mut (impl Read + Seek), offset: u64) -> Result<Option<Meta>, Error> {
    let mut bytes = [0; HEADER_BYTES + META_BYTES];
    match read_at(input, offset, &mut bytes) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read.map_err(failed(offset))?,
    }
    let mut fields = &bytes[HEADER_BYTES..];
    let sum = meta_checksum(&fields[..META_BYTES - 8]);
    let (magic, version, page_bytes, _flags) =
        (fields.get_u32_le(), fields.get_u32_le(), fields.get_u32_le(), fields.get_u32_le());
    let (root, _counter, _free, pages, transaction) = (
        fields.get_u64_le(),
        fields.get_u64_le(),
        fields.get_u64_le(),
        fields.get_u64_le(),
        fields.get_u64_le(),
    );
    let good = (magic, version, sum) == (MAGIC, VERSION, fields.get_u64_le())
        && PAGE_BYTES.contains(&page_bytes)
        && page_bytes.is_power_of_two();
    Ok(good.then_some(Meta { page_bytes, root, pages, transaction }))
}

/// The checksum of a meta page: FNV-1a.
fn meta_checksum(bytes: &[u8]) -> u64 {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(bytes);
    hasher.finish()
}

/// A page with a read position.
#[derive(Debug)]
struct Page {
    offset: u64,
    bytes: Bytes,
    is_leaf: bool,
    count: usize,
    next: usize,
    /// The minimum valid offset of the next key.
    free: usize,
}

impl Page {
    fn new(offset: u64, bytes: Bytes) -> Result<Self, Error> {
        let Some(mut header) = bytes.get(8..HEADER_BYTES) else {
            return Err(damaged(offset, "a page is too short"));
        };
        let (kind, count) = (header.get_u16_le(), usize::from(header.get_u16_le()));
        let free = HEADER_BYTES + count * ELEMENT_BYTES;
        let is_leaf = match kind {
            LEAF => true,
            BRANCH if bytes.len() as u64 <= BOLT_BRANCH_BYTES_MAX => false,
            _ => {
                return Err(damaged(
                    offset,
                    format!("invalid page of type {kind} and {} bytes", bytes.len()),
                ));
            }
        };
        if free > bytes.len() || (count == 0 && !is_leaf) {
            return Err(damaged(offset, format!("a page of {} bytes has {count} elements", bytes.len())));
        }
        Ok(Self { offset, bytes, is_leaf, count, next: 0, free })
    }

    /// The offset of the next element, and its fields.
    fn element(&mut self) -> Option<(usize, Bytes)> {
        let at = HEADER_BYTES + self.next * ELEMENT_BYTES;
        let is_there = self.next < self.count;
        self.next += 1;
        is_there.then(|| (at, self.bytes.slice(at..at + ELEMENT_BYTES)))
    }

    /// Reads an element's key or value: `length` bytes at offset `distance` from the element.
    fn element_bytes(&mut self, element: usize, distance: u32, length: u64) -> Result<(u64, Bytes), Error> {
        let start = element + distance as usize;
        let end = usize::try_from(length).ok().and_then(|length| start.checked_add(length));
        match end.filter(|end| start >= self.free && *end <= self.bytes.len()) {
            Some(end) => {
                self.free = end;
                Ok((self.offset + start as u64, self.bytes.slice(start..end)))
            }
            None => Err(damaged(self.offset + element as u64, "element data is out of bounds or overlaps")),
        }
    }

    /// The next child page of a branch.
    fn next_child(&mut self) -> Result<Option<u64>, Error> {
        let Some((at, mut fields)) = self.element() else { return Ok(None) };
        let (distance, length) = (fields.get_u32_le(), fields.get_u32_le());
        self.element_bytes(at, distance, length.into())?;
        Ok(Some(fields.get_u64_le()))
    }

    /// The next entry of a leaf.
    fn entry(&mut self) -> Result<Option<(Bytes, Item)>, Error> {
        let Some((at, mut fields)) = self.element() else { return Ok(None) };
        let (flags, distance) = (fields.get_u32_le(), fields.get_u32_le());
        let (key, value) = (fields.get_u32_le() as usize, u64::from(fields.get_u32_le()));
        let (offset, mut value) = self.element_bytes(at, distance, key as u64 + value)?;
        let key = value.split_to(key);
        if flags & IS_BUCKET == 0 {
            return Ok(Some((key, Item::Value(value))));
        }
        if value.len() < BUCKET_BYTES {
            return Err(damaged(offset, "a bucket is too short"));
        }
        let (page, _counter) = (value.get_u64_le(), value.get_u64_le());
        let inline = offset + (key.len() + BUCKET_BYTES) as u64;
        let bucket = if page == 0 { Bucket::Inline(inline, value) } else { Bucket::Page(page) };
        Ok(Some((key, Item::Bucket(bucket))))
    }
}

/// The entries of a bucket.
pub struct Entries<'f, R> {
    file: &'f mut Bolt<R>,
    /// The pages from the root to the current leaf.
    path: Vec<Page>,
    last: Option<Bytes>,
}

impl<R: Read + Seek> Entries<'_, R> {
    /// The next entry.
    #[expect(clippy::should_implement_trait, reason = "an iterator would continue after an error")]
    pub fn next(&mut self) -> Result<Option<(Bytes, Item)>, Error> {
        while let Some(page) = self.path.last_mut() {
            let offset = page.offset;
            if page.is_leaf {
                let Some((key, item)) = page.entry()? else {
                    self.path.pop();
                    continue;
                };
                if self.last.as_ref().is_some_and(|last| *last >= key) {
                    return Err(damaged(offset, "the keys are not in order"));
                }
                self.last = Some(key.clone());
                return Ok(Some((key, item)));
            }
            match page.next_child()? {
                None => drop(self.path.pop()),
                Some(_) if self.path.len() >= BOLT_DEPTH_MAX => {
                    return Err(damaged(offset, "page tree is too deep"));
                }
                Some(number) => {
                    let below = self.file.page(number)?;
                    self.path.push(below);
                }
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;
    use crate::fuzzing::etcd::{Bucket, database};

    /// Reads all entries of a file as (bucket, key, value).
    fn read(file: &[u8]) -> Result<Vec<(Bytes, Bytes, Bytes)>, Error> {
        let mut bolt = Bolt::open(Cursor::new(file))?;
        let mut found = Vec::new();
        for (name, bucket) in bolt.buckets()? {
            let mut entries = bolt.entries(&bucket)?;
            while let Some((key, item)) = entries.next()? {
                // The test writes no nested buckets, but a flipped bit can produce one.
                let Item::Value(value) = item else { return Err(damaged(0, "a bucket in a bucket")) };
                found.push((name.clone(), key, value));
            }
        }
        Ok(found)
    }

    fn entries(count: usize, value: usize) -> Vec<(Vec<u8>, Vec<u8>)> {
        (0..count).map(|number| (format!("{number:04}").into(), vec![number as u8; value])).collect()
    }

    fn file() -> (Vec<Bucket>, Vec<u8>) {
        let buckets = vec![
            ("empty", vec![]),
            ("inline", entries(2, 5)),
            ("long", entries(3, 2000)),
            ("tree", entries(90, 9)),
        ];
        (buckets.clone(), database(buckets))
    }

    #[test]
    fn entries_are_read_in_order() {
        let (buckets, file) = file();
        let written = buckets.into_iter().flat_map(|(name, entries)| {
            entries.into_iter().map(move |(key, value)| (Bytes::from(name), key.into(), value.into()))
        });
        assert_eq!(read(&file).unwrap(), written.collect::<Vec<_>>());
    }

    #[test]
    fn the_later_meta_page_counts_and_either_is_enough() {
        let (_, file) = file();
        let expected = read(&file).unwrap();
        for damaged in [20, 512 + 20] {
            let mut file = file.clone();
            file[damaged] ^= 1;
            assert_eq!(read(&file).unwrap(), expected);
            file[532 - damaged + 20] ^= 1;
            assert!(read(&file).unwrap_err().to_string().contains("neither an image nor a snapshot of etcd"));
        }
    }

    #[test]
    fn truncation_and_bit_flips_do_not_panic() {
        let (_, file) = file();
        let expected = read(&file).unwrap();
        for at in 0..file.len() {
            assert!(read(&file[..at]).is_err(), "cut at {at}");
            let mut flipped = file.clone();
            flipped[at] ^= 1 << (at % 8);
            let _either = read(&flipped);
        }
        assert_eq!(read(&file).unwrap(), expected);
    }

    #[test]
    fn page_cycles_are_rejected() {
        let (_, file) = file();
        // Make every element of a branch page point back to that page.
        let pages = (2..file.len() / 512).map(|page| page * 512);
        let branches = pages.filter(|at| file[at + 8..at + 10] == BRANCH.to_le_bytes());
        let mut changed = 0;
        for at in branches {
            let mut file = file.clone();
            let (own, count) = (file[at..at + 8].to_vec(), usize::from(file[at + 10]));
            for element in 0..count {
                let below = at + HEADER_BYTES + element * ELEMENT_BYTES + 8;
                file[below..below + 8].copy_from_slice(&own);
            }
            assert!(matches!(read(&file), Err(Error::Damaged { .. })));
            changed += 1;
        }
        assert!(changed > 0);
    }
}
