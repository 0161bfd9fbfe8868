//! Handles TCP connections by serving HTTP requests or by relaying bytes to a pod.

use std::{
    convert::Infallible,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use http::{HeaderValue, StatusCode, Version, header};
use http_client::{BoxError, Stream, relay::Relay};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use routes::port::{Listener, Mode, Transport};
use rustix::net::sockopt;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    time::{Instant, timeout, timeout_at},
};

use super::{Socket, handshake::Hello, lenient::Lenient, proxy_protocol};
use crate::{
    capacity::{self, ConnectionPermit},
    limits,
    proxy::{Client, Session},
    upstream::Dialer,
};

/// How to handle a connection once its listener is known. Holds no reference to the routing plan, which may
/// be large and may be replaced many times during the connection.
enum Next {
    /// Serve HTTP requests.
    Requests(Box<dyn Stream>),
    /// Copy bytes between the client and a pod.
    Join(Box<dyn Stream>, Box<dyn Stream>),
}

impl Socket {
    pub(super) async fn accept(&self, inherited: Option<std::net::TcpListener>) {
        let inherited = inherited.filter(|listener| listener.set_nonblocking(true).is_ok());
        let listener = match inherited.and_then(|listener| TcpListener::from_std(listener).ok()) {
            Some(listener) => listener,
            None => self.bind("TCP", TcpListener::bind).await,
        };
        loop {
            // The proxy limits connections itself, by the memory that they share with requests.
            let (stream, from) = listener::accept_unlimited(&listener).await;
            let Some(capacity_permit) = self.proxy.capacity.admit_connection(from.ip()) else {
                tracing::debug!(client = %from, "connection rejected: too many connections");
                continue;
            };
            // The stream must leave this runtime's reactor for that of its own thread.
            let (socket, stream) = (self.clone(), stream.into_std());
            let serve = async move {
                let served =
                    async { socket.serve(TcpStream::from_std(stream?)?, from.ip(), capacity_permit).await };
                if let Err(why) = served.await {
                    tracing::debug!(client = %from, %why, "connection failed");
                }
            };
            self.threads.on_next(|| self.tasks.spawn("ingress connection", serve));
        }
    }

    async fn serve(
        &self,
        mut stream: TcpStream,
        mut from: IpAddr,
        mut capacity_permit: ConnectionPermit,
    ) -> Result<(), BoxError> {
        capacity::limit_unsent(&stream);
        if self.proxy.trusted.expects_proxy_protocol(from) {
            from =
                timeout(limits::HANDSHAKE_TIMEOUT, proxy_protocol::read(&mut stream)).await??.unwrap_or(from);
            // Charge the connection to the real client instead of the load balancer.
            drop(capacity_permit);
            capacity_permit =
                self.proxy.capacity.admit_connection(from).ok_or("the client has too many connections")?;
        }
        let dialed = self.port.load().service_port.unwrap_or(self.address.port());
        let mut client = Client::new(from, dialed, capacity_permit);
        match Box::pin(self.begin(stream, &mut client)).await? {
            Next::Requests(stream) => self.serve_http(stream, client).await,
            Next::Join(mut ours, mut theirs) => {
                let relay =
                    Relay::new(limits::RELAY_BUFFER_BYTES).half_closed_timeout(limits::HALF_CLOSED_TIMEOUT);
                Box::pin(relay.run(&mut ours, &mut theirs)).await;
                Ok(())
            }
        }
    }

    async fn begin(&self, mut stream: TcpStream, client: &mut Client) -> Result<Next, BoxError> {
        let port = self.port.load_full();
        match port.transport {
            Transport::Http => return Ok(Next::Requests(Box::new(with_send_timeout(stream)))),
            Transport::Tls => {}
            Transport::Tcp | Transport::Udp => {
                let listener = port.listeners.nearest("").ok_or("the port has no listener")?;
                return Ok(Next::Join(Box::new(stream), self.dial(listener, "", client).await?));
            }
        }
        let deadline = Instant::now() + limits::HANDSHAKE_TIMEOUT;
        let hello = timeout_at(deadline, Hello::read(&mut stream)).await??;
        let name = hello.server_name.clone();
        let listener = port.listeners.nearest(&name).ok_or("no listener has this server name")?;
        match listener.mode {
            Mode::Closed => Err("the listener is not valid".into()),
            Mode::Passthrough => {
                let mut pod = self.dial(listener, &name, client).await?;
                pod.write_all(&hello.bytes).await?;
                Ok(Next::Join(Box::new(stream), pod))
            }
            Mode::Terminate => {
                let stream = timeout_at(deadline, self.terminator.accept(listener, hello, stream)).await??;
                Ok(Next::Join(Box::new(stream), self.dial(listener, &name, client).await?))
            }
            Mode::Http => {
                let stream = with_send_timeout(stream);
                let stream = timeout_at(deadline, self.terminator.accept(listener, hello, stream)).await??;
                let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
                client.secure(Session::new(name, certificates, listener));
                Ok(Next::Requests(Box::new(stream)))
            }
        }
    }

    /// Connects to a pod of the route that matches the server name.
    async fn dial(
        &self,
        listener: &Listener,
        name: &str,
        client: &Client,
    ) -> Result<Box<dyn Stream>, BoxError> {
        let rule = listener.table.for_connection(name).ok_or("no route matches the connection")?;
        let behavior = &rule.behavior;
        if behavior.refusal.is_some() || !behavior.access.admits(client.peer.address) {
            return Err("the route denies the connection".into());
        }
        let mut target = rule.backends.pick(rand::random()).ok_or("the route has no backend")?.clone();
        // Do not add TLS toward the backend, because passthrough traffic is already encrypted.
        target.tls.take_if(|_| listener.mode == Mode::Passthrough);
        let dialer = Dialer::new(&self.proxy.destinations, &target, listener, behavior);
        let mut failure = BoxError::from("the backend has no pods");
        for pod in target.backend.tries().take(limits::TRIES_MAX) {
            match dialer.dial(pod, None).await {
                Ok(stream) => {
                    self.proxy.record_connection(rule, client.peer.address, pod);
                    return Ok(stream);
                }
                Err(why) => failure = why.into(),
            }
        }
        Err(failure)
    }

    async fn serve_http(&self, stream: Box<dyn Stream>, client: Client) -> Result<(), BoxError> {
        let mut builder = http_client::server::builder(TokioExecutor::new(), Some(limits::STREAMS_MAX));
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(limits::HEAD_TIMEOUT)
            .max_headers(limits::HEADERS_MAX)
            .max_buf_size(limits::HEAD_BYTES_MAX as usize);
        let mut http2 = builder.http2();
        http2
            .initial_connection_window_size(limits::HTTP2_WINDOW_BYTES)
            .initial_stream_window_size(limits::HTTP2_WINDOW_BYTES)
            .max_send_buf_size(limits::HTTP2_SEND_BUFFER_BYTES)
            .max_header_list_size(limits::HEAD_BYTES_MAX)
            .keep_alive_interval(limits::PING_INTERVAL);
        let (client, has_request) = (Arc::new(client), AtomicBool::new(false));
        let in_flight = Arc::new(());
        // Checking a token locks it, so connections on different threads must not share one.
        let stop = self.stop.child_token();
        let serve_http = service_fn(|request: http::Request<hyper::body::Incoming>| {
            has_request.store(true, Ordering::Relaxed);
            let (port, proxy, client) = (self.port.load_full(), Arc::clone(&self.proxy), Arc::clone(&client));
            let is_last = request.version() < Version::HTTP_2 && stop.is_cancelled();
            let (request, in_flight) = (Box::new(request), Arc::clone(&in_flight));
            // Box the future, because hyper copies it twice and keeps its space while the connection is idle.
            Box::pin(async move {
                let mut response = proxy.serve_http(&port, &client, request).await;
                response.body_mut().in_flight = Some(in_flight);
                if is_last && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(response)
            })
        });
        let mut connection =
            Box::pin(builder.serve_connection_with_upgrades(TokioIo::new(Lenient::new(stream)), serve_http));
        // hyper applies no timeout until it has detected the HTTP version, and none to an idle HTTP/2
        // connection. Returns whether the connection has carried a request.
        let idle = async {
            let mut was_used = false;
            tokio::time::sleep(limits::HEAD_TIMEOUT).await;
            while has_request.swap(Arc::strong_count(&in_flight) > 1, Ordering::Relaxed) {
                was_used = true;
                tokio::time::sleep(limits::HEAD_TIMEOUT).await;
            }
            was_used
        };
        let stopped = async {
            stop.cancelled().await;
            tokio::time::sleep(limits::CLOSE_DELAY).await;
        };
        tokio::select! {
            biased;
            ended = connection.as_mut() => return ended,
            was_used = idle => {
                if !was_used {
                    return Err("timed out waiting for a request".into());
                }
                connection.as_mut().graceful_shutdown();
            }
            () = stopped => connection.as_mut().graceful_shutdown(),
        }
        connection.await
    }
}

/// Makes the kernel close the connection if the client stops reading. The connection also works without it.
fn with_send_timeout(stream: TcpStream) -> TcpStream {
    _ = sockopt::set_tcp_user_timeout(&stream, limits::SEND_TIMEOUT_MS);
    stream
}
