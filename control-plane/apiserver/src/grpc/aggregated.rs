//! gRPC verbs for resources of aggregated API servers. Each authorized action is translated into the
//! equivalent REST request.

use api::{GroupResource, Reason, Status};
use async_recursion::async_recursion as boxed;
use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, stream::BoxStream};
use http::{HeaderMap, HeaderValue, Method, header};
use http_body_util::BodyExt as _;
use proto::objects::{self as wire, patch_request::Type as Patch, watch_event::Type as Change};
use registry::{ListOptions, WatchOptions, WriteOptions};
use serde::Deserialize;
use serde_json::{Value, value::RawValue};
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::Call;
use crate::{
    aggregation::{self, ExtensionServer},
    limits,
    query::{self, Query},
    reply::{Body, JSON, status_json},
    request::{self, Attributes},
};

const METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";
const METADATA_LIST: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

/// The parts of the outgoing request that are not derived from its attributes.
struct OutgoingRequest {
    query: Query,
    accept: &'static str,
    content_type: &'static str,
    body: Bytes,
}

impl OutgoingRequest {
    /// Creates a JSON request, omitting parameters with empty values.
    fn new(parameters: &[(&str, &str)]) -> Self {
        let mut query = Query::default();
        for (key, value) in parameters.iter().filter(|(_, value)| !value.is_empty()) {
            query.push(key, *value);
        }
        Self { query, accept: JSON, content_type: JSON, body: Bytes::new() }
    }
}

/// Reads one object or subresource.
#[boxed]
pub async fn get(
    call: &Call,
    server: ExtensionServer,
    what: &Attributes,
    version: &str,
) -> Result<Bytes, Status> {
    let outgoing = OutgoingRequest::new(&[("resourceVersion", version)]);
    read(what, send(call, &server, what, outgoing).await?).await
}

/// Fetches one page and returns its list metadata and items.
#[boxed]
pub async fn list(
    call: &Call,
    server: ExtensionServer,
    what: &Attributes,
    options: &ListOptions,
    metadata_only: bool,
) -> Result<(wire::ListChunk, Vec<Bytes>), Status> {
    let limit = options.limit.to_string();
    let mut outgoing = OutgoingRequest::new(&[
        ("limit", value_if(options.limit > 0, &limit)),
        ("continue", &options.continue_token),
        ("resourceVersion", &options.resource_version),
        ("resourceVersionMatch", &options.resource_version_match),
    ]);
    outgoing.accept = if metadata_only { METADATA_LIST } else { JSON };
    let body = read(what, send(call, &server, what, outgoing).await?).await?;
    page(&body)
}

/// Sends a create, update, patch or delete to the aggregated API server. `patch` holds the patch type and the
/// force flag.
///
/// The leader's fencing token is checked before the write is sent. The extension server cannot enforce the
/// token transactionally, so a write that is in flight when leadership is lost may still succeed.
#[boxed]
pub async fn write(
    call: &Call,
    server: ExtensionServer,
    what: &Attributes,
    patch: Option<(Patch, bool)>,
    body: &Bytes,
    options: &WriteOptions,
) -> Result<Bytes, Status> {
    let mut outgoing = OutgoingRequest::new(&[
        ("dryRun", value_if(options.dry_run, "All")),
        ("fieldManager", value_if(!what.verb.starts_with("delete"), &options.field_manager)),
        ("force", value_if(patch == Some((Patch::Apply, true)), "true")),
    ]);
    outgoing.body = body.clone();
    outgoing.content_type = match patch.map(|(kind, _)| kind) {
        None => JSON,
        Some(Patch::Json) => "application/json-patch+json",
        Some(Patch::Merge) => "application/merge-patch+json",
        Some(Patch::Strategic) => "application/strategic-merge-patch+json",
        Some(Patch::Apply) => "application/apply-patch+yaml",
        Some(Patch::Unspecified) => {
            return Err(Status::bad_request("the request does not specify a patch type"));
        }
    };
    if let Some(fence) = &options.fence {
        call.handler.registry.check_fence(fence).await?;
    }
    let response = send(call, &server, what, outgoing).await?;
    if what.verb == "deletecollection" {
        // Discard the response, an unbounded list of all deleted objects.
        return Ok(status_json(&Status::success(&resource(what), "", "")).into());
    }
    read(what, response).await
}

/// Starts a watch.
#[boxed]
pub async fn watch(
    call: &Call,
    server: ExtensionServer,
    what: &Attributes,
    options: &WatchOptions,
    metadata_only: bool,
) -> Result<BoxStream<'static, Result<wire::WatchEvent, Status>>, Status> {
    let initial = options.send_initial_events;
    let mut outgoing = OutgoingRequest::new(&[
        ("watch", "true"),
        ("resourceVersion", &options.resource_version),
        ("allowWatchBookmarks", value_if(options.bookmarks || initial, "true")),
        ("sendInitialEvents", value_if(initial, "true")),
        ("resourceVersionMatch", value_if(initial, "NotOlderThan")),
    ]);
    outgoing.accept = if metadata_only { METADATA } else { JSON };
    let body = send(call, &server, what, outgoing).await?;
    Ok(Events::new(body, options).into_stream())
}

fn value_if(condition: bool, value: &str) -> &str {
    if condition { value } else { "" }
}

fn resource(what: &Attributes) -> GroupResource {
    GroupResource { group: what.group.clone(), resource: what.resource.clone() }
}

/// Sends the request and returns the response body on success.
async fn send(
    call: &Call,
    server: &ExtensionServer,
    what: &Attributes,
    outgoing: OutgoingRequest,
) -> Result<Body, Status> {
    let (method, uri) = request_line(what, outgoing.query)?;
    if !server.is_available {
        return Err(unavailable(what, "service unavailable"));
    }
    let mut headers = HeaderMap::new();
    headers.insert(header::ACCEPT, HeaderValue::from_static(outgoing.accept));
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(outgoing.content_type));
    let aggregator = &call.handler.aggregator;
    let sent =
        aggregation::call(aggregator, &call.requester, &server.backend, method, &uri, headers, outgoing.body);
    let response = tokio::time::timeout(limits::AGGREGATED_TIMEOUT, sent).await.map_err(|_| too_slow())?;
    let response =
        response.map_err(|why| unavailable(what, &format!("error trying to reach service: {why}")))?;
    let code = response.status();
    if code.is_success() {
        return Ok(response.into_body());
    }
    let body = read(what, response.into_body()).await?;
    Err(match api::json::from_slice::<Status>(&body) {
        Ok(status) if status.is(Reason::ServiceUnavailable) => unavailable(what, &status.message),
        Ok(status) => status,
        // Do not map a bare 404 to NotFound: only a `Status` body proves that the object does not exist.
        Err(_) => Status::internal(format!("the aggregated API server returned {code}")),
    })
}

async fn read(what: &Attributes, mut body: Body) -> Result<Bytes, Status> {
    let deadline = Instant::now() + limits::AGGREGATED_TIMEOUT;
    let mut whole = BytesMut::new();
    while let Some(frame) = tokio::time::timeout_at(deadline, body.frame()).await.map_err(|_| too_slow())? {
        let frame = frame.map_err(|why| unavailable(what, &format!("reading the response: {why}")))?;
        whole.extend_from_slice(&frame.into_data().unwrap_or_default());
        if whole.len() > limits::AGGREGATED_BODY_BYTES_MAX {
            return Err(Status::internal("the response from the aggregated API server is too large"));
        }
    }
    Ok(whole.freeze())
}

fn too_slow() -> Status {
    Status::timeout("the request to the aggregated API server timed out")
}

/// Returns a 503 whose details name the API group, so that clients know this server is not at fault.
fn unavailable(what: &Attributes, why: &str) -> Status {
    let mut status = Status::unavailable(why);
    let details = status.details.get_or_insert_default();
    (details.group, details.kind) = (what.group.clone(), what.resource.clone());
    status
}

/// Builds the HTTP method and URI for these attributes.
///
/// Invariant C2: when the extension server parses the URI, it must get exactly the attributes that were
/// authorized. An object name such as `../x` or a resource named `watch` would violate this.
fn request_line(what: &Attributes, mut query: Query) -> Result<(Method, String), Status> {
    let (method, is_collection) = match what.verb.as_str() {
        "list" | "watch" => (Method::GET, true),
        "deletecollection" => (Method::DELETE, true),
        "get" if !what.is_long_running() => (Method::GET, false),
        "create" if !what.is_long_running() => (Method::POST, false),
        "update" if !what.is_long_running() => (Method::PUT, false),
        "patch" if !what.is_long_running() => (Method::PATCH, false),
        "delete" => (Method::DELETE, false),
        verb => return Err(Status::method_not_allowed(&resource(what), verb)),
    };
    let segments: [&str; 7] = [
        &what.group,
        &what.version,
        value_if(!what.namespace.is_empty(), "namespaces"),
        &what.namespace,
        &what.resource,
        value_if(!is_collection, &what.name),
        &what.subresource,
    ];
    let segments: Vec<String> =
        segments.into_iter().filter(|one| !one.is_empty()).map(query::encode).collect();
    let path = format!("/apis/{}", segments.join("/"));
    for (key, selector) in [("fieldSelector", &what.field_selector), ("labelSelector", &what.label_selector)]
    {
        if !selector.is_empty() {
            query.push(key, selector.as_str());
        }
    }
    let parsed = request::parse(&method, &path, &query);
    if parsed != Ok(Attributes { path: path.clone(), ..what.clone() }) {
        return Err(Status::bad_request("the message cannot be expressed as a REST request"));
    }
    Ok((method, format!("{path}?{}", query.encode())))
}

fn page(body: &Bytes) -> Result<(wire::ListChunk, Vec<Bytes>), Status> {
    #[derive(Deserialize)]
    struct Page<'a> {
        kind: String,
        #[serde(default)]
        metadata: Value,
        #[serde(borrow)]
        items: Option<Vec<&'a RawValue>>,
    }
    // Check the kind, so that another object is not mistaken for an empty list.
    let page = api::json::from_slice::<Page<'_>>(body).ok().filter(|page| page.kind.ends_with("List"));
    let page = page.ok_or_else(|| Status::internal("the aggregated API server did not return a list"))?;
    let text = |field: &str| page.metadata[field].as_str().unwrap_or_default().to_owned();
    let head = wire::ListChunk {
        resource_version: text("resourceVersion"),
        r#continue: text("continue"),
        remaining: page.metadata["remainingItemCount"].as_i64().unwrap_or(0),
        items: Vec::new(),
    };
    Ok((head, page.items.iter().flatten().map(|item| body.slice_ref(item.get().as_bytes())).collect()))
}

/// A stream of watch events, decoded from newline-delimited JSON.
struct Events {
    body: Body,
    buffer: BytesMut,
    /// The length of the buffer prefix already searched for a newline.
    searched: usize,
    /// The resource version to resume from. Empty during the initial events, which are unordered.
    position: String,
    /// The timer for synthetic bookmarks. Clients treat a watch without bookmarks as stuck, and not every
    /// extension server sends them.
    bookmarks: Option<Interval>,
}

impl Events {
    fn new(body: Body, options: &WatchOptions) -> Self {
        let resumes = !options.send_initial_events && options.resource_version != "0";
        let bookmarks = options.bookmarks.then(|| {
            let mut ticks = tokio::time::interval(limits::AGGREGATED_BOOKMARK_PERIOD);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        });
        let position = value_if(resumes, &options.resource_version).to_owned();
        Self { body, buffer: BytesMut::new(), searched: 0, position, bookmarks }
    }

    fn into_stream(self) -> BoxStream<'static, Result<wire::WatchEvent, Status>> {
        let events = futures::stream::unfold(self, |mut events| async move {
            let event = events.receive().await?;
            Some((event, events))
        });
        // Limit the watch's lifetime. This server generates bookmarks itself, so the client would never
        // notice a dead connection to the extension server.
        events.take_until(tokio::time::sleep(limits::AGGREGATED_WATCH_LIFETIME)).boxed()
    }

    async fn receive(&mut self) -> Option<Result<wire::WatchEvent, Status>> {
        loop {
            if let Some(end) = self.buffer[self.searched..].iter().position(|byte| *byte == b'\n') {
                let line = self.buffer.split_to(std::mem::take(&mut self.searched) + end + 1).freeze();
                if line.trim_ascii().is_empty() {
                    continue;
                }
                return Some(self.decode(&line));
            }
            self.searched = self.buffer.len();
            if self.searched > limits::AGGREGATED_BODY_BYTES_MAX {
                return Some(Err(Status::internal("aggregated API server watch event is too large")));
            }
            let tick = futures::future::OptionFuture::from(self.bookmarks.as_mut().map(|ticks| ticks.tick()));
            let frame = tokio::select! {
                biased;
                Some(_) = tick => None,
                frame = self.body.frame() => Some(frame?.ok()?),
            };
            match frame {
                Some(frame) => self.buffer.extend_from_slice(&frame.into_data().unwrap_or_default()),
                None => return Some(Ok(bookmark(self.position.clone(), false))),
            }
        }
    }

    fn decode(&mut self, line: &Bytes) -> Result<wire::WatchEvent, Status> {
        #[derive(Deserialize)]
        struct Line<'a> {
            r#type: String,
            #[serde(borrow)]
            object: &'a RawValue,
        }
        #[derive(Deserialize)]
        struct Head {
            metadata: Value,
        }
        let wrong = |why: serde_json::Error| {
            Status::internal(format!("invalid watch event from the aggregated API server: {why}"))
        };
        let Line { r#type: kind, object } = api::json::from_slice(line).map_err(wrong)?;
        let change = match kind.as_str() {
            "ADDED" => Change::Added,
            "MODIFIED" => Change::Modified,
            "DELETED" => Change::Deleted,
            "BOOKMARK" => Change::Bookmark,
            _ => return Err(api::json::from_str::<Status>(object.get()).map_err(wrong)?),
        };
        let Head { metadata } = api::json::from_str(object.get()).map_err(wrong)?;
        if change == Change::Bookmark || !self.position.is_empty() {
            self.position = metadata["resourceVersion"].as_str().unwrap_or_default().to_owned();
        }
        if change == Change::Bookmark {
            return Ok(bookmark(
                self.position.clone(),
                metadata["annotations"]["k8s.io/initial-events-end"] == "true",
            ));
        }
        let object = line.slice_ref(object.get().as_bytes());
        Ok(wire::WatchEvent { r#type: change.into(), object, ..wire::WatchEvent::default() })
    }
}

fn bookmark(resource_version: String, initial_events_end: bool) -> wire::WatchEvent {
    wire::WatchEvent {
        r#type: Change::Bookmark.into(),
        object: Bytes::new(),
        resource_version,
        initial_events_end,
    }
}

#[cfg(test)]
mod tests {
    use api::{GroupVersionResource, objects::Target};

    use super::*;
    use crate::reply::{self, BoxError};

    #[test]
    fn c2_only_what_parses_back_into_the_authorized_attributes_is_sent() {
        let uri = |verb: &str, resource: &str, namespace: &str, name: &str, subresource: &str| {
            let target = Target::new(GroupVersionResource::new("a.io", "v1", resource), namespace, name);
            let what = Attributes::of(verb, &target.subresource(subresource));
            request_line(&what, Query::default()).ok().map(|(_, uri)| uri)
        };
        assert_eq!(
            uri("get", "boats", "n", "a?b", "status").unwrap(),
            "/apis/a.io/v1/namespaces/n/boats/a%3Fb/status?"
        );
        for (verb, resource, namespace, name, subresource) in [
            ("get", "boats", "n", "../ships/a", ""),
            ("get", "boats", "..", "a", ""),
            ("get", "boats", "n", "", ""),
            ("get", "boats", "n", "", "a"),
            ("get", "watch", "", "ships", ""),
            ("get", "namespaces", "", "n", "ships"),
            ("get", "boats", "n", "a", "proxy"),
            ("delete", "boats", "n", "", ""),
        ] {
            assert_eq!(uri(verb, resource, namespace, name, subresource), None, "{verb} {resource} {name}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_quiet_watch_gets_bookmarks_at_its_last_event() {
        let pieces = [r#"{"type":"ADDED","object":{"meta"#, "data\":{\"resourceVersion\":\"7\"}}}\n"];
        let pieces = futures::stream::iter(pieces.map(|piece| Ok::<_, BoxError>(Bytes::from(piece))));
        let body = reply::stream(JSON, pieces.chain(futures::stream::pending())).into_body();
        let options =
            WatchOptions { resource_version: "5".into(), bookmarks: true, ..WatchOptions::default() };
        let events: Vec<_> = Events::new(body, &options).into_stream().map(Result::unwrap).collect().await;
        let seen: Vec<_> =
            events.iter().map(|event| (event.r#type(), event.resource_version.as_str())).collect();
        assert!(seen.contains(&(Change::Added, "")));
        assert_eq!(seen.last(), Some(&(Change::Bookmark, "7")));
    }
}
