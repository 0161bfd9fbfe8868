//! SPDY header blocks, which consist of length-prefixed name-value pairs. Each direction of a connection is
//! compressed as one zlib stream, initialized with the protocol's dictionary (SPDY draft 3, section
//! 2.6.10.1).

use std::sync::LazyLock;

use bytes::{Buf, BufMut, Bytes};
use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress};

use crate::limits::{SPDY_HEADERS_BYTES_MAX, SPDY_HEADERS_MAX};

/// The words at the start of the SPDY zlib dictionary. In the dictionary, each word has a 4-byte length
/// prefix.
const WORDS: &[&str] = &[
    "options",
    "head",
    "post",
    "put",
    "delete",
    "trace",
    "accept",
    "accept-charset",
    "accept-encoding",
    "accept-language",
    "accept-ranges",
    "age",
    "allow",
    "authorization",
    "cache-control",
    "connection",
    "content-base",
    "content-encoding",
    "content-language",
    "content-length",
    "content-location",
    "content-md5",
    "content-range",
    "content-type",
    "date",
    "etag",
    "expect",
    "expires",
    "from",
    "host",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-range",
    "if-unmodified-since",
    "last-modified",
    "location",
    "max-forwards",
    "pragma",
    "proxy-authenticate",
    "proxy-authorization",
    "range",
    "referer",
    "retry-after",
    "server",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "user-agent",
    "vary",
    "via",
    "warning",
    "www-authenticate",
    "method",
    "get",
    "status",
    "200 OK",
    "version",
    "HTTP/1.1",
    "url",
    "public",
    "set-cookie",
    "keep-alive",
    "origin",
];

/// The remainder of the SPDY zlib dictionary, which follows `WORDS`.
const TAIL: &str = concat!(
    "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505",
    "203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized",
    "403 Forbidden404 Not Found500 Internal Server Error501 Not Implemented503 Service Unavailable",
    "Jan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMT",
    "chunked,text/html,image/png,image/jpg,image/gif,application/xml,application/xhtml+xml,text/plain,",
    "text/javascript,publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset=iso-8859-1,utf-,*,enq=0.",
);

static DICTIONARY: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut bytes = Vec::new();
    for word in WORDS {
        bytes.put_u32(word.len() as u32);
        bytes.put_slice(word.as_bytes());
    }
    bytes.put_slice(TAIL.as_bytes());
    bytes
});

/// Lowercase header names and their values.
pub type Pairs = Vec<(String, String)>;

/// An invalid header block. It is fatal for the connection, because the compression state is lost.
#[derive(Debug, thiserror::Error)]
#[error("malformed SPDY header block")]
pub struct Malformed;

/// Compresses the header blocks for one direction of a connection.
#[derive(Debug)]
pub struct Encoder {
    stream: Compress,
}

impl Default for Encoder {
    fn default() -> Self {
        let mut stream = Compress::new(Compression::default(), true);
        stream.set_dictionary(&DICTIONARY).expect("a new stream accepts a dictionary");
        Self { stream }
    }
}

impl Encoder {
    /// Encodes the next header block.
    pub fn encode(&mut self, pairs: &[(String, String)]) -> Bytes {
        let mut plain = Vec::new();
        plain.put_u32(pairs.len() as u32);
        for text in pairs.iter().flat_map(|(name, value)| [name, value]) {
            plain.put_u32(text.len() as u32);
            plain.put_slice(text.as_bytes());
        }
        let mut output = Vec::with_capacity(plain.len() + 64);
        let start = self.stream.total_in();
        loop {
            let consumed = (self.stream.total_in() - start) as usize;
            self.stream
                .compress_vec(&plain[consumed..], &mut output, FlushCompress::Sync)
                .expect("compressing memory into memory cannot fail");
            let done = (self.stream.total_in() - start) as usize == plain.len();
            if done && output.len() < output.capacity() {
                return output.into();
            }
            output.reserve(output.capacity());
        }
    }
}

/// Decompresses the header blocks for one direction of a connection.
#[derive(Debug)]
pub struct Decoder {
    stream: Decompress,
}

impl Default for Decoder {
    fn default() -> Self {
        Self { stream: Decompress::new(true) }
    }
}

impl Decoder {
    /// Decodes the next header block.
    pub fn decode(&mut self, block: &[u8]) -> Result<Pairs, Malformed> {
        let mut plain = Vec::with_capacity(1024);
        let mut rest = block;
        loop {
            let (read, written) = (self.stream.total_in(), plain.len());
            match self.stream.decompress_vec(rest, &mut plain, FlushDecompress::Sync) {
                Ok(_) => {}
                Err(error) if error.needs_dictionary().is_some() => {
                    self.stream.set_dictionary(&DICTIONARY).map_err(|_| Malformed)?;
                }
                Err(_) => return Err(Malformed),
            }
            let consumed = (self.stream.total_in() - read) as usize;
            rest = rest.get(consumed..).ok_or(Malformed)?;
            if plain.len() > SPDY_HEADERS_BYTES_MAX {
                return Err(Malformed);
            }
            let has_room = plain.len() < plain.capacity();
            if rest.is_empty() && has_room {
                return parse(&plain);
            }
            if consumed == 0 && plain.len() == written && has_room {
                return Err(Malformed);
            }
            plain.reserve(plain.capacity());
        }
    }
}

fn parse(mut plain: &[u8]) -> Result<Pairs, Malformed> {
    let count = plain.try_get_u32().map_err(|_| Malformed)?;
    if count > SPDY_HEADERS_MAX {
        return Err(Malformed);
    }
    let mut pairs = Vec::new();
    for _ in 0..count {
        let name = text(&mut plain)?.to_ascii_lowercase();
        pairs.push((name, text(&mut plain)?));
    }
    Ok(pairs)
}

fn text(plain: &mut &[u8]) -> Result<String, Malformed> {
    let length = plain.try_get_u32().map_err(|_| Malformed)? as usize;
    let bytes = plain.get(..length).ok_or(Malformed)?;
    let text = String::from_utf8(bytes.to_vec()).map_err(|_| Malformed)?;
    plain.advance(length);
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(list: &[(&str, &str)]) -> Pairs {
        list.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
    }

    #[test]
    fn the_dictionary_is_the_one_of_the_protocol() {
        assert_eq!(DICTIONARY.len(), 1423);
        // A zlib stream identifies its dictionary by checksum. This is the checksum of the SPDY/3 dictionary.
        let block = Encoder::default().encode(&[]);
        assert_eq!(block[2..6], [0xe3, 0xc6, 0xa7, 0xc2]);
    }

    #[test]
    fn blocks_round_trip_in_order() {
        let (mut encoder, mut decoder) = (Encoder::default(), Decoder::default());
        let long = "x".repeat(5000);
        for block in [
            pairs(&[]),
            pairs(&[("streamtype", "data"), ("port", "8080"), ("requestid", "0")]),
            pairs(&[("streamtype", "error"), ("long", &long)]),
            pairs(&[("streamtype", "data")]),
        ] {
            assert_eq!(decoder.decode(&encoder.encode(&block)).unwrap(), block);
        }
    }

    #[test]
    fn damaged_blocks_are_errors() {
        assert!(Decoder::default().decode(b"not zlib at all").is_err());
        let mut block = Encoder::default().encode(&pairs(&[("a", "b")])).to_vec();
        block.truncate(block.len() / 2);
        assert!(Decoder::default().decode(&block).is_err());
        assert!(Decoder::default().decode(&[]).is_err());
    }

    #[test]
    fn a_small_block_cannot_become_a_huge_one() {
        let bomb = "a".repeat(SPDY_HEADERS_BYTES_MAX * 2);
        let block = Encoder::default().encode(&pairs(&[("x", &bomb)]));
        assert!(block.len() < 2000 && Decoder::default().decode(&block).is_err());
        let many = Encoder::default().encode(&pairs(&[("", ""); 100]));
        assert!(Decoder::default().decode(&many).is_err());
    }

    #[test]
    fn fuzzed_blocks_that_are_accepted_survive_a_round_trip() {
        let compressed = Encoder::default().encode(&pairs(&[("streamtype", "data"), ("port", "8080")]));
        let plain = b"\0\0\0\x02\0\0\0\x04Port\0\0\0\x0280\0\0\0\x01a\0\0\0\0";
        test_support::fuzz(vec![compressed.to_vec(), plain.to_vec()], &|input| {
            // Few mutated inputs are valid zlib, so also fuzz the parser directly.
            for block in [Decoder::default().decode(input), parse(input)].into_iter().flatten() {
                assert_eq!(Decoder::default().decode(&Encoder::default().encode(&block)).unwrap(), block);
            }
        });
    }
}
