//! The protobuf wire format: varints, lengths, 64-bit numbers.

/// Writes one message. As in proto3, [`Writer::text`] and [`Writer::boolean`] omit default values. The other
/// methods always write their field.
#[derive(Debug, Default)]
pub struct Writer {
    out: Vec<u8>,
}

/// A nested message started by [`Writer::begin`] and not yet ended.
#[derive(Debug)]
#[must_use]
pub struct OpenMessage {
    before: usize,
    start: usize,
}

const VARINT: u32 = 0;
const FIXED64: u32 = 1;
const LENGTH: u32 = 2;
const FIXED32: u32 = 5;

impl Writer {
    /// Creates a writer whose output starts with `bytes`.
    pub fn starting_with(bytes: &[u8]) -> Self {
        Self { out: bytes.to_vec() }
    }

    /// Creates an empty writer with a capacity of `bytes`.
    pub fn with_capacity(bytes: usize) -> Self {
        Self { out: Vec::with_capacity(bytes) }
    }

    /// Returns the encoded bytes.
    pub fn finish(self) -> Vec<u8> {
        self.out
    }

    /// Writes a string field, unless it is empty.
    pub fn text(&mut self, number: u32, text: &str) {
        if !text.is_empty() {
            self.bytes(number, text.as_bytes());
        }
    }

    /// Writes a bytes field, even if empty.
    pub fn bytes(&mut self, number: u32, bytes: &[u8]) {
        self.length_prefix(number, bytes.len());
        self.out.extend_from_slice(bytes);
    }

    /// Writes a boolean field, unless it is false.
    pub fn boolean(&mut self, number: u32, value: bool) {
        if value {
            self.integer(number, 1);
        }
    }

    /// Writes a varint field, even if zero. Pass negative values as 64-bit two's complement.
    pub fn integer(&mut self, number: u32, value: u64) {
        self.key(number, VARINT);
        self.varint(value);
    }

    /// Writes a double field, even if zero.
    pub fn double(&mut self, number: u32, value: f64) {
        self.key(number, FIXED64);
        self.out.extend_from_slice(&value.to_le_bytes());
    }

    /// Writes a nested message, even if empty.
    pub fn message(&mut self, number: u32, write: impl FnOnce(&mut Self)) {
        let open = self.begin(number);
        write(self);
        self.end(open);
    }

    /// Starts a nested message that contains all fields written until [`Writer::end`].
    pub fn begin(&mut self, number: u32) -> OpenMessage {
        let before = self.out.len();
        self.key(number, LENGTH);
        // Reserve one byte for the length, which is enough for most messages.
        self.out.push(0);
        OpenMessage { before, start: self.out.len() }
    }

    /// Ends a message.
    pub fn end(&mut self, open: OpenMessage) {
        let length = self.out.len() - open.start;
        if length < 0x80 {
            self.out[open.start - 1] = length as u8;
            return;
        }
        // Only one byte was reserved for the length prefix. Append the remaining length bytes, then rotate
        // them into place before the message.
        self.out[open.start - 1] = length as u8 | 0x80;
        self.varint(length as u64 >> 7);
        let message = &mut self.out[open.start..];
        let more = message.len() - length;
        message.rotate_right(more);
    }

    /// Ends a nested message, or discards it if it is empty.
    pub fn end_unless_empty(&mut self, open: OpenMessage) {
        if self.out.len() == open.start { self.out.truncate(open.before) } else { self.end(open) }
    }

    /// Appends already encoded fields.
    pub(super) fn append(&mut self, encoded: &[u8]) {
        self.out.extend_from_slice(encoded);
    }

    /// Returns the bytes written since [`Writer::len`] was `start`.
    pub(super) fn since(&self, start: usize) -> &[u8] {
        &self.out[start..]
    }

    /// Discards the bytes written since [`Writer::len`] was `start`.
    pub(super) fn truncate(&mut self, start: usize) {
        self.out.truncate(start);
    }

    /// Returns the number of bytes written.
    pub fn len(&self) -> usize {
        self.out.len()
    }

    /// Whether nothing was written.
    pub fn is_empty(&self) -> bool {
        self.out.is_empty()
    }

    /// Writes the tag and length of a length-delimited field. The caller supplies the payload separately.
    pub fn length_prefix(&mut self, number: u32, length: usize) {
        self.key(number, LENGTH);
        self.varint(length as u64);
    }

    fn key(&mut self, number: u32, kind: u32) {
        self.varint(u64::from(number << 3 | kind));
    }

    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.out.push((value & 0x7f) as u8 | 0x80);
            value >>= 7;
        }
        self.out.push(value as u8);
    }
}

/// A raw field value, by wire type.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Wire<'a> {
    /// Integers and booleans.
    Varint(u64),
    /// Floating-point numbers.
    Fixed64([u8; 8]),
    /// A fixed-width 32-bit value. No Kubernetes kind uses this wire type.
    Fixed32([u8; 4]),
    /// Strings, bytes and messages.
    Bytes(&'a [u8]),
}

/// The input is truncated or is not valid protobuf.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed protobuf")]
pub struct Malformed;

/// Reads the fields of one message in order.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Creates a reader for `message`.
    pub fn new(message: &'a [u8]) -> Self {
        Self { rest: message }
    }

    /// Reads the next field's number and value, or returns `None` at the end.
    pub fn next_field(&mut self) -> Result<Option<(u32, Wire<'a>)>, Malformed> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let key = self.varint()?;
        let number = u32::try_from(key >> 3).map_err(|_too_large| Malformed)?;
        let value = match (key & 7) as u32 {
            VARINT => Wire::Varint(self.varint()?),
            FIXED64 => Wire::Fixed64(self.array()?),
            FIXED32 => Wire::Fixed32(self.array()?),
            LENGTH => {
                let length = usize::try_from(self.varint()?).map_err(|_too_large| Malformed)?;
                let (bytes, rest) = self.rest.split_at_checked(length).ok_or(Malformed)?;
                self.rest = rest;
                Wire::Bytes(bytes)
            }
            _ => return Err(Malformed),
        };
        if number == 0 { Err(Malformed) } else { Ok(Some((number, value))) }
    }

    /// Reads an untagged varint, as used in packed lists.
    pub fn varint(&mut self) -> Result<u64, Malformed> {
        let mut value = 0;
        for shift in (0..70).step_by(7) {
            let (byte, rest) = self.rest.split_first().ok_or(Malformed)?;
            self.rest = rest;
            // The tenth byte can hold only one bit. Anything more overflows 64 bits.
            if shift == 63 && *byte > 1 {
                return Err(Malformed);
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(Malformed)
    }

    /// Whether all input has been consumed.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (bytes, rest) = self.rest.split_first_chunk::<N>().ok_or(Malformed)?;
        self.rest = rest;
        Ok(*bytes)
    }
}
