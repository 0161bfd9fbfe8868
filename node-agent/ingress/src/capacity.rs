//! Shares the proxy's connection and memory capacity among clients, across all ports.

use std::{
    net::IpAddr,
    os::fd::{AsFd, AsRawFd},
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use fair_share::{Budget, Limits, Permit, Share, Tenant, subscriber};
use http::{HeaderMap, HeaderValue, Request, Version};
use http_body::Body;
use nix::libc;

use crate::limits;

/// The proxy's connection and memory budgets.
pub struct Capacity {
    connections: Budget,
    bytes: Budget,
}

/// The share of the proxy's connection and memory capacity that an open connection holds.
pub struct ConnectionPermit {
    client: Tenant,
    _permits: [Permit; 2],
    /// Permit for the HTTP/2 receive window, acquired on the first large upload.
    window: OnceLock<Permit>,
}

/// The share of the proxy's memory that a request and its response hold.
pub struct RequestPermit {
    bytes: Arc<Permit>,
    /// The largest response frame size that the permit covers.
    frame_bytes: usize,
}

/// Response data that holds its request's memory permit, because HTTP/2 may buffer the data long after the
/// body has ended.
struct ChargedData {
    data: Bytes,
    _permit: Arc<Permit>,
}

/// A buffer whose memory is charged to a client until it is dropped.
pub struct Buffer {
    data: Vec<u8>,
    permit: Permit,
}

/// Creates a budget in which one address may use most of the capacity, since it may be a load balancer or NAT
/// gateway.
pub fn client_budget(capacity: usize) -> Budget {
    let floor = capacity / limits::CLIENT_FLOOR_DIVISOR;
    let guaranteed = floor.div_ceil(limits::CLIENTS_GUARANTEED);
    let share = Share::Fair { factor: limits::CLIENT_SHARE_FACTOR, floor, guaranteed };
    Budget::new(Limits { capacity, share, reserve: 0 })
}

/// Returns the key under which a client's connection and memory usage is counted.
pub fn tenant(client: IpAddr) -> Tenant {
    Tenant::Address(subscriber(client))
}

/// Keeps the kernel from queueing megabytes for a TCP peer that does not read. Errors are ignored, because
/// the connection also works without this limit.
#[expect(unsafe_code, reason = "neither nix nor rustix has TCP_NOTSENT_LOWAT")]
pub fn limit_unsent(socket: &impl AsFd) {
    let (fd, bytes) = (socket.as_fd().as_raw_fd(), limits::UNSENT_BYTES_MAX);
    let length = size_of_val(&bytes) as libc::socklen_t;
    // SAFETY: the descriptor is borrowed, and the pointer and length describe `bytes`, which outlives the
    // call.
    unsafe {
        libc::setsockopt(fd, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, (&raw const bytes).cast(), length)
    };
}

impl Capacity {
    /// Assigns two thirds of the memory to clients and the rest to the routing plan. Connections may use at
    /// most half of the total, which leaves room for their requests.
    pub fn new(memory_bytes: u64) -> Self {
        let memory_bytes = usize::try_from(memory_bytes).unwrap_or(usize::MAX);
        Self {
            connections: client_budget(memory_bytes / 2 / limits::CONNECTION_BYTES),
            bytes: client_budget(memory_bytes / 3 * 2),
        }
    }

    /// Reserves capacity for a connection. Returns `None` if the client has used up its share.
    pub fn admit_connection(&self, client: IpAddr) -> Option<ConnectionPermit> {
        let client = tenant(client);
        let connection = self.connections.try_acquire(&client)?;
        let bytes = self.bytes.try_acquire_many(&client, limits::CONNECTION_BYTES)?;
        Some(ConnectionPermit { client, _permits: [connection, bytes], window: OnceLock::new() })
    }

    /// Returns an empty buffer, or `None` if the client has used up its share.
    pub fn admit_buffer(&self, client: IpAddr) -> Option<Buffer> {
        let permit = self.bytes.try_acquire_many(&tenant(client), limits::SMALL_FRAME_BYTES)?;
        Some(Buffer { data: Vec::with_capacity(limits::SMALL_FRAME_BYTES), permit })
    }

    /// Reserves memory for a request's head and body buffers.
    pub fn admit_request<B: Body>(
        &self,
        connection: &ConnectionPermit,
        client: IpAddr,
        request: &Request<B>,
    ) -> Option<RequestPermit> {
        let length = request.body().size_hint().upper().and_then(|length| usize::try_from(length).ok());
        let length = length.unwrap_or(usize::MAX);
        if length > limits::UPLOAD_BYTES
            && request.version() == Version::HTTP_2
            && connection.window.get().is_none()
        {
            let window =
                self.bytes.try_acquire_many(&connection.client, limits::HTTP2_WINDOW_BYTES as usize)?;
            _ = connection.window.set(window);
        }
        let (uri, headers) = (request.uri(), request.headers().iter());
        let headers =
            headers.map(|(name, value)| name.as_str().len() + value.len() + limits::HEADER_ENTRY_BYTES);
        let head = request.method().as_str().len()
            + uri.authority().map_or(0, |authority| authority.as_str().len())
            + uri.path_and_query().map_or(0, |path| path.as_str().len())
            + headers.sum::<usize>();
        // The request head is held twice: parsed, and re-encoded for the backend.
        let bytes = limits::REQUEST_BYTES + 2 * head + length.min(limits::UPLOAD_BYTES);
        let bytes = Arc::new(self.bytes.try_acquire_many(&tenant(client), bytes)?);
        Some(RequestPermit { bytes, frame_bytes: limits::SMALL_FRAME_BYTES })
    }
}

impl RequestPermit {
    /// Reserves memory for a response frame. Returns `None` if the client has used up its share. The
    /// reservation grows with the largest frame, so a stream of small events stays cheap. `remaining` is the
    /// remaining body length, if known.
    pub fn charge(&mut self, data: Bytes, remaining: Option<u64>) -> Option<Bytes> {
        if data.len() > self.frame_bytes {
            let mut bytes = (data.len() - self.frame_bytes) * limits::BUFFERED_FRAMES;
            if self.frame_bytes == limits::SMALL_FRAME_BYTES {
                bytes += remaining.unwrap_or(u64::MAX).min(limits::POD_RECEIVE_BUFFER_BYTES as u64) as usize;
            }
            if !self.bytes.try_grow(bytes) {
                return None;
            }
            self.frame_bytes = data.len();
        }
        Some(Bytes::from_owner(ChargedData { data, _permit: Arc::clone(&self.bytes) }))
    }

    /// Reserves memory for the headers or trailers of a response, and makes them hold the permit. HTTP/2
    /// queues them on every stream of a client that does not read. Returns false if the client has used up
    /// its share.
    #[must_use]
    pub fn charge_headers(&self, headers: &mut HeaderMap) -> bool {
        let sizes = headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len() + limits::HEADER_ENTRY_BYTES);
        let bytes: usize = sizes.sum();
        if bytes > limits::SMALL_FRAME_BYTES && !self.bytes.try_grow(bytes) {
            return false;
        }
        if let Some(shortest) = headers.values_mut().min_by_key(|value| value.len()) {
            let data = Bytes::copy_from_slice(shortest.as_bytes());
            let charged = Bytes::from_owner(ChargedData { data, _permit: Arc::clone(&self.bytes) });
            if let Ok(charged) = HeaderValue::from_maybe_shared(charged) {
                *shortest = charged;
                // The HPACK table would otherwise keep the value, and with it the permit.
                shortest.set_sensitive(true);
            }
        }
        true
    }
}

impl Buffer {
    /// Appends data. Returns false if the client has used up its share.
    #[must_use]
    pub fn push(&mut self, data: &[u8]) -> bool {
        let before = self.data.capacity();
        self.data.extend_from_slice(data);
        self.data.capacity() == before || self.permit.try_grow(self.data.capacity() - before)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl AsRef<[u8]> for ChargedData {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use http_body_util::Full;

    use super::*;

    const MEMORY: usize = 1 << 30;

    fn address(last: u8) -> IpAddr {
        [192, 0, 2, last].into()
    }

    #[test]
    fn one_address_gets_most_connections_but_never_all() {
        let capacity = Capacity::new(MEMORY as u64);
        let open = |last: u8| Vec::from_iter(from_fn(|| capacity.admit_connection(address(last))));
        let held = Vec::from_iter((0..20).map(open));
        assert_eq!([0, 1, 19].map(|at: usize| held[at].len()), [3600, 225, 8]);
        drop(held);
        assert_eq!(open(0).len(), 3600);
    }

    #[test]
    fn unsent_response_headers_fit_into_memory_until_they_are_dropped() {
        let capacity = Capacity::new(16 << 20);
        let connection = capacity.admit_connection(address(1)).unwrap();
        let request = Request::new(Full::new(Bytes::new()));
        for length in [0, 60_000] {
            let value = HeaderValue::from_str(&"x".repeat(length)).unwrap();
            let unsent = || {
                let mut headers = HeaderMap::new();
                headers.insert("a", value.clone());
                let permit = capacity.admit_request(&connection, address(1), &request)?;
                permit.charge_headers(&mut headers).then_some(headers)
            };
            let held = Vec::from_iter(from_fn(unsent).take(1000));
            assert!(held.len() > 50 && held.len() * (limits::REQUEST_BYTES + length) < 16 << 20);
            assert_eq!(held[0]["a"], value);
        }
    }

    #[test]
    fn large_heads_and_stalled_bodies_fit_into_memory_and_leave_room_for_others() {
        for (head, upload, download) in [(60_000, 0, 0), (0, limits::UPLOAD_BYTES, 0), (0, 0, 65_536)] {
            let capacity = Capacity::new(MEMORY as u64);
            let body = Full::new(Bytes::from(vec![0; upload]));
            let request = Request::builder().header("a", "x".repeat(head)).body(body).unwrap();
            let frame = Bytes::from(vec![0; download]);
            let stall = |last: u8| {
                let connection = capacity.admit_connection(address(last)).unwrap();
                let unsent = || {
                    capacity.admit_request(&connection, address(last), &request)?.charge(frame.clone(), None)
                };
                Vec::from_iter(from_fn(unsent).take(100_000))
            };
            let held = stall(1);
            assert!(held.len() * (2 * head + upload + download * limits::BUFFERED_FRAMES) < MEMORY / 3 * 2);
            assert!(held.len() > 1000 && stall(2).len() > 50);
        }
    }
}
