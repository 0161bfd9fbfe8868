//! HAProxy's PROXY protocol, versions 1 and 2: a load balancer sends the client's address at the start of a
//! connection.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use tokio::io::{AsyncRead, AsyncReadExt};

use crate::limits;

/// The version 2 signature. Every version 1 header is at least this long.
const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";

/// Maximum length of a version 1 header, per the specification.
const LINE_BYTES_MAX: usize = 107;

/// Reads exactly the header. Returns the client's address, or `None` for the load balancer's own connections,
/// such as health checks.
pub async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<IpAddr>> {
    let mut start = [0; SIGNATURE.len()];
    stream.read_exact(&mut start).await?;
    let client = if start == SIGNATURE {
        let [command, family] = stream.read_u16().await?.to_be_bytes();
        let length = usize::from(stream.read_u16().await?);
        if length > limits::PROXY_HEADER_BYTES_MAX {
            return Err(io::Error::other("the PROXY protocol header is too long"));
        }
        let mut addresses = vec![0; length];
        stream.read_exact(&mut addresses).await?;
        binary(command, family, &addresses)
    } else {
        let mut line = start.to_vec();
        while line.starts_with(b"PROXY ") && !line.ends_with(b"\r\n") && line.len() < LINE_BYTES_MAX {
            line.push(stream.read_u8().await?);
        }
        text(&line)
    };
    client.ok_or_else(|| io::Error::other("missing or invalid PROXY protocol header"))
}

/// Parses a version 2 header, or returns `None` if it is malformed. The high nibbles of `command` and
/// `family` hold the version and the address family.
fn binary(command: u8, family: u8, addresses: &[u8]) -> Option<Option<IpAddr>> {
    const LOCAL: u8 = 0x20;
    const PROXY: u8 = 0x21;
    match (command, family >> 4) {
        (PROXY, 1) => Some(Some(Ipv4Addr::from(*addresses.first_chunk::<4>()?).into())),
        (PROXY, 2) => Some(Some(Ipv6Addr::from(*addresses.first_chunk::<16>()?).into())),
        (LOCAL | PROXY, _) => Some(None),
        _ => None,
    }
}

/// Parses a version 1 header, or returns `None` if it is malformed.
fn text(line: &[u8]) -> Option<Option<IpAddr>> {
    let words: Vec<&str> = str::from_utf8(line).ok()?.strip_suffix("\r\n")?.split(' ').collect();
    match words[..] {
        ["PROXY", "UNKNOWN", ..] => Some(None),
        ["PROXY", "TCP4" | "TCP6", client, _, _, _] => client.parse().ok().map(Some),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn parsing_returns_the_client_and_preserves_the_payload() {
        let second = |command: u8, family: u8, rest: &[u8]| {
            [&SIGNATURE[..], &[command, family], &u16::try_from(rest.len()).unwrap().to_be_bytes(), rest]
                .concat()
        };
        let first = |line: &str| line.as_bytes().to_vec();
        for (header, expect) in [
            (first("PROXY TCP4 192.0.2.1 10.0.0.1 5000 80\r\n"), "192.0.2.1"),
            (first("PROXY TCP6 fd00::1 fd00::2 5000 80\r\n"), "fd00::1"),
            (first("PROXY UNKNOWN\r\n"), "itself"),
            (first("PROXY TCP4 192.0.2.1\r\n"), "refused"),
            (first(&format!("PROXY UNKNOWN {}\r\n", "x".repeat(100))), "refused"),
            (first("GET / HTTP/1.1\r\n"), "refused"),
            (second(0x21, 0x11, &[192, 0, 2, 1, 10, 0, 0, 1, 0, 1, 0, 80, 4, 0, 0]), "192.0.2.1"),
            (second(0x21, 0x21, &[1; 36]), "101:101:101:101:101:101:101:101"),
            (second(0x20, 0x11, &[1; 12]), "itself"),
            (second(0x21, 0x11, &[1; 2]), "refused"),
            (second(0x31, 0x11, &[1; 12]), "refused"),
            (second(0x21, 0x11, &[1; limits::PROXY_HEADER_BYTES_MAX + 1]), "refused"),
        ] {
            let bytes = [&header[..], b"rest"].concat();
            let mut stream = &bytes[..];
            let found = read(&mut stream).await;
            assert!(found.is_err() || stream == b"rest", "{header:?}");
            let name =
                |client: Option<IpAddr>| client.map_or("itself".to_owned(), |client| client.to_string());
            assert_eq!(found.map_or("refused".to_owned(), name), expect, "{header:?}");
        }
    }

    #[test]
    fn fuzzed_headers_parse_independently_of_trailing_data() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let parse = |mut bytes: &[u8]| {
            let client = runtime.block_on(read(&mut bytes)).ok()?;
            Some((client, bytes.len()))
        };
        let seeds = vec![
            b"PROXY TCP4 192.0.2.1 10.0.0.1 5000 80\r\nGET /".to_vec(),
            b"PROXY TCP6 fd00::1 fd00::2 5000 80\r\n".to_vec(),
            b"PROXY UNKNOWN\r\n".to_vec(),
            [&SIGNATURE[..], &[0x21, 0x11, 0, 12], &[1; 16]].concat(),
            [&SIGNATURE[..], &[0x21, 0x21, 0, 36], &[1; 36]].concat(),
        ];
        test_support::fuzz(seeds, &|input| {
            let Some((client, left)) = parse(input) else { return };
            let header = &input[..input.len() - left];
            // Data after the header cannot change the client's address.
            let forged = b"PROXY TCP4 203.0.113.9 10.0.0.1 1 1\r\n";
            assert_eq!(parse(&[header, &forged[..]].concat()), Some((client, forged.len())));
            assert_eq!(parse(&header[..header.len() - 1]), None);
        });
    }
}
