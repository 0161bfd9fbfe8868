//! Blocking probes with timeouts: commands, HTTP requests, connections and datagrams.

use std::{
    io::{self, Read as _, Write as _},
    net::{self, IpAddr, SocketAddr, UdpSocket},
    process::Stdio,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use http::Uri;
use http_client::{Response, Stream, tls::Trust};
use rustix::net::{AddressFamily, SocketType, ipproto, socket};
use serde_json::Value;
use tokio::{net::TcpStream, process::Command, runtime::Builder, time::timeout};
use tokio_rustls::{
    TlsConnector,
    rustls::pki_types::{InvalidDnsNameError, ServerName},
};

use crate::install::SERVICE_PATH;

/// Maximum number of nodes, and of registries, to probe.
pub(super) const TARGETS_MAX: usize = 16;
/// Size of a ping that is below any link's MTU.
pub(super) const PING_BYTES: usize = 84;
/// Timeout for an external command.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for an HTTP request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum response body size. Only the status and headers are used.
const BODY_BYTES_MAX: usize = 4096;
/// Number of times a datagram is sent before it is considered lost.
const ATTEMPTS: usize = 3;
/// Timeout for each attempt. Linux limits ICMP errors to one per second.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1100);
/// Timeout for a TCP connection. It allows for two retransmissions.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(3300);
/// How long to collect ARP replies. They come from the local link.
const ARP_WAIT: Duration = Duration::from_millis(300);
/// Maximum size of an IP datagram.
const DATAGRAM_BYTES_MAX: usize = 65_535;

/// Why a probe failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Name(#[from] InvalidDnsNameError),
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Exchange(http_client::BoxError),
    #[error("{0}")]
    Status(http::StatusCode),
    #[error("timed out")]
    Timeout,
    #[error("`{program}` timed out")]
    CommandTimeout { program: String },
    #[error("cannot run `{program}`")]
    Spawn { program: String, source: io::Error },
    #[error("{stderr}")]
    Exit { stderr: String },
}

/// The outcome of connecting to a TCP port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contact {
    Open,
    Refused,
    Silent,
}

/// The outcome of a DNS query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    Found,
    Missing,
    Failed,
    Silent,
}

pub(super) fn wait<T>(future: impl Future<Output = T>) -> Result<T, Error> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let done = runtime.block_on(Box::pin(future));
    // Do not wait for background tasks: a name lookup may still be blocked on a DNS server.
    runtime.shutdown_background();
    Ok(done)
}

pub(super) fn within<T>(limit: Duration, future: impl Future<Output = T>) -> Result<T, Error> {
    let future = Box::pin(future);
    wait(async { timeout(limit, future).await })?.map_err(|_| Error::Timeout)
}

/// Runs two probes concurrently.
pub(super) fn both<A: Send, B>(first: impl FnOnce() -> A + Send, second: impl FnOnce() -> B) -> (A, B) {
    thread::scope(|scope| {
        let (first, second) = (scope.spawn(first), second());
        (first.join().expect("a probe does not panic"), second)
    })
}

/// Probes all items concurrently, so that timeouts do not add up. Returns the results in input order.
pub(super) fn each<T: Sync, R: Send>(items: &[T], attempt: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let attempt = &attempt;
    thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(move || attempt(item))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a probe does not panic")).collect()
    })
}

/// Runs a command with the service's `PATH` and returns its standard output.
pub(super) fn run(command: &[&str]) -> Result<String, Error> {
    let ended = wait(async {
        let mut child = Command::new(command[0]);
        child.args(&command[1..]).env("PATH", SERVICE_PATH.join(":")).env("LC_ALL", "C");
        timeout(COMMAND_TIMEOUT, child.stdin(Stdio::null()).kill_on_drop(true).output()).await
    })?;
    let ended = ended.map_err(|_| Error::CommandTimeout { program: command[0].to_owned() })?;
    let ended = ended.map_err(|source| Error::Spawn { program: command[0].to_owned(), source })?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if ended.status.success() {
        Ok(text(&ended.stdout))
    } else {
        Err(Error::Exit { stderr: text(&ended.stderr) })
    }
}

/// Sends an unauthenticated GET request. The server certificate is not verified, so this also works when the
/// clock is wrong.
pub(super) fn get(url: &Uri, path: &str) -> Result<Response, Error> {
    let (host, is_plain) = (url.host().unwrap_or_default(), url.scheme_str() == Some("http"));
    let port = url.port_u16().unwrap_or(if is_plain { 80 } else { 443 });
    let address = format!("{host}:{port}");
    let fetch = async {
        let tcp = TcpStream::connect(address.as_str()).await?;
        let stream: Box<dyn Stream> = if is_plain {
            Box::new(tcp)
        } else {
            let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
            let connector = TlsConnector::from(Arc::new(Trust::insecure().anonymous()));
            Box::new(connector.connect(name?, tcp).await?)
        };
        let request =
            http::Request::get(path).header("host", address.as_str()).body(Vec::<u8>::new().into())?;
        http_client::exchange(stream, request, BODY_BYTES_MAX)
            .await
            .map_err(|why| Error::Exchange(why.into()))
    };
    within(REQUEST_TIMEOUT, fetch)?
}

/// Runs `ip -json` and returns the first object in its output.
pub(super) fn ip(arguments: &[&str]) -> Option<Value> {
    let output = run(&[&["ip", "-json"][..], arguments].concat()).ok()?;
    api::json::from_str::<Vec<Value>>(&output).ok()?.into_iter().next()
}

pub(super) fn is_on_link(address: IpAddr) -> bool {
    ip(&["route", "get", &address.to_string()]).is_some_and(|route| route["gateway"].is_null())
}

/// Returns the MAC addresses of the other machines on `interface` that claim an IPv4 address. With IPv6, the
/// kernel rejects a duplicate. Omits the default gateway, because some routers and hypervisors answer ARP for
/// every address.
pub(super) fn claimants(interface: &str, address: IpAddr) -> Vec<String> {
    let IpAddr::V4(address) = address else { return Vec::new() };
    let ask = |address| network::announce::claimants(interface, address, ARP_WAIT).unwrap_or_default();
    let routes = run(&["ip", "-4", "route", "show", "default", "dev", interface]).unwrap_or_default();
    let gateway =
        routes.split_once("via ").and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
    let (found, excluded) =
        both(|| ask(address), || gateway.filter(|it| *it != address).map(ask).unwrap_or_default());
    found.difference(&excluded).map(|mac| mac.map(|byte| format!("{byte:02x}")).join(":")).collect()
}

pub(super) fn contact(address: SocketAddr) -> Contact {
    match net::TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
        Ok(_) => Contact::Open,
        Err(why) if why.kind() == io::ErrorKind::ConnectionRefused => Contact::Refused,
        Err(_) => Contact::Silent,
    }
}

/// Asks `server` for the addresses of `name` in the server's IP family.
pub(super) fn lookup(server: IpAddr, name: &str, over_tcp: bool) -> Lookup {
    // An RFC 1035 query: an ID, the "recursion desired" flag, and one A or AAAA question of class IN.
    let mut query = vec![b'K', b'T', 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.').filter(|label| !label.is_empty()) {
        query.push(u8::try_from(label.len()).unwrap_or(u8::MAX));
        query.extend_from_slice(label.as_bytes());
    }
    query.extend_from_slice(&[0, 0, if server.is_ipv4() { 1 } else { 28 }, 0, 1]);
    let response = if over_tcp {
        net::TcpStream::connect_timeout(&(server, 53).into(), CONNECT_TIMEOUT).and_then(|mut stream| {
            // Over TCP, two bytes of length precede each message.
            let (length, mut start) = (u16::try_from(query.len()).unwrap_or(u16::MAX), [0; 2 + 12]);
            stream.set_read_timeout(Some(CONNECT_TIMEOUT))?;
            stream.write_all(&[&length.to_be_bytes()[..], &query].concat())?;
            stream.read_exact(&mut start).map(|()| Some(start[2..].to_vec()))
        })
    } else {
        UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).and_then(|socket| {
            exchange(&socket, (server, 53), &query, |_, response| response.starts_with(b"KT"))
        })
    };
    match response.ok().flatten().as_deref() {
        Some([_, _, _, code, _, _, _, answers, ..]) => match (code & 0xf, answers) {
            (0, 1..) => Lookup::Found,
            // The response codes NOERROR and NXDOMAIN.
            (0 | 3, _) => Lookup::Missing,
            _ => Lookup::Failed,
        },
        _ => Lookup::Silent,
    }
}

/// Whether an ICMP echo request of `bytes` bytes, including headers, arrives. A "destination unreachable"
/// reply from `via` also counts. An error means that the probe could not be attempted.
pub(super) fn ping(to: IpAddr, via: IpAddr, bytes: usize) -> io::Result<bool> {
    let (family, protocol, header_bytes) = match to {
        IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP, 20),
        IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6, 40),
    };
    // The standard library has no raw socket type, but `UdpSocket` uses the same system calls.
    let raw = UdpSocket::from(socket(family, SocketType::RAW, Some(protocol))?);
    let mark = uuid::Uuid::new_v4().into_bytes();
    let request =
        echo_request(to.is_ipv4(), &mark, bytes.min(DATAGRAM_BYTES_MAX).saturating_sub(header_bytes));
    let is_response = |from: IpAddr, packet: &[u8]| {
        (from == to || from == via)
            && packet.windows(mark.len()).any(|part| part == mark)
            && has_arrived(to.is_ipv4(), packet)
    };
    Ok(exchange(&raw, (to, 0), &request, is_response)?.is_some())
}

/// Sends a datagram, with retries, and returns the first matching response.
fn exchange(
    socket: &UdpSocket,
    to: (IpAddr, u16),
    request: &[u8],
    is_response: impl Fn(IpAddr, &[u8]) -> bool,
) -> io::Result<Option<Vec<u8>>> {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    socket.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
    for _ in 0..ATTEMPTS {
        // A send error, caused by a missing route or the local firewall, counts as packet loss.
        if socket.send_to(request, to).is_err() {
            continue;
        }
        let deadline = Instant::now() + ATTEMPT_TIMEOUT;
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            if is_response(from.ip(), &buffer[..length]) {
                return Ok(Some(buffer[..length].to_vec()));
            }
            if Instant::now() > deadline {
                break;
            }
        }
    }
    Ok(None)
}

/// Builds an ICMP echo request (RFC 792 and 4443). The kernel computes the checksum for IPv6.
fn echo_request(is_ipv4: bool, mark: &[u8; 16], bytes: usize) -> Vec<u8> {
    let mut packet = vec![if is_ipv4 { 8 } else { 128 }, 0, 0, 0, mark[0], mark[1], 0, 1];
    packet.extend_from_slice(mark);
    if is_ipv4 {
        let sum: u32 = packet.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum();
        let sum = (sum & 0xffff) + (sum >> 16);
        let sum = !(sum + (sum >> 16));
        packet[2..4].copy_from_slice(&sum.to_be_bytes()[2..]);
    }
    packet.resize(bytes.max(packet.len()), 0);
    packet
}

/// Returns whether the ICMP `packet` shows that a ping reached the remote node. That is the case for an echo
/// reply, and for the "no route" error that a node without pods sends. Firewalls reject packets with other
/// ICMP codes.
fn has_arrived(is_ipv4: bool, packet: &[u8]) -> bool {
    if !is_ipv4 {
        return matches!(packet, [129, ..] | [1, 0, ..]);
    }
    let header_bytes = packet.first().map_or(0, |first| usize::from(first & 0xf) * 4);
    matches!(packet.get(header_bytes..), Some([0, ..] | [3, 0 | 1, ..]))
}
