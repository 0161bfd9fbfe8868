//! Proxies requests to the extension server of an APIService.
//!
//! As in Kubernetes, proxy errors are returned as plain text instead of a `Status`. Clients generate their
//! own error message for such responses.

use std::sync::Arc;

use api::Status;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, header};
use http_body_util::BodyExt as _;
use http_client::{
    Client,
    tls::{Trust, resolver},
};
use hyper::body::Incoming;
use tonic::body::Body as RequestBody;

use super::{Aggregator, Backend, ExtensionServer, identity::FrontProxy};
use crate::{
    authn::Identity,
    connect::{forwarding, tunnel},
    context::Context,
    limits,
    reply::{self, Body, BoxError, Reply, Response},
    rest,
    webhook::{Connector, failure},
};

/// Proxies a request to the extension server and returns its response.
pub async fn serve(
    aggregator: &Aggregator,
    context: &Context,
    to: &ExtensionServer,
    mut request: Request<RequestBody>,
) -> Reply {
    if !to.is_available {
        return Ok(plain(503, "service unavailable"));
    }
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    let mut outgoing = match self::request(request.method().clone(), &to.backend, path, &context.requester) {
        Ok(outgoing) => outgoing,
        Err(why) => return Ok(plain(503, &why)),
    };
    outgoing.headers_mut().extend(forwarding::request_headers(context, &request));
    if !context.what.is_read_only()
        && let Some(fence) = rest::options::fence(&context.headers)?
    {
        aggregator.registry.check_fence(&fence).await?;
    }
    if tunnel::is_upgrade(request.headers()) {
        let client = tunnel::forward_upgrade(&mut request, &mut outgoing)?;
        return match send(aggregator, &to.backend, outgoing).await {
            Ok(response) => tunnel::join_if_upgraded(context, client, response).await,
            Err(why) => Ok(plain(503, &why)),
        };
    }
    let outgoing = outgoing.map(|_| request.into_body().map_err(BoxError::from).boxed_unsync());
    let sending = send(aggregator, &to.backend, outgoing);
    // Clients wait for the discovery documents of all groups, so a stuck server must fail quickly.
    let is_discovery =
        !context.what.is_resource() && context.what.path.trim_matches('/').split('/').count() == 3;
    let response = match is_discovery {
        true => tokio::time::timeout(limits::AVAILABILITY_TIMEOUT, sending).await,
        false => Ok(sending.await),
    };
    let (mut parts, body) = match response.unwrap_or_else(|_| Err("context deadline exceeded".into())) {
        Ok(response) => response.into_parts(),
        Err(why) => return Ok(plain(503, &format!("error trying to reach service: {why}"))),
    };
    if parts.status.is_redirection() && parts.headers.contains_key(header::LOCATION) {
        // Reject redirects. They would let the extension server send clients, with their credentials, to any
        // address.
        return Ok(plain(502, "the backend attempted to redirect this request, which is not permitted"));
    }
    parts.headers = forwarding::response_headers(&parts.headers);
    Ok(Response::from_parts(parts, body.map_err(BoxError::from).boxed_unsync()))
}

fn plain(code: u16, why: &str) -> Response {
    tracing::debug!(code, why, "request to an extension server failed");
    let mut response = reply::text(code, format!("{why}\n"));
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Builds a request with an empty body on behalf of a user.
fn request(
    method: Method,
    backend: &Backend,
    path: &str,
    requester: &Identity,
) -> Result<Request<Body>, String> {
    let host = host(backend);
    let uri = format!("https://{host}:{}{path}", backend.service.port);
    let mut request = tunnel::request(method, &uri, &host).map_err(|status| status.message)?;
    request.headers_mut().extend(identity(requester)?);
    Ok(request)
}

/// Sends a GET request to the extension server on behalf of a user and returns the body.
pub async fn get(
    aggregator: &Aggregator,
    requester: &Identity,
    backend: &Backend,
    path: &str,
) -> Result<Bytes, Status> {
    let result =
        read(aggregator, requester, backend, path, reply::JSON, limits::EXTENSION_RESPONSE_BYTES_MAX).await;
    let (code, body) = result.map_err(|why| {
        tracing::debug!(host = host(backend), why, "request to an extension server failed");
        Status::unavailable("service unavailable")
    })?;
    if code.is_success() {
        return Ok(body);
    }
    let refused = api::json::from_slice::<Status>(&body);
    Err(refused.unwrap_or_else(|_| Status::internal(format!("{} returned {code}", host(backend)))))
}

/// Sends a request on behalf of a user and waits for the response headers.
pub(crate) async fn call(
    aggregator: &Aggregator,
    requester: &Identity,
    backend: &Backend,
    method: Method,
    path: &str,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, String> {
    let mut outgoing = request(method, backend, path, requester)?;
    outgoing.headers_mut().extend(headers);
    *outgoing.body_mut() = http_client::full(body);
    let response = send(aggregator, backend, outgoing).await?;
    Ok(response.map(|body| body.map_err(BoxError::from).boxed_unsync()))
}

/// Sends a GET request and returns the status and body. Fails if the body exceeds `bytes_max`.
pub(super) async fn read(
    aggregator: &Aggregator,
    requester: &Identity,
    backend: &Backend,
    path: &str,
    accept: &'static str,
    bytes_max: usize,
) -> Result<(http::StatusCode, Bytes), String> {
    let response = open(aggregator, requester, backend, path, accept).await?;
    let code = response.status();
    let body = http_client::read(response.into_body(), bytes_max).await;
    Ok((code, body.map_err(|why| format!("reading the response: {why}"))?))
}

/// Sends a GET request and waits for the response headers.
pub(super) async fn open(
    aggregator: &Aggregator,
    requester: &Identity,
    backend: &Backend,
    path: &str,
    accept: &'static str,
) -> Result<http::Response<Incoming>, String> {
    let mut request = request(Method::GET, backend, path, requester)?;
    request.headers_mut().insert(header::ACCEPT, HeaderValue::from_static(accept));
    send(aggregator, backend, request).await
}

fn host(backend: &Backend) -> String {
    format!("{}.{}.svc", backend.service.name, backend.service.namespace)
}

/// Sends a request with the front-proxy certificate and waits for the response headers.
async fn send(
    aggregator: &Aggregator,
    backend: &Backend,
    request: Request<Body>,
) -> Result<http::Response<Incoming>, String> {
    let identity = aggregator.identity.load_full();
    let identity =
        identity.as_ref().as_ref().ok_or("this server has no certificate for extension servers yet")?;
    let client = aggregator.clients.get(backend, || new_client(&aggregator.connector, backend, identity))?;
    client.request(request).await.map_err(|why| failure::explain(&why))
}

/// Creates a client for `backend`, which authenticates with `identity`.
fn new_client(connector: &Connector, backend: &Backend, identity: &FrontProxy) -> Result<Client, String> {
    let trust = trust(backend)?;
    let own =
        resolver(identity.certificates.clone(), identity.key.clone_key()).map_err(|why| why.to_string())?;
    Ok(Client::builder(Arc::new(trust.builder().with_client_cert_resolver(own)))
        .dial(connector.dial(Some(backend.service.clone())))
        .connect_timeout(limits::HANDSHAKE_TIMEOUT)
        .build())
}

fn trust(backend: &Backend) -> Result<Trust, String> {
    match backend.insecure {
        true => Ok(Trust::insecure()),
        false if backend.bundle.is_empty() => Ok(Trust::system()),
        false => Trust::bundle(&backend.bundle).map_err(|why| why.to_string()),
    }
}

/// Encodes the user as `X-Remote-*` headers. Fails if any header is invalid, because omitting it could change
/// the user's identity. The error text matches that of Go's HTTP client.
fn identity(requester: &Identity) -> Result<HeaderMap, String> {
    let caller = &requester.caller;
    let mut fields = vec![("x-remote-user".to_owned(), &caller.user)];
    fields.extend((!caller.uid.is_empty()).then(|| ("x-remote-uid".to_owned(), &caller.uid)));
    fields.extend(caller.groups.iter().map(|group| ("x-remote-group".to_owned(), group)));
    for (key, values) in &caller.extra {
        fields
            .extend(values.iter().map(|value| (format!("x-remote-extra-{}", escape_extra_key(key)), value)));
    }
    let mut headers = HeaderMap::new();
    for (name, value) in fields {
        let wrong = |what: &str| format!("net/http: invalid header field {what} for {name:?}");
        let header = HeaderName::try_from(&name).map_err(|_| wrong("name"))?;
        let value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| wrong("value"))?;
        headers.append(header, value);
    }
    Ok(headers)
}

/// Percent-encodes the characters of a user's `extra` key that are invalid in header names.
fn escape_extra_key(key: &str) -> String {
    api::percent::encode_except(key, |byte| byte.is_ascii_alphanumeric() || b"!#$&'*+-.^_`|~".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_headers_carry_the_exact_user() {
        let mut jorg = Identity::new("jörg", &["dev", "ops"]);
        jorg.caller.extra.insert("example.com/Scope".into(), vec!["a b".into()]);
        let headers = identity(&jorg).unwrap();
        assert_eq!(headers["x-remote-user"].as_bytes(), "jörg".as_bytes());
        let groups: Vec<_> =
            headers.get_all("x-remote-group").iter().map(|group| group.to_str().unwrap()).collect();
        assert_eq!(groups, ["dev", "ops", "system:authenticated"]);
        assert_eq!(headers["x-remote-extra-example.com%2fscope"], "a b");
        assert!(!headers.contains_key("x-remote-uid"));
        assert!(
            identity(&Identity::new("eve\r\nX-Remote-User: admin", &[])).unwrap_err().contains("invalid")
        );
    }

    #[test]
    fn a_blank_bundle_does_not_select_the_system_roots() {
        let service = crate::webhook::Service { namespace: "n".into(), name: "s".into(), port: 443 };
        assert!(trust(&Backend { service, bundle: b"\n".to_vec(), insecure: false }).is_err());
    }
}
