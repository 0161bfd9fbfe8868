//! Connects to webhooks, addressed by Service or by URL.

use std::{io, sync::Arc};

use futures::FutureExt as _;
use http::Uri;
use http_client::Stream;

use super::{destination::Service, service::ServiceResolver};
use crate::dialer::{Dialer, Target, explain};

/// Returns a connector for an endpoint of `service`, or for the URL's host if `service` is `None`.
pub fn dial(
    service: Option<Service>,
    services: Arc<dyn ServiceResolver>,
    dialer: Arc<Dialer>,
) -> http_client::Dial {
    Arc::new(move |uri: Uri| open(service.clone(), Arc::clone(&services), Arc::clone(&dialer), uri).boxed())
}

/// Resolves and dials the target. Error messages match upstream.
async fn open(
    service: Option<Service>,
    services: Arc<dyn ServiceResolver>,
    dialer: Arc<Dialer>,
    uri: Uri,
) -> io::Result<Box<dyn Stream>> {
    let to = match &service {
        Some(service) => services.resolve(service).await.map_err(io::Error::other)?,
        None => Target {
            host: uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned(),
            port: uri.port_u16().unwrap_or(443),
            placement: None,
        },
    };
    let stream = dialer.dial(&to).await;
    stream.map_err(|why| io::Error::other(format!("dial tcp {}: {}", to.authority(), explain(&why))))
}
