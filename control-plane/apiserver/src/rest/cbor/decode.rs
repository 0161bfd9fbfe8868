//! Transcodes CBOR to JSON. Declared lengths are never used to preallocate, and the output has the same size
//! limit as a JSON body.

use std::borrow::Cow;

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use serde::Serialize;

use super::{
    ARRAY, BREAK, BYTES, FALSE, FLOAT_16, FLOAT_32, FLOAT_64, MAP, NEGATIVE, NULL, TAG, TEXT, TRUE, UNSIGNED,
};
use crate::limits;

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
        let (first, argument) = self.head()?;
        let integer = |n: u64| i64::try_from(n).map_err(|_| Error::Unsupported("an integer beyond 64 bits"));
        match (first >> 5, argument) {
            (UNSIGNED, Some(n)) => self.put(&integer(n)?),
            (NEGATIVE, Some(n)) => self.put(&(-1 - integer(n)?)),
            (major @ (BYTES | TEXT), length) => self.string(major, length, conversion)?,
            (ARRAY, length) => self.sequence(*b"[]", length, |this| this.item(depth + 1, conversion))?,
            (MAP, length) => self.sequence(*b"{}", length, |this| this.field(depth + 1, conversion))?,
            (TAG, Some(tag)) => self.item(depth + 1, conversion.under(tag)?)?,
            (_, Some(bits)) => self.simple(first, bits)?,
            (_, None) => return Err(Error::Malformed),
        }
        if self.json.len() > limits::BODY_BYTES_MAX { Err(Error::TooLarge) } else { Ok(()) }
    }

    fn sequence(
        &mut self,
        [open, close]: [u8; 2],
        length: Option<u64>,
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
        let (first, length) = self.head()?;
        if !matches!(first >> 5, BYTES | TEXT) {
            return Err(Error::Unsupported("a non-string key"));
        }
        self.string(first >> 5, length, Conversion::Utf8)?;
        self.json.push(b':');
        self.item(depth, conversion)
    }

    fn string(&mut self, major: u8, length: Option<u64>, conversion: Conversion) -> Result<(), Error> {
        let bytes = match length {
            Some(length) => Cow::Borrowed(self.take(length)?),
            None => Cow::Owned(self.chunks(major)?),
        };
        match (major, conversion) {
            (TEXT, _) => self.put(&str::from_utf8(&bytes).map_err(|_| Error::Malformed)?),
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
    fn chunks(&mut self, major: u8) -> Result<Vec<u8>, Error> {
        let mut all = Vec::new();
        while !self.take_break() {
            match self.head()? {
                (first, Some(length)) if first >> 5 == major => all.extend_from_slice(self.take(length)?),
                _ => return Err(Error::Malformed),
            }
        }
        Ok(all)
    }

    fn simple(&mut self, first: u8, bits: u64) -> Result<(), Error> {
        match first {
            FALSE | TRUE => self.put(&(first == TRUE)),
            NULL => self.put(&()),
            FLOAT_16 => self.put(&finite(half(bits as u16))?),
            FLOAT_32 => self.put(&finite(f32::from_bits(bits as u32).into())?),
            FLOAT_64 => self.put(&finite(f64::from_bits(bits))?),
            _ => return Err(Error::Unsupported("a simple value other than true, false and null")),
        }
        Ok(())
    }

    /// Reads an item's initial byte and argument. `None` means indefinite length.
    fn head(&mut self) -> Result<(u8, Option<u64>), Error> {
        let first = self.take(1)?[0];
        let argument = match first & 0x1f {
            small @ 0..24 => Some(u64::from(small)),
            width @ 24..28 => {
                Some(self.take(1 << (width - 24))?.iter().fold(0, |high, low| (high << 8) | u64::from(*low)))
            }
            31 => None,
            _ => return Err(Error::Malformed),
        };
        Ok((first, argument))
    }

    fn take(&mut self, length: u64) -> Result<&'a [u8], Error> {
        let parts = usize::try_from(length).ok().and_then(|length| self.rest.split_at_checked(length));
        let (taken, rest) = parts.ok_or(Error::Truncated)?;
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

fn finite(number: f64) -> Result<f64, Error> {
    if number.is_finite() { Ok(number) } else { Err(Error::Unsupported("a number that is not finite")) }
}

/// Decodes a half-precision float: one sign bit, five exponent bits and ten fraction bits (RFC 8949, appendix
/// D).
fn half(bits: u16) -> f64 {
    let (exponent, fraction) = (i32::from((bits >> 10) & 0x1f), f64::from(bits & 0x3ff));
    let magnitude = match exponent {
        0 => fraction * 2f64.powi(-24),
        31 => f64::NAN,
        _ => (fraction + 1024.0) * 2f64.powi(exponent - 25),
    };
    if bits >> 15 == 0 { magnitude } else { -magnitude }
}
