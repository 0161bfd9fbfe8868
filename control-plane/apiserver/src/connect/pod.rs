//! The pod `log`, `exec`, `attach` and `portforward` subresources.

use api::{Status, meta, status::Cause};
use http::{Method, Request};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::Value;
use tonic::body::Body as RequestBody;

use super::{
    admission::Admitted,
    container, get,
    node::{self, NodeClient},
    tunnel,
};
use crate::{
    context::Context,
    limits,
    query::{self, Query},
    reply::{self, BoxError, Reply},
    websocket,
};

fn node_of(pod: &Value) -> &str {
    pod.pointer("/spec/nodeName").and_then(Value::as_str).unwrap_or_default()
}

fn path(kind: &str, pod: &Value, container: Option<&str>) -> String {
    let segments = [Some(meta::namespace(pod)), Some(meta::name(pod)), container];
    let encoded = segments.into_iter().flatten().map(query::encode).collect::<Vec<_>>();
    format!("/{kind}/{}", encoded.join("/"))
}

/// Serves `pods/log`, as text or as WebSocket messages.
pub async fn log(nodes: &NodeClient, context: &Context, request: Request<RequestBody>) -> Reply {
    let params = &context.query;
    let query = log_query(&context.what.name, params)?;
    let pod = get(context, "pods", &context.what.name).await?;
    let container = container::choose(&pod, params.get("container").unwrap_or_default())?;
    if node_of(&pod).is_empty() {
        return Ok(reply::empty(204));
    }
    let address = node::locate(&context.registry, node_of(&pod)).await?;
    let uri = format!("{}?{}", path("containerLogs", &pod, Some(&container)), query.encode());
    let permit = nodes.admit(&address.node, &context.requester.caller).await?;
    let mut sender = match params.flag("insecureSkipTLSVerifyBackend") {
        true => nodes.connect_insecure(&address, permit).await?,
        // A followed log can be silent for hours. The tunnel's pings keep a TCP proxy from closing it.
        false if params.flag("follow") => nodes.connect(&address, Some(permit)).await?,
        false => nodes.connect_bulk(&address, permit).await?,
    };
    let outgoing = tunnel::request(Method::GET, &uri, &address.ip.to_string())?;
    let result = node::send(&mut sender, outgoing).await?;
    if !result.status().is_success() {
        return Err(failure(result).await);
    }
    if websocket::is_wanted(&context.headers) {
        return websocket::send_bytes(context, request, result.into_body().into_data_stream());
    }
    let body = result.into_body().map_err(BoxError::from).boxed_unsync();
    let mut response = reply::text(200, "");
    *response.body_mut() = body;
    Ok(response)
}

fn log_query(pod: &str, params: &Query) -> Result<Query, Status> {
    let mut query = Query::default();
    for flag in ["follow", "previous", "timestamps"] {
        if params.flag(flag) {
            query.push(flag, "true");
        }
    }
    let mut causes = Vec::new();
    for (number, min) in [("tailLines", 0), ("limitBytes", 1), ("sinceSeconds", 1)] {
        if let Some(text) = params.get(number).filter(|t| !t.is_empty()) {
            let value: i64 = text
                .parse()
                .map_err(|_| Status::bad_request(format!("{number}: Invalid value: {text:?}")))?;
            if value < min {
                causes.push(Cause::invalid(
                    number,
                    &value.into(),
                    &format!("must be greater than or equal to {min}"),
                ));
            }
            query.push(number, value.to_string());
        }
    }
    if let Some(time) = params.get("sinceTime").filter(|time| !time.is_empty()) {
        query.push("sinceTime", time);
    }
    // Selecting a stream is an alpha feature of Kubernetes.
    if params.get("stream").is_some() {
        causes.push(Cause::forbidden("stream", "may not be specified"));
    }
    if query.get("sinceTime").is_some() && query.get("sinceSeconds").is_some() {
        causes.push(Cause::forbidden("", "at most one of `sinceTime` or `sinceSeconds` may be specified"));
    }
    if causes.is_empty() { Ok(query) } else { Err(Status::invalid("", "PodLogOptions", pod, causes)) }
}

/// Converts a node agent's error response to the corresponding `Status`.
async fn failure(response: http::Response<Incoming>) -> Status {
    let code = response.status().as_u16();
    let body = http_client::read(response.into_body(), limits::NODE_RESPONSE_BYTES_MAX).await;
    let text = body.map(|b| String::from_utf8_lossy(&b).trim().to_owned()).unwrap_or_default();
    if let Some(status) = tunnel::error_status(&text) {
        return status;
    }
    match code {
        400 => Status::bad_request(text),
        404 => Status::failure(api::Reason::NotFound, text),
        401 | 403 => Status::internal(format!("the node rejected the API server's credentials: {text}")),
        500 => Status::internal(text),
        _ => Status::internal(format!("the node returned {code}: {text}")),
    }
}

/// Serves `pods/exec`, `pods/attach` and `pods/portforward`.
pub async fn stream(
    nodes: &NodeClient,
    context: &Context,
    options: &Admitted,
    request: Request<RequestBody>,
) -> Reply {
    let pod = get(context, "pods", &context.what.name).await?;
    let subresource = context.what.subresource.as_str();
    let (path, query) = match subresource {
        "portforward" => (path("portForward", &pod, None), forward_query(options)),
        kind => {
            let container = container::choose(&pod, &options.container)?;
            (path(kind, &pod, Some(&container)), exec_query(options, kind == "exec")?)
        }
    };
    if node_of(&pod).is_empty() {
        return Err(Status::bad_request(format!("pod {} does not have a host assigned", meta::name(&pod))));
    }
    let address = node::locate(&context.registry, node_of(&pod)).await?;
    let permit = nodes.admit(&address.node, &context.requester.caller).await?;
    let sender = nodes.connect_bulk(&address, permit).await?;
    let uri = format!("{path}?{}", query.encode());
    tunnel::upgrade(context, request, sender, &uri, &address.ip.to_string()).await
}

fn forward_query(options: &Admitted) -> Query {
    let mut query = Query::default();
    for port in &options.ports {
        query.push("port", port.to_string());
    }
    query
}

fn exec_query(options: &Admitted, exec: bool) -> Result<Query, Status> {
    let Admitted { stdin, stdout, stderr, tty, .. } = *options;
    let mut query = Query::default();
    for (name, is_set) in [("input", stdin), ("output", stdout), ("error", stderr), ("tty", tty)] {
        if is_set {
            query.push(name, "1");
        }
    }
    if !(stdin || stdout || stderr) {
        return Err(Status::bad_request("you must specify at least 1 of stdin, stdout, stderr"));
    }
    if exec {
        if options.command.is_empty() {
            return Err(Status::bad_request("you must specify at least 1 command for the container"));
        }
        for word in &options.command {
            query.push("command", word);
        }
    }
    Ok(query)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn queries_are_translated_for_the_agent() {
        let exec = |options: Value| exec_query(&serde_json::from_value(options).unwrap(), true);
        assert_eq!(
            exec(json!({"command": ["sh", "-c"], "stdin": true, "stdout": true, "tty": true}))
                .unwrap()
                .encode(),
            "input=1&output=1&tty=1&command=sh&command=-c"
        );
        assert!(exec(json!({"command": ["sh"]})).is_err());
        assert!(exec(json!({"stdout": true})).is_err());
        let log = Query::parse("follow=true&tailLines=5&previous=false&container=c");
        assert_eq!(log_query("p", &log).unwrap().encode(), "follow=true&tailLines=5");
        for (query, code) in [
            ("tailLines=-1", 422),
            ("limitBytes=0", 422),
            ("sinceSeconds=0", 422),
            ("sinceSeconds=1&sinceTime=a", 422),
            ("stream=Stdout", 422),
            ("tailLines=a", 400),
        ] {
            assert_eq!(
                log_query("p", &Query::parse(query)).err().map(|status| status.code),
                Some(code),
                "{query}"
            );
        }
    }
}
