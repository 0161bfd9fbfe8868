//! The gRPC get and list verbs.

use api::Status;
use bytes::Bytes;
use fair_share::Permit;
use futures::{StreamExt as _, stream::BoxStream};
use http::Method;
use proto::objects as wire;
use registry::{ListOptions, Listed};

use super::{Call, aggregated, convert, pod_addresses::View, resource};
use crate::{
    aggregation,
    deadline::expiring,
    execute::{List, Output, Route},
    limits,
    query::Query,
    request::{self, Attributes},
    resource_metrics,
};

/// The response stream of a list.
type Chunks = BoxStream<'static, Result<wire::ListChunk, tonic::Status>>;

/// Reads one object or subresource.
pub async fn get(call: &Call, request: wire::GetRequest) -> Result<Bytes, Status> {
    let wire::GetRequest { resource, namespace, name, subresource, resource_version } = request;
    let what = Attributes::of("get", &convert::target(resource, namespace, name, subresource)?);
    let (what, version) = (&what, resource_version.as_str());
    let get = |route| async move {
        let json = match route {
            Route::Extension(server) => aggregated::get(call, server, what, version).await?,
            route => self::resource(route, what)?.get(version).await?,
        };
        Ok(Output::new(200, json))
    };
    Ok(call.execute(what, get).await?.0)
}

/// Reads a path that is not backed by the store: resource metrics, or an extension server's API.
pub async fn path(call: &Call, sent: &str) -> Result<Bytes, Status> {
    // Reject URL fragments, which would be authorized but not forwarded, so the executed request would differ
    // from the authorized one (invariant C2). For example, `boats/#a` would be authorized as one object, but
    // the extension server would return the whole collection.
    if sent.contains('#') || !sent.starts_with('/') {
        return Err(Status::bad_request("the path must start with a slash and must not contain a fragment"));
    }
    let (path, query) = sent.split_once('?').unwrap_or((sent, ""));
    let what =
        request::parse(&Method::GET, path, &Query::parse(query)).map_err(|_| Status::no_such_resource())?;
    let what = &what;
    let read = |route| async move {
        let json = match route {
            Route::Extension(_) if what.is_long_running() => {
                return Err(Status::bad_request("long-running requests are not supported by Read"));
            }
            Route::Extension(to) => {
                aggregation::get(&call.handler.aggregator, &call.requester, &to.backend, sent).await?
            }
            route => match (resource(route, what)?, what.group.as_str(), what.verb.as_str()) {
                (metrics, resource_metrics::GROUP, "get") => metrics.get("").await?,
                (metrics, resource_metrics::GROUP, "list") => resource_metrics::encode_list(
                    what,
                    &metrics.list(&ListOptions::default()).await?.listed.items,
                )?,
                _ => return Err(Status::bad_request("use Get or List to read stored objects")),
            },
        };
        Ok(Output::new(200, json))
    };
    Ok(Box::pin(call.execute(what, read)).await?.0)
}

/// Lists objects. Chunks are built lazily as the client reads them, and share their objects with the cache.
pub async fn list(call: &Call, request: wire::ListRequest) -> Result<Chunks, Status> {
    let requested = convert::scope(request.resource, request.namespace)?;
    let what = Attributes::of_many("list", &requested, &request.field_selector, &request.label_selector);
    let options = ListOptions {
        label_selector: request.label_selector,
        field_selector: request.field_selector,
        limit: usize::try_from(request.limit).unwrap_or(0),
        continue_token: request.r#continue,
        resource_version: request.resource_version,
        resource_version_match: request.resource_version_match,
    };
    let (what, options, metadata_only) = (&what, &options, request.metadata_only);
    let list = |route| async move {
        let view = View::of(what, metadata_only)?;
        let (chunks, memory) = match route {
            Route::Extension(server) => {
                let (head, items) = aggregated::list(call, server, what, options, metadata_only).await?;
                let memory =
                    call.handler.inflight.hold_list(&call.requester, items.iter().map(Bytes::len).sum())?;
                (chunks(head, items.into_iter()), memory)
            }
            route => {
                let List { listed, memory, .. } = resource(route, what)?.list(options).await?;
                (stored_chunks(listed, view), memory)
            }
        };
        Ok(Output::new(200, holding(chunks, memory)))
    };
    Ok(call.execute(what, list).await?.0)
}

/// Keeps `memory` until the chunks have been read, or until the request timeout.
fn holding(chunks: Chunks, memory: Option<Permit>) -> Chunks {
    let Some(memory) = memory else { return chunks };
    let timed_out = convert::failure(&Status::timeout("the list was not read in time"));
    expiring(tokio::time::Instant::now() + limits::REQUEST_TIMEOUT, memory, chunks, timed_out).boxed()
}

fn stored_chunks(listed: Listed, view: View) -> Chunks {
    let Listed { revision, continue_token, remaining, items } = listed;
    let head = wire::ListChunk {
        resource_version: revision.to_string(),
        r#continue: continue_token,
        remaining: remaining.and_then(|n| i64::try_from(n).ok()).unwrap_or(0),
        items: Vec::new(),
    };
    chunks(head, items.into_iter().map(move |item| view.project(&item.json.bytes())))
}

fn chunks(head: wire::ListChunk, items: impl Iterator<Item = Bytes> + Send + 'static) -> Chunks {
    let (mut head, mut items) = (Some(head), items.peekable());
    let chunks = std::iter::from_fn(move || {
        let mut chunk = match head.take() {
            Some(head) => head,
            None if items.peek().is_none() => return None,
            None => wire::ListChunk::default(),
        };
        fill(&mut chunk.items, &mut items);
        Some(Ok(chunk))
    });
    futures::stream::iter(chunks).boxed()
}

/// Fills a chunk up to its size limit, with at least one item.
fn fill(chunk: &mut Vec<Bytes>, items: &mut std::iter::Peekable<impl Iterator<Item = Bytes>>) {
    let mut size = 0;
    while let Some(item) = items.next_if(|i| size == 0 || size + i.len() <= limits::GRPC_CHUNK_BYTES) {
        size += item.len();
        chunk.push(item);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use registry::Encoded;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_unread_list_releases_its_memory_and_fails() {
        let budget = fair_share::Budget::fair(4);
        let list = || {
            let chunks = futures::stream::iter(vec![Ok(wire::ListChunk::default()); 3]).boxed();
            holding(chunks, budget.try_acquire(&fair_share::Tenant::Named("ann".into())))
        };
        assert_eq!(list().map(|chunk| chunk.is_ok()).collect::<Vec<_>>().await, [true; 3]);
        let unread = list();
        tokio::time::sleep(limits::REQUEST_TIMEOUT / 2).await;
        assert!(budget.is_in_use());
        tokio::time::sleep(limits::REQUEST_TIMEOUT).await;
        assert!(!budget.is_in_use());
        assert_eq!(unread.map(|chunk| chunk.is_ok()).collect::<Vec<_>>().await, [false]);
    }

    #[tokio::test]
    async fn a_list_is_cut_into_chunks_of_bounded_size() {
        let item = |n: usize| Arc::new(Encoded { revision: 1, ..Encoded::unstored(vec![b'x'; n]) });
        let half = limits::GRPC_CHUNK_BYTES / 2;
        let items = vec![item(half), item(half), item(1), item(3 * half), item(1)];
        let listed = Listed { revision: 7, continue_token: "c".into(), remaining: Some(2), items };
        let chunks: Vec<_> = stored_chunks(listed, View::Whole).map(Result::unwrap).collect().await;
        assert_eq!(chunks.iter().map(|c| c.items.len()).collect::<Vec<_>>(), [2, 1, 1, 1]);
        assert_eq!((chunks[0].resource_version.as_str(), chunks[1].resource_version.as_str()), ("7", ""));
    }
}
