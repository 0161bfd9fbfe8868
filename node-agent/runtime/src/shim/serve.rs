//! Handles requests on the shim's control socket.

use std::rc::Rc;

use http_client::relay::Relay;
use rustix::net::{RecvFlags, recv};
use tokio::io::Interest;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::broadcast::error::RecvError;

use super::Shim;
use super::exec::attach;
use super::protocol::{Reply, Request, receive, send};
use crate::error::{Error, Result, chain};
use crate::limits::PORT_FORWARD_BUFFER_BYTES;
use crate::sys::sockets;

impl Shim {
    /// Serves one connection. An I/O error closes it, which the runtime detects.
    pub(super) async fn serve(self: Rc<Self>, mut stream: UnixStream) {
        let request = match receive::<Request>(&mut stream).await {
            Ok(request) => request,
            Err(error) => return tracing::debug!(%error, "cannot read a request"),
        };
        if let Err(error) = self.handle(request, stream).await {
            tracing::debug!(%error, "the runtime disconnected before the reply");
        }
    }

    async fn handle(self: Rc<Self>, request: Request, mut stream: UnixStream) -> std::io::Result<()> {
        let done = match request {
            Request::Describe => return send(&mut stream, &Reply::Description(self.describe())).await,
            Request::Watch => return self.watch(stream).await,
            Request::PortForward { port, wants_socket } => return forward(stream, port, wants_socket).await,
            // The caller timed out while the shim was stalled, and may already have sent another request.
            Request::Exec(_) | Request::Start { .. } if is_abandoned(&stream) => return Ok(()),
            Request::Exec(params) => match self.exec(*params).await {
                Ok(running) => {
                    // Continue after a disconnect, because the process may have to be killed.
                    let _ = send(&mut stream, &Reply::Done).await;
                    let (reader, writer) = stream.into_split();
                    running.stream(reader, writer).await;
                    return Ok(());
                }
                Err(error) => Err(error),
            },
            Request::Attach { id, stdin } => match self.container(&id) {
                Ok(container) => {
                    send(&mut stream, &Reply::Done).await?;
                    let (reader, writer) = stream.into_split();
                    attach(container, stdin, reader, writer).await;
                    return Ok(());
                }
                Err(error) => Err(error),
            },
            Request::Create(params) => self.create(*params),
            Request::Start { id } => self.start(&id).await,
            Request::Kill { id, signal } => self.kill(&id, signal),
            Request::Delete { id } => self.delete(&id).await,
            Request::ReopenLog { id } => self.container(&id).and_then(|container| container.reopen_log()),
            Request::Shutdown => self.end(),
        };
        send(&mut stream, &done.map_or_else(|error| Reply::Failed(error.chain()), |()| Reply::Done)).await
    }

    async fn watch(&self, mut stream: UnixStream) -> std::io::Result<()> {
        let mut changes = self.changes.subscribe();
        send(&mut stream, &Reply::Description(self.describe())).await?;
        loop {
            tokio::select! {
                change = changes.recv() => match change {
                    Ok(state) => send(&mut stream, &Reply::Changed(state)).await?,
                    // A watcher that falls behind reconnects and receives the full state.
                    Err(RecvError::Lagged(_) | RecvError::Closed) => return Ok(()),
                },
                // The runtime sends nothing more, so readability indicates a disconnect.
                _ = stream.readable() => {
                    match stream.try_read(&mut [0; 1]) {
                        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                        _ => return Ok(()),
                    }
                }
            }
        }
    }

    fn end(&self) -> Result<()> {
        if self.containers.borrow().is_empty() {
            self.shutdown.notify_one();
            return Ok(());
        }
        Err(Error::State("the sandbox still has containers".into()))
    }
}

/// Whether the runtime has closed the connection.
fn is_abandoned(stream: &UnixStream) -> bool {
    matches!(recv(stream, &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT), Ok((0, _)))
}

/// Forwards a connection to a port on the pod's loopback interface. The shim runs in the pod's network
/// namespace.
async fn forward(mut stream: UnixStream, port: u16, wants_socket: bool) -> std::io::Result<()> {
    let v4 = TcpStream::connect(("127.0.0.1", port)).await;
    let connected = match v4 {
        Ok(connection) => Ok(connection),
        Err(error) => TcpStream::connect(("::1", port)).await.map_err(|_| error),
    };
    match connected {
        Ok(mut connection) => {
            // Nagle's algorithm would delay the second part of a request by 40 ms.
            let _ = connection.set_nodelay(true);
            if wants_socket {
                send(&mut stream, &Reply::Socket).await?;
                let pass = || sockets::send_descriptor(&stream, "socket", &connection);
                return stream.async_io(Interest::WRITABLE, pass).await;
            }
            send(&mut stream, &Reply::Done).await?;
            Relay::new(PORT_FORWARD_BUFFER_BYTES).run(&mut stream, &mut connection).await;
            Ok(())
        }
        Err(error) => {
            let text = format!("failed to connect to localhost:{port} inside the pod: {}", chain(&error));
            send(&mut stream, &Reply::Failed(text)).await
        }
    }
}
