//! Passes a request on to the server behind an APIService.
//!
//! What goes wrong on the way is said in plain text, as upstream does: clients have words of their own for it.

use api::Status;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use tonic::body::Body as RequestBody;

use super::{Aggregator, Backend, Elsewhere};
use crate::{
    authn::Identity,
    connect::{forwarding, tunnel},
    context::Context,
    limits,
    reply::{self, Body, BoxError, Reply, Response},
    rest,
    webhook::failure,
};

/// Answers with what the server behind says.
pub async fn serve(
    aggregator: &Aggregator,
    context: &Context,
    to: &Elsewhere,
    mut request: Request<RequestBody>,
) -> Reply {
    if !to.is_available {
        return Ok(plain(503, "service unavailable"));
    }
    let mut onward = match onward(context, &to.backend, &request) {
        Ok(onward) => onward,
        Err(why) => return Ok(plain(503, &why)),
    };
    if !context.what.is_read_only()
        && let Some(fence) = rest::options::fence(&context.headers)?
    {
        aggregator.registry.check_fence(&fence).await?;
    }
    if tunnel::is_upgrade(request.headers()) {
        let client = tunnel::ask(&mut request, &mut onward)?;
        return match send(aggregator, &to.backend, onward).await {
            Ok(answer) => tunnel::joined(context, client, answer).await,
            Err(why) => Ok(plain(503, &why)),
        };
    }
    let onward = onward.map(|_| request.into_body().map_err(BoxError::from).boxed_unsync());
    let (mut parts, body) = match send(aggregator, &to.backend, onward).await {
        Ok(answer) => answer.into_parts(),
        Err(why) => return Ok(plain(503, &format!("error trying to reach service: {why}"))),
    };
    if parts.status.is_redirection() && parts.headers.contains_key(header::LOCATION) {
        // Its clients would show their credentials wherever it likes.
        return Ok(plain(502, "the backend attempted to redirect this request, which is not permitted"));
    }
    parts.headers = forwarding::of_answer(&parts.headers);
    Ok(Response::from_parts(parts, body.map_err(BoxError::from).boxed_unsync()))
}

fn plain(code: u16, why: &str) -> Response {
    tracing::debug!(code, why, "an aggregated API server did not answer");
    let mut response = reply::text(code, format!("{why}\n"));
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// The head of a request as the server behind gets it.
fn onward(
    context: &Context,
    backend: &Backend,
    request: &Request<RequestBody>,
) -> Result<Request<Body>, String> {
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    let mut onward = self::request(request.method().clone(), backend, path, &context.who)?;
    onward.headers_mut().extend(forwarding::of_request(context, request));
    Ok(onward)
}

/// A request without a body, by somebody.
fn request(method: Method, backend: &Backend, path: &str, who: &Identity) -> Result<Request<Body>, String> {
    let host = host(backend);
    let uri = format!("https://{host}:{}{path}", backend.service.port);
    let mut request = tunnel::request(method, &uri, &host).map_err(|status| status.message)?;
    request.headers_mut().extend(identity(who)?);
    Ok(request)
}

/// Reads a path of the server behind for somebody.
pub async fn get(
    aggregator: &Aggregator,
    who: &Identity,
    backend: &Backend,
    path: &str,
) -> Result<Bytes, Status> {
    let answered = read(aggregator, who, backend, path, limits::EXTENSION_ANSWER_BYTES_MAX).await;
    let (code, body) = answered.map_err(|why| {
        tracing::debug!(host = host(backend), why, "an aggregated API server did not answer");
        Status::unavailable("service unavailable")
    })?;
    if code.is_success() {
        return Ok(body);
    }
    let refused = serde_json::from_slice::<Status>(&body);
    Err(refused.unwrap_or_else(|_| Status::internal(format!("{} answered {code}", host(backend)))))
}

/// Sends a request for somebody, and waits for the head of the answer.
pub(crate) async fn call(
    aggregator: &Aggregator,
    who: &Identity,
    backend: &Backend,
    method: Method,
    path: &str,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, String> {
    let mut onward = request(method, backend, path, who)?;
    onward.headers_mut().extend(headers);
    *onward.body_mut() = Full::new(body).map_err(|never| match never {}).boxed_unsync();
    let answer = send(aggregator, backend, onward).await?;
    Ok(answer.map(|body| body.map_err(BoxError::from).boxed_unsync()))
}

/// Reads what is not longer than so many bytes.
pub(super) async fn read(
    aggregator: &Aggregator,
    who: &Identity,
    backend: &Backend,
    path: &str,
    bytes_max: usize,
) -> Result<(http::StatusCode, Bytes), String> {
    let mut request = request(Method::GET, backend, path, who)?;
    request.headers_mut().insert(header::ACCEPT, HeaderValue::from_static(reply::JSON));
    let answer = send(aggregator, backend, request).await?;
    let code = answer.status();
    let body = Limited::new(answer.into_body(), bytes_max).collect().await;
    Ok((code, body.map_err(|why| format!("reading the answer: {why}"))?.to_bytes()))
}

fn host(backend: &Backend) -> String {
    format!("{}.{}.svc", backend.service.name, backend.service.namespace)
}

/// Sends a request on a connection that shows who we are, and waits for the head of the answer.
async fn send(
    aggregator: &Aggregator,
    backend: &Backend,
    request: Request<Body>,
) -> Result<http::Response<Incoming>, String> {
    let identity = aggregator.identity.load_full();
    let identity =
        identity.as_ref().as_ref().ok_or("this server has no certificate for extension servers yet")?;
    let client = aggregator.clients.of(backend, identity)?;
    client.request(request).await.map_err(|why| failure::explain(&why))
}

/// The user, in the headers that the extension server trusts. Without a name it would take them for somebody else, so what no header can carry is
/// an error, in the words of Go.
fn identity(who: &Identity) -> Result<HeaderMap, String> {
    let caller = &who.caller;
    let mut said = vec![("x-remote-user".to_owned(), &caller.user)];
    said.extend((!caller.uid.is_empty()).then(|| ("x-remote-uid".to_owned(), &caller.uid)));
    said.extend(caller.groups.iter().map(|group| ("x-remote-group".to_owned(), group)));
    for (key, values) in &caller.extra {
        said.extend(values.iter().map(|value| (format!("x-remote-extra-{}", escaped(key)), value)));
    }
    let mut headers = HeaderMap::new();
    for (name, value) in said {
        let wrong = |what: &str| format!("net/http: invalid header field {what} for {name:?}");
        let header = HeaderName::try_from(&name).map_err(|_| wrong("name"))?;
        let value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| wrong("value"))?;
        headers.append(header, value);
    }
    Ok(headers)
}

/// Keys of extra facts may have characters that names of headers cannot.
fn escaped(key: &str) -> String {
    api::percent::encode_except(key, |byte| byte.is_ascii_alphanumeric() || b"!#$&'*+-.^_`|~".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_behind_is_told_exactly_who_asks() {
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
}
