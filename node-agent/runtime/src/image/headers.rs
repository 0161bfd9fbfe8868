//! The metadata of an entry in a layer archive.
//!
//! The `tar` crate splits PAX records at line feeds, but a value may contain one. For example, the file
//! capabilities `cap_dac_override,cap_fowner` are the byte 0x0a. This module therefore parses the records
//! from the bytes that the crate has read. The crate also ignores the PAX forms of sparse files.

use std::io::{self, Read};
use std::time::Duration;

use tar::{Entry, EntryType, Header};

use crate::limits::LAYER_HEADER_BYTES_MAX;

/// The unit of a tar archive, in bytes.
pub const BLOCK_BYTES: usize = 512;

/// A PAX record's key and value.
type Record<'a> = (&'a [u8], &'a [u8]);

/// An entry's header, with its extensions applied.
pub struct Metadata<'a> {
    pub kind: EntryType,
    pub path: Vec<u8>,
    /// The target of a link, or empty.
    pub target: Vec<u8>,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    /// The modification time since the epoch.
    pub modified: Duration,
    records: Vec<Record<'a>>,
}

/// The layout of a file whose holes are not in the archive.
pub struct Sparse {
    /// The size of the file, in bytes.
    pub size: u64,
    /// The offset and length of each run of data, in archive order.
    pub runs: Vec<(u64, u64)>,
}

impl<'a> Metadata<'a> {
    /// Decodes an entry's metadata. `raw` is the archive from the end of the previous entry's content to the
    /// start of this entry's content.
    pub fn of(entry: &Entry<'_, impl Read>, raw: &'a [u8]) -> io::Result<Self> {
        let (header, records) = (entry.header(), records(raw)?);
        let fields = header.as_old();
        let path = find(&records, "GNU.sparse.name").or(find(&records, "path"));
        let path = path.map_or_else(|| entry.path_bytes().into_owned(), <[u8]>::to_vec);
        let target = find(&records, "linkpath").map(<[u8]>::to_vec);
        let id = |key: &str, field: &[u8], value: io::Result<u64>| -> io::Result<u32> {
            let id = find(&records, key).map_or(zero_if_blank(field, value), number)?;
            u32::try_from(id).map_err(|_| malformed())
        };
        let (uid, gid) = (id("uid", &fields.uid, header.uid())?, id("gid", &fields.gid, header.gid())?);
        let seconds = Duration::from_secs(header.mtime().unwrap_or(0));
        let modified = find(&records, "mtime").map_or(Some(seconds), time);
        // The oldest format has no type for directories.
        let is_old_directory = fields.linkflag == [0] && path.ends_with(b"/");
        Ok(Self {
            kind: if is_old_directory { EntryType::Directory } else { header.entry_type() },
            path,
            target: target.or_else(|| Some(entry.link_name_bytes()?.into_owned())).unwrap_or_default(),
            uid,
            gid,
            mode: mode(header)? & 0o7777,
            // As in containerd, a time outside the range of 64-bit nanoseconds becomes the epoch.
            modified: modified.filter(|time| i64::try_from(time.as_nanos()).is_ok()).unwrap_or_default(),
            records,
        })
    }

    /// Returns the names and values of the extended attributes.
    pub fn attributes(&self) -> Vec<Record<'a>> {
        let attribute = |&(key, value): &Record<'a>| Some((key.strip_prefix(b"SCHILY.xattr.")?, value));
        self.records.iter().filter_map(attribute).collect()
    }

    /// Returns the layout of a sparse file, or `None` for another entry. Format 1.0 has the layout at the
    /// start of `content`, and older formats have it in the records.
    pub fn sparse(&self, content: &mut impl Read) -> io::Result<Option<Sparse>> {
        let get = |key: &str| find(&self.records, key);
        let Some(size) = get("GNU.sparse.realsize").or(get("GNU.sparse.size")) else { return Ok(None) };
        let numbers: io::Result<Vec<u64>> = if get("GNU.sparse.major").is_some_and(|major| major == b"1") {
            read_layout(content)
        } else if let Some(list) = get("GNU.sparse.map") {
            list.split(|byte| *byte == b',').map(number).collect()
        } else {
            let parts = self
                .records
                .iter()
                .filter(|it| matches!(it.0, b"GNU.sparse.offset" | b"GNU.sparse.numbytes"));
            parts.map(|it| number(it.1)).collect()
        };
        let numbers = numbers?;
        let runs = numbers.iter().copied().zip(numbers.iter().copied().skip(1)).step_by(2).collect();
        Ok(Some(Sparse { size: number(size)?, runs }))
    }
}

/// Finds the PAX header among an entry's headers, and parses it.
fn records(raw: &[u8]) -> io::Result<Vec<Record<'_>>> {
    // Skip the padding of the previous entry.
    let mut rest = &raw[raw.len() % BLOCK_BYTES..];
    while let Some((block, after)) = rest.split_at_checked(BLOCK_BYTES) {
        let header = Header::from_byte_slice(block);
        let size = header.entry_size().ok().and_then(|size| usize::try_from(size).ok());
        let Some(content) = size.and_then(|size| after.get(..size)) else { break };
        if header.entry_type().is_pax_local_extensions() {
            return parse_records(content).ok_or_else(malformed);
        }
        rest = after.get(content.len().next_multiple_of(BLOCK_BYTES)..).unwrap_or_default();
    }
    Ok(Vec::new())
}

/// Parses records of the form `LENGTH KEY=VALUE\n`, where the length covers the whole record.
fn parse_records(mut rest: &[u8]) -> Option<Vec<Record<'_>>> {
    let mut all = Vec::new();
    while !rest.is_empty() {
        let space = rest.iter().position(|byte| *byte == b' ')?;
        let (record, after) = rest.split_at_checked(usize::try_from(number(&rest[..space]).ok()?).ok()?)?;
        let pair = record.get(space + 1..)?.strip_suffix(b"\n")?;
        let equals = pair.iter().position(|byte| *byte == b'=')?;
        all.push((&pair[..equals], &pair[equals + 1..]));
        rest = after;
    }
    Some(all)
}

/// Returns the last value of a key. An empty value leaves the header's field in effect.
fn find<'a>(records: &[Record<'a>], key: &str) -> Option<&'a [u8]> {
    records.iter().rfind(|it| it.0 == key.as_bytes()).map(|it| it.1).filter(|value| !value.is_empty())
}

/// Reads the lines that precede a sparse file's data: the number of runs, then each offset and length.
fn read_layout(content: &mut impl Read) -> io::Result<Vec<u64>> {
    let (mut text, mut lines) = (Vec::<u8>::new(), 0_usize);
    while text.len() < LAYER_HEADER_BYTES_MAX {
        let mut block = [0_u8; BLOCK_BYTES];
        content.read_exact(&mut block)?;
        lines += block.iter().filter(|byte| **byte == b'\n').count();
        text.extend_from_slice(&block);
        let mut numbers = text.split(|byte| *byte == b'\n').map(number);
        let count = numbers.next().ok_or_else(malformed)??.saturating_mul(2);
        if lines as u64 > count {
            return numbers.take(count as usize).collect();
        }
    }
    Err(malformed())
}

/// Parses seconds with an optional fraction.
fn time(bytes: &[u8]) -> Option<Duration> {
    let text = std::str::from_utf8(bytes).ok()?;
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    Some(Duration::new(seconds.parse().ok()?, format!("{fraction:0<9.9}").parse().ok()?))
}

fn number(bytes: &[u8]) -> io::Result<u64> {
    std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok()).ok_or_else(malformed)
}

/// Reads the mode, which the `tar` crate expects in octal. Go writes it in binary if it has high bits, as it
/// does when a tool copies a directory's or a symlink's `FileMode` into the header.
fn mode(header: &Header) -> io::Result<u32> {
    match header.as_old().mode {
        [0x80..=0xff, .., high, low] => Ok(u16::from_be_bytes([high, low]).into()),
        field => zero_if_blank(&field, header.mode()),
    }
}

fn zero_if_blank<T: Default>(field: &[u8], value: io::Result<T>) -> io::Result<T> {
    if field.iter().all(|byte| matches!(byte, 0 | b' ')) { Ok(T::default()) } else { value }
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed archive header")
}
