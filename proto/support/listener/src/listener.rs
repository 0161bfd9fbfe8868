//! The accept loop.

use std::net::SocketAddr;

use rustix::process::{Resource, getrlimit};
use tokio::{task::JoinSet, time::Instant};

use crate::{Limits, Permit, Pool, Socket, accept_unlimited, limits};

/// An accepted connection.
#[derive(Debug)]
pub struct Connection<T> {
    /// The byte stream.
    pub stream: T,
    /// The client's address.
    pub remote: SocketAddr,
    /// The permit, which must be held for as long as the connection counts toward the limits.
    pub permit: Permit,
}

/// Accepts the connections of a socket within the limits of a pool.
pub struct Listener<S: Socket> {
    socket: S,
    pool: Pool,
    /// An accepted connection that waits for room. It is kept here so that cancellation does not lose it.
    waiting: Option<(S::Stream, SocketAddr)>,
    warned_at: Option<Instant>,
}

impl<S: Socket> Listener<S> {
    /// Creates a listener with its own pool.
    pub fn new(socket: S, limits: Limits) -> Self {
        Self::with_pool(socket, Pool::new(limits))
    }

    /// Creates a listener that shares its limits with the other listeners of `pool`.
    pub fn with_pool(socket: S, pool: Pool) -> Self {
        Self { socket, pool, waiting: None, warned_at: None }
    }

    /// Waits for the next connection that the limits admit. Cancel-safe.
    pub async fn next(&mut self) -> Connection<S::Stream> {
        loop {
            let client = match &self.waiting {
                Some((_, remote)) => remote.ip(),
                None => {
                    let (stream, remote) = accept_unlimited(&self.socket).await;
                    if self.takes_reserved_file(&stream) {
                        drop(stream);
                        self.log_refusal("the limit on open files is nearly reached");
                        tokio::time::sleep(limits::REFUSAL_PAUSE).await;
                        continue;
                    }
                    self.waiting = Some((stream, remote));
                    remote.ip()
                }
            };
            let permit = self.pool.admit(client).await;
            match self.waiting.take().zip(permit) {
                Some(((stream, remote), permit)) => return Connection { stream, remote, permit },
                None => self.log_refusal("too many connections"),
            }
        }
    }

    /// Serves each connection in its own task, which holds the permit and is canceled on eviction. Closes
    /// all connections when `stop` resolves or this future is dropped.
    pub async fn serve<F>(mut self, stop: impl Future, mut handle: impl FnMut(Connection<S::Stream>) -> F)
    where
        F: Future + Send + 'static,
    {
        let mut tasks = JoinSet::new();
        let accepting = async {
            loop {
                let connection = self.next().await;
                while tasks.try_join_next().is_some() {}
                // Box the future, so that a finished task holds little memory until it is joined.
                let (permit, serving) = (connection.permit.clone(), Box::pin(handle(connection)));
                tasks.spawn(async move {
                    tokio::select! {
                        biased;
                        () = permit.evicted() => {}
                        _ = serving => {}
                    }
                });
            }
        };
        tokio::select! {
            biased;
            _ = stop => {}
            () = accepting => {}
        }
        drop(self);
        tasks.shutdown().await;
    }

    fn takes_reserved_file(&self, stream: &S::Stream) -> bool {
        let descriptor = S::descriptor(stream).and_then(|descriptor| u64::try_from(descriptor).ok());
        descriptor.is_some_and(|it| self.pool.refuses_descriptor(it, || getrlimit(Resource::Nofile).current))
    }

    fn log_refusal(&mut self, reason: &str) {
        if self.warned_at.is_none_or(|at| at.elapsed() >= limits::WARNING_INTERVAL) {
            self.warned_at = Some(Instant::now());
            tracing::warn!(reason, "refusing connections");
        }
    }
}
