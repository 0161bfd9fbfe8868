//! The `proxy` subresources: plain HTTP to a pod, a service's endpoint or a node agent.

use std::net::{IpAddr, SocketAddr};

use api::{Reason, Status};
use http::{HeaderValue, Method, Request, header};
use http_body_util::BodyExt;
use rand::seq::SliceRandom;
use serde_json::Value;
use tonic::body::Body as RequestBody;

use super::{
    forwarding, get, links,
    node::{self, NodeClient},
    tunnel,
};
use crate::{
    context::Context,
    dialer::{self, Placement},
    reply::{self, BoxError, Reply, Response},
    webhook,
};

/// A proxy target of the form `[scheme:]name[:port]`.
struct ProxyTarget<'a> {
    scheme: &'a str,
    name: &'a str,
    port: &'a str,
}

fn parse(text: &str) -> Result<ProxyTarget<'_>, Status> {
    let parts: Vec<&str> = text.split(':').collect();
    match parts.as_slice() {
        [name] => Ok(ProxyTarget { scheme: "", name, port: "" }),
        [name, port] => Ok(ProxyTarget { scheme: "", name, port }),
        [scheme @ ("" | "http" | "https"), name, port] => Ok(ProxyTarget { scheme, name, port }),
        _ => Err(Status::bad_request(format!("invalid proxy request {text:?}"))),
    }
}

/// Proxies to a pod.
pub async fn pod(nodes: &NodeClient, context: &Context, path: &str, request: Request<RequestBody>) -> Reply {
    let named = parse(&context.what.name)?;
    let pod = get(context, "pods", named.name).await?;
    let ip = current_address(&pod)
        .ok_or_else(|| Status::bad_request(format!("pod {} has no address", named.name)))?;
    let port = match named.port {
        "" => default_port(&pod, named.scheme),
        text => parse_port(text)?,
    };
    let node = pod.pointer("/spec/nodeName").and_then(Value::as_str);
    let pod = Some(format!("{}/{}", context.what.namespace, named.name));
    let placement = node.map(|node| Placement { node: node.to_owned(), pod });
    to_backend(
        nodes,
        context,
        path,
        request,
        &named,
        dialer::Target { host: ip.to_string(), port, placement },
    )
    .await
}

/// A finished pod still reports its last address, which may now belong to a pod in another namespace.
fn current_address(pod: &Value) -> Option<IpAddr> {
    let is_finished = matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
    pod["status"]["podIP"].as_str().filter(|_| !is_finished)?.parse().ok()
}

fn parse_port(text: &str) -> Result<u16, Status> {
    text.parse().map_err(|_| Status::bad_request(format!("invalid port {text:?}")))
}

fn default_port(pod: &Value, scheme: &str) -> u16 {
    first_container_port(pod).unwrap_or(if scheme == "https" { 443 } else { 80 })
}

fn first_container_port(pod: &Value) -> Option<u16> {
    let containers = pod.pointer("/spec/containers")?.as_array()?;
    let port = containers.iter().find_map(|c| c.pointer("/ports/0/containerPort")?.as_u64())?;
    u16::try_from(port).ok()
}

/// Proxies to a ready endpoint of a Service.
pub async fn service(
    nodes: &NodeClient,
    context: &Context,
    path: &str,
    request: Request<RequestBody>,
) -> Reply {
    let named = parse(&context.what.name)?;
    let service = get(context, "services", named.name).await?;
    let port_name = port_name(&service, named.port).ok_or_else(|| {
        Status::unavailable(format!("no service port {} found for service {:?}", named.port, named.name))
    })?;
    let to = endpoint(context, named.name, port_name).await?;
    to_backend(nodes, context, path, request, &named, to).await
}

/// Returns the name of the endpoint port for the port in a proxy URL. An integer is always the number of a
/// Service port. A name need not be in the Service, because manual endpoints can have other ports.
fn port_name<'a>(service: &'a Value, requested: &'a str) -> Option<&'a str> {
    let ports = &service["spec"]["ports"];
    let port = match requested.parse::<i64>() {
        Ok(number) => ports.as_array()?.iter().find(|port| port["port"] == number)?,
        Err(_) if requested.is_empty() => &ports[0],
        Err(_) => return Some(requested),
    };
    Some(port["name"].as_str().unwrap_or_default())
}

/// Returns a random ready endpoint that is a pod of the Service's namespace. Any other address would let the
/// author of an EndpointSlice send requests from the server's network.
async fn endpoint(context: &Context, service: &str, port_name: &str) -> Result<dialer::Target, Status> {
    let namespace = &context.what.namespace;
    let mut candidates = Vec::new();
    for slice in webhook::endpoint_slices(&context.registry, namespace, service, "").await? {
        let slice: Value = api::json::trusted::from_slice(&slice.json.bytes()).map_err(Status::internal)?;
        let ready = webhook::ready_endpoints(namespace, &slice, port_name).into_iter();
        candidates.extend(ready.filter_map(|to| Some((pod_at(namespace, &slice, &to.host)?.to_owned(), to))));
    }
    candidates.shuffle(&mut rand::rng());
    for (name, to) in candidates {
        match get(context, "pods", &name).await {
            Ok(pod) if has_address(&pod, &to.host) => return Ok(to),
            Err(status) if !status.is(Reason::NotFound) => return Err(status),
            Ok(_) | Err(_) => {}
        }
    }
    Err(Status::unavailable(format!("no endpoints available for service {service:?}")))
}

/// Returns the name of the pod in `namespace` that an EndpointSlice references for an address.
fn pod_at<'a>(namespace: &str, slice: &'a Value, address: &str) -> Option<&'a str> {
    let mut endpoints = slice["endpoints"].as_array()?.iter();
    let reference = &endpoints.find(|endpoint| endpoint["addresses"][0] == address)?["targetRef"];
    reference["name"].as_str().filter(|_| reference["namespace"] == namespace)
}

fn has_address(pod: &Value, address: &str) -> bool {
    let mut addresses = pod["status"]["podIPs"].as_array().into_iter().flatten();
    current_address(pod).is_some() && addresses.any(|entry| entry["ip"] == address)
}

/// Proxies to a node agent, or to another port of its node.
pub async fn node(nodes: &NodeClient, context: &Context, path: &str, request: Request<RequestBody>) -> Reply {
    let named = parse(&context.what.name)?;
    let address = node::locate(&context.registry, named.name).await?;
    if !named.port.is_empty() && named.port != address.port.to_string() {
        // A node's tunnel leads only to its agent and its pods, so the server connects directly.
        let to =
            dialer::Target { host: address.ip.to_string(), port: parse_port(named.port)?, placement: None };
        return to_backend(nodes, context, path, request, &named, to).await;
    }
    if let Some(redirect) = without_slash(context, &request) {
        return Ok(redirect);
    }
    let permit = nodes.admit(&address.node, &context.requester.caller).await?;
    let sender = nodes.connect(&address, Some(permit)).await.map_err(dial_error)?;
    forward(context, path, request, sender, &SocketAddr::new(address.ip, address.port).to_string()).await
}

async fn to_backend(
    nodes: &NodeClient,
    context: &Context,
    path: &str,
    request: Request<RequestBody>,
    named: &ProxyTarget<'_>,
    to: dialer::Target,
) -> Reply {
    if to.host.parse().ok().is_none_or(is_local) {
        return Err(Status::bad_request("address not allowed"));
    }
    if let Some(redirect) = without_slash(context, &request) {
        return Ok(redirect);
    }
    let node = to.placement.as_ref().map_or("", |placement| placement.node.as_str());
    let permit = nodes.admit(node, &context.requester.caller).await?;
    let sender = match named.scheme {
        "https" => nodes.connect_unverified(&to, permit).await,
        _ => nodes.connect_plain(&to, permit).await,
    };
    let sender = sender.map_err(dial_error)?;
    forward(context, path, request, sender, &to.authority()).await
}

/// Converts a dial error to upstream's proxy error message.
fn dial_error(why: Status) -> Status {
    let why = why.message.trim_start_matches("error dialing backend: ");
    Status::unavailable(format!("error trying to reach service: {why}"))
}

/// Whether an address is loopback, link-local (such as a cloud metadata service), unspecified or multicast.
/// No pod can have such an address.
fn is_local(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(v4) => v4.is_loopback() || v4.is_link_local() || v4.is_unspecified() || v4.is_multicast(),
        IpAddr::V6(v6) => {
            v6.is_loopback() || v6.is_unicast_link_local() || v6.is_unspecified() || v6.is_multicast()
        }
    }
}

/// Redirects a read of the proxy root to add a trailing slash, which relative links need.
fn without_slash(context: &Context, request: &Request<RequestBody>) -> Option<Response> {
    let path = &context.what.path;
    let reads = matches!(*request.method(), Method::GET | Method::HEAD);
    if !reads || !context.what.rest.is_empty() || path.ends_with('/') || tunnel::is_upgrade(request.headers())
    {
        return None;
    }
    let query = request.uri().query().map(|q| format!("?{q}")).unwrap_or_default();
    let mut response = reply::empty(301);
    response.headers_mut().insert(header::LOCATION, HeaderValue::from_str(&format!("{path}/{query}")).ok()?);
    Some(response)
}

/// Sends the request to `path` on the backend. The path is encoded and has no leading slash.
async fn forward(
    context: &Context,
    path: &str,
    request: Request<RequestBody>,
    mut sender: http_client::Sender,
    backend_host: &str,
) -> Reply {
    // Applications build URLs from the host, and compare it with the origin of a WebSocket.
    let requested = request.uri().authority().map(http::uri::Authority::as_str);
    let requested = requested.or_else(|| request.headers().get(header::HOST)?.to_str().ok());
    let host = &requested.unwrap_or(backend_host).to_owned();
    let query = request.uri().query().map(|q| format!("?{q}")).unwrap_or_default();
    let uri = format!("/{path}{query}");
    if tunnel::is_upgrade(request.headers()) {
        return tunnel::upgrade(context, request, sender, &uri, host).await;
    }
    let mut outgoing = tunnel::request(request.method().clone(), &uri, host)?;
    outgoing.headers_mut().extend(forwarding::request_headers(context, &request));
    *outgoing.body_mut() = request.into_body().map_err(BoxError::from).boxed_unsync();
    let backend_response = node::send(&mut sender, outgoing).await.map_err(dial_error)?;
    let (mut parts, body) = backend_response.into_parts();
    parts.headers = forwarding::response_headers(&parts.headers);
    let mut response = Response::from_parts(parts, body.map_err(BoxError::from).boxed_unsync());
    let Some(prefix) = prefix(context) else { return Ok(response) };
    let mount = links::Mount { prefix, client_host: host, backend_host };
    if let Some(to) = response.headers_mut().get_mut(header::LOCATION) {
        if let Some(within) = mount.rewrite(to.as_bytes()).and_then(|url| HeaderValue::try_from(url).ok()) {
            *to = within;
        }
    } else if links::is_page(response.headers()) {
        return links::rewritten(response, &mount).await;
    }
    Ok(response)
}

/// Returns the path prefix under which clients see the backend, without a trailing slash.
fn prefix(context: &Context) -> Option<&str> {
    let requested = &context.what.path;
    Some(requested.get(..requested.len().checked_sub(context.what.rest.len())?)?.trim_end_matches('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_carry_scheme_and_port() {
        let read = |text| parse(text).map(|n| format!("{}|{}|{}", n.scheme, n.name, n.port)).ok();
        assert_eq!(read("web").as_deref(), Some("|web|"));
        assert_eq!(read("web:80").as_deref(), Some("|web|80"));
        assert_eq!(read("https:web:tls").as_deref(), Some("https|web|tls"));
        assert_eq!(read("ftp:web:1"), None);
    }

    #[test]
    fn only_an_integer_must_be_a_port_of_the_service() {
        let service = serde_json::json!({"spec": {"ports": [{"name": "8080", "port": 80}]}});
        assert_eq!(
            ["", "80", "8080", "web"].map(|text| port_name(&service, text)),
            [Some("8080"), Some("8080"), None, Some("web")]
        );
        assert_eq!(["", "80"].map(|text| port_name(&Value::Null, text)), [Some(""), None]);
    }

    #[test]
    fn a_pod_without_ports_is_reached_on_the_port_of_the_scheme() {
        assert_eq!(["", "https"].map(|scheme| default_port(&Value::Null, scheme)), [80, 443]);
    }

    #[test]
    fn addresses_of_this_machine_are_refused() {
        for ip in ["127.0.0.1", "169.254.169.254", "::1", "fe80::1", "0.0.0.0", "::ffff:127.0.0.1"] {
            assert!(is_local(ip.parse().unwrap()), "{ip}");
        }
        assert!(!is_local("10.244.0.7".parse().unwrap()));
    }

    #[test]
    fn an_endpoint_must_be_a_pod_of_the_namespace_with_that_address() {
        let slice = serde_json::json!({"endpoints": [
            {"addresses": ["10.0.0.1"], "targetRef": {"namespace": "a", "name": "web"}},
            {"addresses": ["10.0.0.2"], "targetRef": {"namespace": "b", "name": "web"}},
            {"addresses": ["10.0.0.3"]},
        ]});
        let pods = ["10.0.0.1", "10.0.0.2", "10.0.0.3"].map(|address| pod_at("a", &slice, address));
        assert_eq!(pods, [Some("web"), None, None]);
        let status =
            serde_json::json!({"podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}]});
        let pod = serde_json::json!({"status": status});
        assert_eq!(["fd00::1", "10.0.0.3"].map(|address| has_address(&pod, address)), [true, false]);
    }

    #[test]
    fn a_finished_pod_has_no_address() {
        for (phase, has_address) in
            [("Pending", true), ("Running", true), ("Succeeded", false), ("Failed", false)]
        {
            let pod = serde_json::json!({"status": {"phase": phase, "podIP": "10.244.0.7"}});
            assert_eq!(current_address(&pod).is_some(), has_address, "{phase}");
        }
    }
}
