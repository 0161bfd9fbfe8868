//! Streams a bbolt file page by page without buffering it: first a bucket's leaves, then their parent
//! branches.
//!
//! The meta pages at the start of the file point to the root bucket at its end. Writing therefore takes two
//! passes. The first only computes the layout and discards its output.

use bytes::BufMut;

use super::super::Error;
use super::{
    BRANCH, ELEMENT_BYTES, FREE, HEADER_BYTES, IS_BUCKET, LEAF, MAGIC, META, VERSION, meta_checksum,
};

/// Page size in bytes, matching most machines.
pub const PAGE_BYTES: usize = 4096;
/// Target maximum size of a leaf page. bbolt splits a leaf this large on its first modification.
const LEAF_BYTES: usize = 64 << 10;
/// The page of the freelist, which is empty.
const FREE_PAGE: u64 = 2;

/// The file layout recorded in the meta pages. Known only after a full write pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Layout {
    /// The page of the root bucket.
    pub root: u64,
    /// The number of pages.
    pub pages: u64,
}

impl Layout {
    /// Returns the file size in bytes.
    pub fn bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// The kind of data that an element's key refers to.
#[derive(Clone, Copy, Debug)]
pub enum Link {
    /// A value.
    Value,
    /// A bucket header.
    Bucket,
    /// The number of a child page. The element has no value.
    Page(u64),
}

/// A page that is being filled.
#[derive(Debug, Default)]
pub struct Page {
    /// The link, key length and value length of each element.
    elements: Vec<(Link, usize, usize)>,
    named: Vec<u8>,
}

impl Page {
    /// Appends an element. Keys must be added in ascending order.
    pub fn add(&mut self, link: Link, key: &[u8], value: &[u8]) {
        self.elements.push((link, key.len(), value.len()));
        self.named.extend_from_slice(key);
        self.named.extend_from_slice(value);
    }

    /// Returns the current encoded size in bytes.
    pub fn bytes(&self) -> usize {
        HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.named.len()
    }

    /// The key of the first element.
    fn first(&self) -> &[u8] {
        self.elements.first().map_or(&[], |(_, key, _)| &self.named[..*key])
    }

    /// Encodes this as page `number` of a file with page size `page_bytes`, without trailing padding.
    pub fn encode(&self, number: u64, page_bytes: usize) -> Vec<u8> {
        let is_branch = matches!(self.elements.first(), Some((Link::Page(_), ..)));
        let more = self.bytes().div_ceil(page_bytes) - 1;
        let mut page = Vec::with_capacity(self.bytes().next_multiple_of(page_bytes));
        header(&mut page, number, if is_branch { BRANCH } else { LEAF }, self.elements.len(), more);
        let mut named = 0;
        for (at, (link, key, value)) in self.elements.iter().enumerate() {
            let distance = to_u32((self.elements.len() - at) * ELEMENT_BYTES + named);
            if let Link::Page(below) = link {
                page.put_u32_le(distance);
                page.put_u32_le(to_u32(*key));
                page.put_u64_le(*below);
            } else {
                page.put_u32_le(if matches!(link, Link::Bucket) { IS_BUCKET } else { 0 });
                page.put_u32_le(distance);
                page.put_u32_le(to_u32(*key));
                page.put_u32_le(to_u32(*value));
            }
            named += key + value;
        }
        page.extend_from_slice(&self.named);
        page
    }
}

fn to_u32(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("pages, keys and values are smaller than 4 GiB")
}

fn header(page: &mut Vec<u8>, number: u64, kind: u16, elements: usize, more: usize) {
    page.put_u64_le(number);
    page.put_u16_le(kind);
    page.put_u16_le(u16::try_from(elements).expect("the page size limits the element count"));
    page.put_u32_le(to_u32(more));
}

/// Encodes meta page 0 or 1. `free` is the freelist page, or `u64::MAX` if there is none.
pub fn meta_page(number: u64, layout: Layout, free: u64, page_bytes: usize) -> Vec<u8> {
    let mut page = Vec::with_capacity(page_bytes);
    header(&mut page, number, META, 0, 0);
    for field in [MAGIC, VERSION, to_u32(page_bytes), 0] {
        page.put_u32_le(field);
    }
    for field in [layout.root, 0, free, layout.pages, number] {
        page.put_u64_le(field);
    }
    let sum = meta_checksum(&page[HEADER_BYTES..]);
    page.put_u64_le(sum);
    page
}

/// Receives the pages of a file in order.
pub type Sink<'s> = dyn FnMut(Vec<u8>) -> Result<(), Error> + 's;

/// A streaming bbolt file writer.
pub struct Writer<'s> {
    sink: &'s mut Sink<'s>,
    next: u64,
    leaf: Page,
    /// The pages of the bucket that is being written, with their first keys.
    below: Vec<(Vec<u8>, u64)>,
    buckets: Page,
}

impl<'s> Writer<'s> {
    /// Starts a file with the given layout. Any layout works for the first pass.
    pub fn new(layout: Layout, sink: &'s mut Sink<'s>) -> Result<Self, Error> {
        let (leaf, buckets) = (Page::default(), Page::default());
        let mut writer = Self { sink, next: 0, leaf, below: Vec::new(), buckets };
        for number in 0..FREE_PAGE {
            writer.put(meta_page(number, layout, FREE_PAGE, PAGE_BYTES))?;
        }
        let mut free = Vec::new();
        header(&mut free, FREE_PAGE, FREE, 0, 0);
        writer.put(free)?;
        Ok(writer)
    }

    /// Adds an entry to the current bucket. Entries must be added in key order.
    pub fn entry(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let more = ELEMENT_BYTES + key.len() + value.len();
        if !self.leaf.elements.is_empty() && self.leaf.bytes() + more > LEAF_BYTES {
            self.close_leaf()?;
        }
        self.leaf.add(Link::Value, key, value);
        Ok(())
    }

    /// Finishes a bucket containing all entries added since the previous bucket. Buckets must be written in
    /// name order.
    pub fn bucket(&mut self, name: &str) -> Result<(), Error> {
        self.close_leaf()?;
        let mut level = std::mem::take(&mut self.below);
        while level.len() > 1 {
            level = self.write_parents(level)?;
        }
        let mut value = Vec::new();
        value.put_u64_le(level.first().map_or(0, |(_, page)| *page));
        value.put_u64_le(0);
        self.buckets.add(Link::Bucket, name.as_bytes(), &value);
        Ok(())
    }

    /// Writes the root bucket and returns the file layout.
    pub fn finish(mut self) -> Result<Layout, Error> {
        let buckets = std::mem::take(&mut self.buckets);
        let root = self.page(&buckets)?;
        Ok(Layout { root, pages: self.next })
    }

    fn close_leaf(&mut self) -> Result<(), Error> {
        let leaf = std::mem::take(&mut self.leaf);
        let number = self.page(&leaf)?;
        self.below.push((leaf.first().to_vec(), number));
        Ok(())
    }

    /// Writes the parent branches of one tree level and returns them.
    fn write_parents(&mut self, level: Vec<(Vec<u8>, u64)>) -> Result<Vec<(Vec<u8>, u64)>, Error> {
        let (mut above, mut branch) = (Vec::new(), Page::default());
        let last = level.len() - 1;
        for (at, (first, number)) in level.into_iter().enumerate() {
            // bbolt panics when modifying data under a branch page with a single child, so never start a new
            // branch page for the last child.
            let is_full = branch.bytes() + ELEMENT_BYTES + first.len() > PAGE_BYTES;
            if is_full && branch.elements.len() > 1 && at < last {
                let full = std::mem::take(&mut branch);
                above.push((full.first().to_vec(), self.page(&full)?));
            }
            branch.add(Link::Page(number), &first, &[]);
        }
        above.push((branch.first().to_vec(), self.page(&branch)?));
        Ok(above)
    }

    /// Writes a page and returns its number.
    fn page(&mut self, page: &Page) -> Result<u64, Error> {
        let number = self.next;
        self.put(page.encode(number, PAGE_BYTES))?;
        Ok(number)
    }

    fn put(&mut self, mut page: Vec<u8>) -> Result<(), Error> {
        page.resize(page.len().next_multiple_of(PAGE_BYTES), 0);
        self.next += (page.len() / PAGE_BYTES) as u64;
        (self.sink)(page)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::super::{Bolt, Item};
    use super::*;

    type Entries = Vec<(Vec<u8>, Vec<u8>)>;

    fn write(layout: Layout, buckets: &[(&str, Entries)]) -> (Layout, Vec<u8>) {
        let mut file = Vec::new();
        let mut sink = |page: Vec<u8>| {
            file.extend(page);
            Ok(())
        };
        let mut writer = Writer::new(layout, &mut sink).unwrap();
        for (name, entries) in buckets {
            entries.iter().for_each(|(key, value)| writer.entry(key, value).unwrap());
            writer.bucket(name).unwrap();
        }
        let layout = writer.finish().unwrap();
        (layout, file)
    }

    #[test]
    fn written_data_round_trips() {
        let entries = |count: u32, bytes: usize| -> Entries {
            let entry = |number: u32| (number.to_be_bytes().to_vec(), vec![number as u8; bytes]);
            (0..count).map(entry).collect()
        };
        let buckets = [
            ("empty", Vec::new()),
            // Each entry gets its own leaf, and the leaves need more than one branch page.
            ("large", entries(205, LEAF_BYTES / 2)),
            ("larger than a page", entries(3, 3 * LEAF_BYTES)),
            ("small", entries(5000, 3)),
        ];
        let (layout, _) = write(Layout::default(), &buckets);
        let (again, file) = write(layout, &buckets);
        assert_eq!((again, file.len() as u64), (layout, layout.bytes()));
        for (number, page) in (0_u64..).zip(file.chunks(PAGE_BYTES)) {
            let is_branch = page[..8] == number.to_le_bytes() && page[8..10] == BRANCH.to_le_bytes();
            assert!(!is_branch || page[10..12] != 1_u16.to_le_bytes(), "bbolt wants two pages below");
        }
        let mut bolt = Bolt::open(Cursor::new(&file)).unwrap();
        let found = bolt.buckets().unwrap();
        assert_eq!(found.len(), buckets.len());
        for ((name, bucket), (expected, entries)) in found.iter().zip(&buckets) {
            assert_eq!(name, expected.as_bytes());
            let mut read = bolt.entries(bucket).unwrap();
            for (key, value) in entries {
                let (found, Item::Value(item)) = read.next().unwrap().unwrap() else { panic!("no value") };
                assert!(found == key[..] && item == value[..], "{expected}: {key:?}");
            }
            assert!(read.next().unwrap().is_none(), "{expected}");
        }
    }
}
