//! Exchanges messages with a group of equivalent name servers.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::atomic::{AtomicUsize, Ordering},
};

use hickory_server::proto::{
    op::{Header, Message, MessageType, Metadata, Query, ResponseCode},
    serialize::binary::{BinDecodable, BinDecoder},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    task::JoinSet,
    time::timeout,
};

use crate::{
    handler::Transport,
    limits::{FORWARD_RETRY, FORWARD_TCP_TIMEOUT, FORWARD_TIMEOUT, UDP_BYTES_MAX},
};

/// The name servers of one domain.
pub struct Upstream {
    servers: Vec<SocketAddr>,
    /// The index of the server that answered last. Starting there avoids waiting for one that is down.
    preferred: AtomicUsize,
}

impl Upstream {
    pub fn new(servers: Vec<SocketAddr>) -> Self {
        Self { servers, preferred: AtomicUsize::new(0) }
    }

    /// Returns the first answer, or else the last error response. Queries the next server when one fails or
    /// is slow, but still accepts the slow server's answer.
    pub async fn exchange(&self, query: &Message, transport: Transport) -> Option<Vec<u8>> {
        let (mut attempts, mut last) = (JoinSet::new(), None);
        let mut has_failed = vec![false; self.servers.len()];
        let mut order = (0..self.servers.len()).cycle().skip(self.preferred.load(Ordering::Relaxed));
        let asking = async {
            while let Some(at) = order.by_ref().take(has_failed.len()).find(|at| !has_failed[*at]) {
                let attempt = attempt(self.servers[at], query.clone(), transport);
                attempts.spawn(async move { (at, attempt.await) });
                let Ok(Some(Ok((at, result)))) = timeout(FORWARD_RETRY, attempts.join_next()).await else {
                    continue;
                };
                if let Ok((header, response)) = result {
                    last = Some(response);
                    if matches!(header.response_code, ResponseCode::NoError | ResponseCode::NXDomain) {
                        return self.preferred.store(at, Ordering::Relaxed);
                    }
                }
                has_failed[at] = true;
            }
        };
        _ = timeout(FORWARD_TIMEOUT, asking).await;
        last
    }
}

/// Queries one server with the client's transport, since a client may choose TCP because UDP is blocked. Uses
/// the other transport if TCP fails or a UDP response is truncated. A random ID and source port make
/// responses hard to forge (RFC 5452).
async fn attempt(
    server: SocketAddr,
    mut query: Message,
    transport: Transport,
) -> io::Result<(Metadata, Vec<u8>)> {
    query.metadata.id = Message::query().id;
    let bytes = query.to_vec().map_err(io::Error::other)?;
    if matches!(transport, Transport::Tcp)
        && let Ok(Ok(response)) = timeout(FORWARD_TCP_TIMEOUT, over_tcp(server, &bytes)).await
        && let Some(header) = matching_header(&query, &response)
    {
        return Ok((header, response));
    }
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(&bytes).await?;
    let mut buffer = vec![0; UDP_BYTES_MAX.into()];
    loop {
        let length = socket.recv(&mut buffer).await?;
        let Some(header) = matching_header(&query, &buffer[..length]) else { continue };
        if header.truncation
            && let Ok(Ok(whole)) = timeout(FORWARD_TCP_TIMEOUT, over_tcp(server, &bytes)).await
            && let Some(header) = matching_header(&query, &whole)
        {
            return Ok((header, whole));
        }
        return Ok((header, buffer[..length].to_vec()));
    }
}

async fn over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    Ok(response)
}

/// Returns the header of a message if it responds to `query`.
fn matching_header(query: &Message, response: &[u8]) -> Option<Metadata> {
    let mut decoder = BinDecoder::new(response);
    let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
    let is_same = match counts.queries {
        // Some servers omit the question when they reject a query.
        0 => !matches!(metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain),
        _ => query.queries == [Query::read(&mut decoder).ok()?],
    };
    (is_same && metadata.id == query.id && metadata.message_type == MessageType::Response).then_some(metadata)
}
