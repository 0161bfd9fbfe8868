//! Single attempts, each with a time bound. All of them block.

use std::{
    io,
    net::{IpAddr, UdpSocket},
    process::Stdio,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use http::Uri;
use http_client::{Answer, Stream, tls::Trust};
use rustix::net::{AddressFamily, SocketType, ipproto, socket};
use tokio::{net::TcpStream, process::Command, runtime::Builder, time::timeout};
use tokio_rustls::{
    TlsConnector,
    rustls::pki_types::{InvalidDnsNameError, ServerName},
};

use crate::install::SERVICE_PATH;

/// Longest that a command runs.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest that a request takes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// Only the head of an answer is of interest.
const BODY_BYTES_MAX: usize = 4096;
/// How often a datagram is sent before it counts as lost.
const ATTEMPTS: usize = 3;
/// Wait for the answer to each. Linux sends one ICMP error in a second.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1100);
/// Room for any datagram.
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
    #[error("no answer in time")]
    Timeout,
    #[error("`{program}` has not ended in time")]
    CommandTimeout { program: String },
    #[error("cannot run `{program}`")]
    Spawn { program: String, source: io::Error },
    #[error("{stderr}")]
    Exit { stderr: String },
}

pub(super) fn wait<T>(future: impl Future<Output = T>) -> Result<T, Error> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let done = runtime.block_on(Box::pin(future));
    // The lookup of a name may still wait for a DNS server.
    runtime.shutdown_background();
    Ok(done)
}

/// Tries all at once, so that one bound holds for all. The results are in the order of the items.
pub(super) fn each<T: Sync, R: Send>(items: &[T], attempt: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let attempt = &attempt;
    thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(move || attempt(item))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a probe does not panic")).collect()
    })
}

/// The output of a program of the service's `PATH`.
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

/// A GET without credentials. The certificate is not verified, so that this works with a wrong clock too.
pub(super) fn get(url: &Uri, path: &str) -> Result<Answer, Error> {
    let (host, is_plain) = (url.host().unwrap_or_default(), url.scheme_str() == Some("http"));
    let port = url.port_u16().unwrap_or(if is_plain { 80 } else { 443 });
    let address = format!("{host}:{port}");
    let ask = async {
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
    let ask = Box::pin(ask);
    wait(async { timeout(REQUEST_TIMEOUT, ask).await })?.map_err(|_| Error::Timeout)?
}

/// Whether an ICMP echo request of this size, with its headers, gets through. An answer of `via` that there is no such host also
/// proves that. The error says that nothing could be tried.
pub(super) fn ping(to: IpAddr, via: IpAddr, bytes: usize) -> io::Result<bool> {
    let (family, protocol, header_bytes) = match to {
        IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP, 20),
        IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6, 40),
    };
    // The standard library has no type for raw sockets, but the calls are the same.
    let raw = UdpSocket::from(socket(family, SocketType::RAW, Some(protocol))?);
    let mark = uuid::Uuid::new_v4().into_bytes();
    let request =
        echo_request(to.is_ipv4(), &mark, bytes.min(DATAGRAM_BYTES_MAX).saturating_sub(header_bytes));
    let is_answer = |from: IpAddr, packet: &[u8]| {
        (from == to || from == via)
            && packet.windows(mark.len()).any(|part| part == mark)
            && has_arrived(to.is_ipv4(), packet)
    };
    Ok(exchange(&raw, (to, 0), &request, is_answer)?.is_some())
}

/// Sends a datagram until an answer comes.
pub(super) fn exchange(
    socket: &UdpSocket,
    to: (IpAddr, u16),
    request: &[u8],
    is_answer: impl Fn(IpAddr, &[u8]) -> bool,
) -> io::Result<Option<Vec<u8>>> {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    socket.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
    for _ in 0..ATTEMPTS {
        // Without a route, or against this machine's firewall, it is lost just the same.
        if socket.send_to(request, to).is_err() {
            continue;
        }
        let deadline = Instant::now() + ATTEMPT_TIMEOUT;
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            if is_answer(from.ip(), &buffer[..length]) {
                return Ok(Some(buffer[..length].to_vec()));
            }
            if Instant::now() > deadline {
                break;
            }
        }
    }
    Ok(None)
}

/// RFC 792 and 4443. The kernel computes the checksum for IPv6.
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

/// An echo reply, or "no route" from a node that has no pods. A firewall rejects with other codes.
fn has_arrived(is_ipv4: bool, packet: &[u8]) -> bool {
    if !is_ipv4 {
        return matches!(packet, [129, ..] | [1, 0, ..]);
    }
    let header_bytes = packet.first().map_or(0, |first| usize::from(first & 0xf) * 4);
    matches!(packet.get(header_bytes..), Some([0, ..] | [3, 0 | 1, ..]))
}
