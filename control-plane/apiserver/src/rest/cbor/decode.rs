//! Transcodes CBOR to JSON. Declared lengths are never used to preallocate, and the output has the same size
//! limit as a JSON body.

use std::borrow::Cow;

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use ciborium_ll::{Decoder, Header, simple};
use serde::Serialize;

use crate::limits;

/// The byte that ends an item of indefinite length.
pub(super) const BREAK: u8 = 0xff;

/// An error transcoding CBOR to JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The input ends in the middle of a data item.
    #[error("cbor: unexpected end of data")]
    Truncated,
    /// The input has trailing data.
    #[error("cbor: extraneous data")]
    Extraneous,
    /// The input is not well-formed CBOR.
    #[error("cbor: malformed data item")]
    Malformed,
    /// The input has a value that API objects cannot represent.
    #[error("cbor: {0} is not supported")]
    Unsupported(&'static str),
    /// The nesting depth exceeds `limits::CBOR_DEPTH_MAX`.
    #[error("cbor: exceeded max nested level")]
    TooDeep,
    /// The JSON output exceeds `limits::BODY_BYTES_MAX`.
    #[error("cbor: too large as JSON")]
    TooLarge,
}

/// How byte strings are converted to text: as UTF-8, or as an enclosing tag specifies (RFC 8949, section
/// 3.4.5.2).
#[derive(Clone, Copy)]
enum Conversion {
    Utf8,
    Base64Url,
    Base64,
    Base16,
}

struct Transcoder<'a> {
    rest: &'a [u8],
    json: Vec<u8>,
}

/// Transcodes a single CBOR data item to JSON.
pub fn to_json(body: &[u8]) -> Result<Vec<u8>, Error> {
    let mut transcoder = Transcoder { rest: body, json: Vec::with_capacity(body.len()) };
    transcoder.item(0, Conversion::Utf8)?;
    if transcoder.rest.is_empty() { Ok(transcoder.json) } else { Err(Error::Extraneous) }
}

impl<'a> Transcoder<'a> {
    fn item(&mut self, depth: usize, conversion: Conversion) -> Result<(), Error> {
        if depth > limits::CBOR_DEPTH_MAX {
            return Err(Error::TooDeep);
        }
        let integer = |n: u64| i64::try_from(n).map_err(|_| Error::Unsupported("an integer beyond 64 bits"));
        match self.head()? {
            Header::Positive(n) => self.put(&integer(n)?),
            Header::Negative(n) => self.put(&(-1 - integer(n)?)),
            Header::Float(number) if number.is_finite() => self.put(&number),
            Header::Float(_) => return Err(Error::Unsupported("a number that is not finite")),
            Header::Simple(value @ (simple::FALSE | simple::TRUE)) => self.put(&(value == simple::TRUE)),
            Header::Simple(simple::NULL) => self.put(&()),
            Header::Simple(_) => {
                return Err(Error::Unsupported("a simple value other than true, false and null"));
            }
            header @ (Header::Bytes(_) | Header::Text(_)) => self.string(header, conversion)?,
            Header::Array(length) => {
                self.sequence(*b"[]", length, |this| this.item(depth + 1, conversion))?
            }
            Header::Map(length) => self.sequence(*b"{}", length, |this| this.field(depth + 1, conversion))?,
            Header::Tag(tag) => self.item(depth + 1, conversion.under(tag)?)?,
            Header::Break => return Err(Error::Malformed),
        }
        if self.json.len() > limits::BODY_BYTES_MAX { Err(Error::TooLarge) } else { Ok(()) }
    }

    fn sequence(
        &mut self,
        [open, close]: [u8; 2],
        length: Option<usize>,
        mut one: impl FnMut(&mut Self) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.json.push(open);
        let mut read = 0;
        while length.map_or_else(|| !self.take_break(), |length| read < length) {
            if read > 0 {
                self.json.push(b',');
            }
            one(self)?;
            read += 1;
        }
        self.json.push(close);
        Ok(())
    }

    fn field(&mut self, depth: usize, conversion: Conversion) -> Result<(), Error> {
        match self.head()? {
            key @ (Header::Bytes(_) | Header::Text(_)) => self.string(key, Conversion::Utf8)?,
            _ => return Err(Error::Unsupported("a non-string key")),
        }
        self.json.push(b':');
        self.item(depth, conversion)
    }

    fn string(&mut self, header: Header, conversion: Conversion) -> Result<(), Error> {
        let bytes = match header {
            Header::Bytes(Some(length)) | Header::Text(Some(length)) => Cow::Borrowed(self.take(length)?),
            _ => Cow::Owned(self.chunks(header)?),
        };
        match (header, conversion) {
            (Header::Text(_), _) => self.put(&str::from_utf8(&bytes).map_err(|_| Error::Malformed)?),
            (_, Conversion::Utf8) => self.put(&String::from_utf8_lossy(&bytes)),
            (_, Conversion::Base64Url) => self.put(&URL_SAFE_NO_PAD.encode(&bytes)),
            (_, Conversion::Base64) => self.put(&STANDARD.encode(&bytes)),
            (_, Conversion::Base16) => {
                self.put(&bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>());
            }
        }
        Ok(())
    }

    /// Reads an indefinite-length string.
    fn chunks(&mut self, header: Header) -> Result<Vec<u8>, Error> {
        let mut all = Vec::new();
        while !self.take_break() {
            match (header, self.head()?) {
                (Header::Bytes(_), Header::Bytes(Some(length)))
                | (Header::Text(_), Header::Text(Some(length))) => all.extend_from_slice(self.take(length)?),
                _ => return Err(Error::Malformed),
            }
        }
        Ok(all)
    }

    fn head(&mut self) -> Result<Header, Error> {
        Decoder::from(&mut self.rest).pull().map_err(|error| match error {
            ciborium_ll::Error::Io(_) => Error::Truncated,
            ciborium_ll::Error::Syntax(_) => Error::Malformed,
        })
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], Error> {
        let (taken, rest) = self.rest.split_at_checked(length).ok_or(Error::Truncated)?;
        self.rest = rest;
        Ok(taken)
    }

    /// Consumes the break code that ends an indefinite-length item, if it is next.
    fn take_break(&mut self) -> bool {
        let behind = self.rest.strip_prefix(&[BREAK]);
        self.rest = behind.unwrap_or(self.rest);
        behind.is_some()
    }

    fn put(&mut self, scalar: &impl Serialize) {
        serde_json::to_writer(&mut self.json, scalar).expect("a scalar can be written to memory");
    }
}

impl Conversion {
    /// Returns the conversion that applies inside `tag`. As upstream, unknown tags are ignored.
    fn under(self, tag: u64) -> Result<Self, Error> {
        match tag {
            1 => Err(Error::Unsupported("a time in seconds")),
            2 | 3 => Err(Error::Unsupported("a bignum")),
            21 => Ok(Self::Base64Url),
            22 => Ok(Self::Base64),
            23 => Ok(Self::Base16),
            _ => Ok(self),
        }
    }
}
