//! Opens a dedicated connection to a server for one stream, such as an exec session. The protocol is described
//! in the API server's `dialer/callbacks.rs`.

use std::{io, net::SocketAddr, pin::pin, time::Duration};

use apiserver::frontend::Revocable;
use futures::FutureExt as _;
use http::HeaderValue;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use node_agent::LocalListener;
use rustix::net::sockopt;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};
use tokio_util::sync::CancellationToken;

/// Header with the token of a callback. On a tunnel's upgrade request, it announces support for callbacks.
pub(super) const HEADER: &str = "kontiki-callback";
/// The first byte of a TLS handshake record.
const TLS_HANDSHAKE: u8 = 0x16;
/// Read buffer size. Without the buffer, rustls would make a system call for every 4 KiB.
const READ_BUFFER_BYTES: usize = 64 * 1024;
/// Idle time before each TCP keepalive probe. Matches the pings of a tunnel.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Connects `server` to the agent's server, and waits until the `control` stream ends. Returning earlier closes
/// that stream, which tells the server to use the tunnel instead.
pub(super) async fn run(control: OnUpgrade, server: SocketAddr, token: HeaderValue, agent: LocalListener) {
    let Ok(mut control) = control.await.map(TokioIo::new) else { return };
    let mut byte = [0];
    let mut ended = pin!(control.read(&mut byte));
    let dialed = tokio::select! {
        dialed = dial(server, token.as_bytes()) => dialed,
        _ = &mut ended => return,
    };
    let stream = match dialed {
        Ok(stream) => stream,
        Err(error) => return tracing::debug!(%server, %error, "cannot call a server back"),
    };
    let broken = CancellationToken::new();
    let stream = Revocable::new(stream, broken.clone().cancelled_owned().boxed());
    agent.push(Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, stream)));
    // After a regular end, the server has closed the connection, and its last data may still be in transit.
    if ended.await.is_err() {
        broken.cancel();
    }
}

/// Connects and waits until the server starts its TLS handshake. Behind a load balancer, the connection may
/// reach another server, which closes it.
async fn dial(server: SocketAddr, token: &[u8]) -> io::Result<TcpStream> {
    let (mut stream, mut first) = (TcpStream::connect(server).await?, [0]);
    stream.set_nodelay(true)?;
    // Keepalive probes preserve the NAT mapping of an idle session, and detect that it was lost.
    sockopt::set_tcp_keepidle(&stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(&stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_socket_keepalive(&stream, true)?;
    stream.write_all(token).await?;
    stream.peek(&mut first).await?;
    if first == [TLS_HANDSHAKE] { Ok(stream) } else { Err(io::Error::other("the token was rejected")) }
}
