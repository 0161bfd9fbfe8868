//! The in-memory channel: the same HTTP/2 service as on the network, over a pipe, with an identity of its own.

use std::sync::Arc;

use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint};

use super::{
    HandlerChain,
    connection::{self, Connection},
};
use crate::{authn::Identity, limits};

/// A channel that connects, when first used, to `chain` as `who`.
pub fn channel(chain: Arc<HandlerChain>, who: Identity) -> Channel {
    let connect = tower::service_fn(move |_| {
        let (chain, connection) = (chain.clone(), Connection::local(who.clone()));
        let (ours, theirs) = tokio::io::duplex(limits::LOCAL_CHANNEL_BYTES);
        let tasks = chain.lifecycle.tasks.clone();
        tasks.spawn(connection::serve(chain, ours, connection));
        async move { Ok::<_, std::io::Error>(TokioIo::new(theirs)) }
    });
    Endpoint::from_static("http://local").http2_adaptive_window(true).connect_with_connector_lazy(connect)
}
