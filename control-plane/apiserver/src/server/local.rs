//! The in-memory channel: the same HTTP/2 service as on the network, over a pipe and with a fixed identity.

use std::{future::ready, io, sync::Weak};

use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint};

use super::{
    HandlerChain,
    connection::{self, Connection},
};
use crate::{authn::Identity, lifecycle::STOPPED, limits};

/// Returns a channel that lazily connects to `chain` as `requester`. It does not keep a stopped server in
/// memory.
pub fn channel(chain: Weak<HandlerChain>, requester: Identity) -> Channel {
    let connect = tower::service_fn(move |_| {
        let Some(chain) = chain.upgrade().filter(|chain| !chain.lifecycle.closed.is_cancelled()) else {
            return ready(Err(io::Error::new(io::ErrorKind::ConnectionRefused, STOPPED)));
        };
        let connection = Connection::local(requester.clone());
        let (ours, theirs) = tokio::io::duplex(limits::LOCAL_CHANNEL_BYTES);
        let tasks = chain.lifecycle.tasks.clone();
        tasks.spawn("local connection", connection::serve(chain, ours, connection));
        ready(Ok(TokioIo::new(theirs)))
    });
    Endpoint::from_static("http://local").http2_adaptive_window(true).connect_with_connector_lazy(connect)
}
