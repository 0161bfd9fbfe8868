//! Tests the gRPC client against the in-memory fake over a real connection.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use api::objects::Objects as _;
use futures::{Stream, StreamExt};
use k8s_openapi::api::core::v1::ConfigMap;
use proto::objects::objects_server::{Objects as Service, ObjectsServer};
use serde_json::json;
use tonic::{Request, Response, Streaming, transport::Endpoint};

use super::*;
use crate::{Client, fake, typed::resource_of};

struct Server(fake::Objects, Arc<ServerState>);

#[derive(Default)]
struct ServerState {
    is_stale: AtomicBool,
    streams: AtomicUsize,
    stopped: tokio::sync::Notify,
}

type RpcResult<T> = Result<Response<T>, tonic::Status>;

fn refused(status: Status) -> tonic::Status {
    let mut metadata = tonic::metadata::MetadataMap::new();
    let body = serde_json::to_vec(&status).unwrap();
    metadata.insert_bin("kontiki-status-bin", tonic::metadata::MetadataValue::from_bytes(&body));
    tonic::Status::with_metadata(tonic::Code::FailedPrecondition, status.message, metadata)
}

fn target(resource: Option<wire::Resource>, namespace: String, name: String, subresource: String) -> Target {
    let resource = resource.unwrap();
    let resource = api::GroupVersionResource::new(&resource.group, &resource.version, &resource.resource);
    Target::new(resource, &namespace, &name).subresource(&subresource)
}

fn options(manager: String) -> WriteOptions {
    WriteOptions { field_manager: manager, ..WriteOptions::default() }
}

fn object(outcome: Result<Bytes, Status>) -> RpcResult<wire::Object> {
    outcome.map(|body| Response::new(wire::Object { body })).map_err(refused)
}

/// Streams the responses of one watch. As on the real server, a watch that resumes with bookmarks starts with
/// a bookmark.
async fn responses(
    objects: fake::Objects,
    watch_id: u64,
    start: wire::WatchStart,
) -> futures::stream::BoxStream<'static, Result<wire::WatchResponse, tonic::Status>> {
    use api::objects::WatchEvent;
    let scope = target(start.resource, start.namespace, String::new(), String::new()).scope;
    let first = (start.bookmarks && !start.resource_version.is_empty())
        .then(|| Ok(WatchEvent::Bookmark { resource_version: String::new(), initial_events_end: false }));
    let options = WatchOptions {
        resource_version: start.resource_version,
        field_selector: start.field_selector,
        ..WatchOptions::default()
    };
    let events = match objects.watch(&scope, &options).await {
        Ok(events) => futures::stream::iter(first).chain(events).boxed(),
        Err(status) => futures::stream::iter([Err(status)]).boxed(),
    };
    let responses = events.map(move |event| {
        let (kind, object) = match event {
            Ok(WatchEvent::Added(body)) => (wire::watch_event::Type::Added, body),
            Ok(WatchEvent::Modified(body)) => (wire::watch_event::Type::Modified, body),
            Ok(WatchEvent::Deleted(body)) => (wire::watch_event::Type::Deleted, body),
            Ok(WatchEvent::Bookmark { .. }) => (wire::watch_event::Type::Bookmark, Bytes::new()),
            Err(status) => {
                let status = Bytes::from(serde_json::to_vec(&status).unwrap());
                return Ok(wire::WatchResponse { watch_id, events: vec![], ended: true, status });
            }
        };
        let event = wire::WatchEvent { r#type: kind.into(), object, ..Default::default() };
        Ok(wire::WatchResponse { watch_id, events: vec![event], ..Default::default() })
    });
    responses.boxed()
}

#[tonic::async_trait]
impl Service for Server {
    type ListStream = Pin<Box<dyn Stream<Item = Result<wire::ListChunk, tonic::Status>> + Send>>;
    type WatchStream = Pin<Box<dyn Stream<Item = Result<wire::WatchResponse, tonic::Status>> + Send>>;

    async fn discover(&self, _: Request<wire::DiscoverRequest>) -> RpcResult<wire::DiscoverResponse> {
        Err(tonic::Status::unimplemented("as a server that predates discovery"))
    }

    async fn get(&self, request: Request<wire::GetRequest>) -> RpcResult<wire::Object> {
        let r = request.into_inner();
        object(self.0.get(&target(r.resource, r.namespace, r.name, r.subresource)).await)
    }

    async fn read(&self, request: Request<wire::ReadRequest>) -> RpcResult<wire::Object> {
        object(self.0.read(&request.into_inner().path).await)
    }

    async fn list(&self, request: Request<wire::ListRequest>) -> RpcResult<Self::ListStream> {
        let r = request.into_inner();
        let scope = target(r.resource, r.namespace, String::new(), String::new()).scope;
        let options = ListOptions { label_selector: r.label_selector, ..ListOptions::default() };
        let list = self.0.list(&scope, &options).await.map_err(refused)?;
        let first = wire::ListChunk { resource_version: list.resource_version, ..Default::default() };
        let chunk = |item| wire::ListChunk { items: vec![item], ..Default::default() };
        let chunks = std::iter::once(first).chain(list.items.into_iter().map(chunk)).map(Ok);
        Ok(Response::new(futures::stream::iter(chunks.collect::<Vec<_>>()).boxed()))
    }

    async fn watch(&self, request: Request<Streaming<wire::WatchRequest>>) -> RpcResult<Self::WatchStream> {
        self.1.streams.fetch_add(1, Ordering::SeqCst);
        let (objects, state) = (self.0.clone(), self.1.clone());
        let watches = request.into_inner().filter_map(move |request| {
            let (objects, state) = (objects.clone(), state.clone());
            async move {
                let request = request.ok()?;
                match request.action? {
                    wire::watch_request::Action::Start(start) => {
                        Some(responses(objects, request.watch_id, start).await)
                    }
                    wire::watch_request::Action::Stop(_) => {
                        state.stopped.notify_one();
                        None
                    }
                }
            }
        });
        Ok(Response::new(watches.boxed().flatten_unordered(None).boxed()))
    }

    async fn create(&self, request: Request<wire::CreateRequest>) -> RpcResult<wire::Object> {
        let r = request.into_inner();
        let target = target(r.resource, r.namespace, r.name, r.subresource);
        object(self.0.create(&target, r.body, &options(r.field_manager)).await)
    }

    async fn update(&self, request: Request<wire::UpdateRequest>) -> RpcResult<wire::Object> {
        let r = request.into_inner();
        let target = target(r.resource, r.namespace, r.name, r.subresource);
        object(self.0.update(&target, r.body, &options(r.field_manager)).await)
    }

    async fn patch(&self, request: Request<wire::PatchRequest>) -> RpcResult<wire::Object> {
        let r = request.into_inner();
        assert_eq!(r.r#type(), wire::patch_request::Type::Merge);
        let target = target(r.resource, r.namespace, r.name, r.subresource);
        object(self.0.patch(&target, PatchType::Merge, r.body, &options(r.field_manager)).await)
    }

    async fn delete(&self, request: Request<wire::DeleteRequest>) -> RpcResult<wire::Object> {
        let r = request.into_inner();
        let target = target(r.resource, r.namespace, r.name, String::new());
        object(self.0.delete(&target, r.options, &WriteOptions::default()).await)
    }

    async fn delete_collection(
        &self,
        request: Request<wire::DeleteCollectionRequest>,
    ) -> RpcResult<wire::Object> {
        let r = request.into_inner();
        let scope = target(r.resource, r.namespace, String::new(), String::new()).scope;
        let all = ListOptions::default();
        let outcome = self.0.delete_collection(&scope, &all, r.options, &WriteOptions::default()).await;
        object(outcome.map(|()| Bytes::new()))
    }

    async fn batch(&self, request: Request<wire::BatchRequest>) -> RpcResult<wire::BatchResponse> {
        let mut outcomes = Vec::new();
        for write in request.into_inner().writes {
            let Some(wire::write::Request::Create(r)) = write.request else { panic!("only creations here") };
            let target = target(r.resource, r.namespace, r.name, r.subresource);
            let result = match self.0.create(&target, r.body, &options(r.field_manager)).await {
                Ok(body) => wire::outcome::Result::Object(body),
                Err(status) => wire::outcome::Result::Status(serde_json::to_vec(&status).unwrap().into()),
            };
            outcomes.push(wire::Outcome { result: Some(result) });
        }
        Ok(Response::new(wire::BatchResponse { outcomes }))
    }
}

/// Starts a server on a free port. Once marked stale, it rejects new calls and leaves open watches idle.
async fn serve(objects: &fake::Objects, state: Arc<ServerState>) -> Channel {
    let server = Server(objects.clone(), state.clone());
    let gate = move |request: Request<()>| {
        if !state.is_stale.load(Ordering::SeqCst) {
            return Ok(request);
        }
        let mut refusal = refused(Status::unavailable("stale"));
        refusal.metadata_mut().insert(status::NOT_READY_KEY, "true".parse().unwrap());
        Err(refusal)
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
    let service = ObjectsServer::with_interceptor(server, gate);
    tokio::spawn(tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming));
    Endpoint::from_shared(address).unwrap().connect_lazy()
}

fn config(name: &str) -> ConfigMap {
    serde_json::from_value(json!({"metadata": {"name": name, "namespace": "ns"}})).unwrap()
}

#[tokio::test]
async fn every_verb_round_trips() {
    let objects = fake::Objects::new();
    let channel = serve(&objects, Arc::default()).await;
    let client = Client::new(Arc::new(Remote::from_channel(channel)));
    let created = client.create_many(&[config("a"), config("b"), config("a")]).await.unwrap();
    assert!(created[0].is_ok() && created[1].is_ok() && created[2].as_ref().unwrap_err().is_already_exists());
    assert_eq!(client.namespaced::<ConfigMap>("ns").list().await.unwrap().len(), 2);
    let scope = Scope { resource: resource_of::<ConfigMap>(), namespace: String::new() };
    let from = |rv: &str| WatchOptions { resource_version: rv.into(), ..WatchOptions::default() };
    let mut events = client.objects().watch(&scope, &from("1")).await.unwrap();
    assert!(matches!(events.next().await, Some(Ok(api::objects::WatchEvent::Added(_)))));
    let mut a = client.namespaced::<ConfigMap>("ns").get("a").await.unwrap();
    a.data = Some([("k".to_owned(), "v".to_owned())].into());
    client.update(&a).await.unwrap();
    assert!(client.update(&a).await.unwrap_err().is_conflict());
    client.namespaced::<ConfigMap>("ns").merge("b", &json!({"data": {"k": "w"}})).await.unwrap();
    client.namespaced::<ConfigMap>("ns").delete("b").await.unwrap();
    let mut trace = String::new();
    for _ in 0..3 {
        trace.push(match events.next().await.unwrap().unwrap() {
            api::objects::WatchEvent::Modified(_) => 'M',
            api::objects::WatchEvent::Deleted(_) => 'D',
            other => panic!("{other:?}"),
        });
    }
    assert_eq!(trace, "MMD");
    assert!(client.namespaced::<ConfigMap>("ns").get("b").await.unwrap_err().is_not_found());
    let write = WriteOptions::default();
    client.objects().delete_collection(&scope, &ListOptions::default(), Bytes::new(), &write).await.unwrap();
    assert!(client.all::<ConfigMap>().list().await.unwrap().is_empty());
    objects.compact();
    let mut expired = client.objects().watch(&scope, &from("1")).await.unwrap();
    assert!(expired.next().await.unwrap().unwrap_err().is(api::Reason::Expired));
    assert!(expired.next().await.is_none());
}

#[tokio::test]
async fn calls_and_unsent_writes_fail_over_from_a_dead_server() {
    let objects = fake::Objects::new();
    let dead = {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        Endpoint::from_shared(format!("http://{}", listener.local_addr().unwrap())).unwrap().connect_lazy()
    };
    let channels = vec![dead, serve(&objects, Arc::default()).await];
    let remote = Remote::of(Endpoints::of_channels(channels));
    let client = Client::new(Arc::new(remote));
    client.create(&config("a")).await.unwrap();
    assert_eq!(client.namespaced::<ConfigMap>("ns").list().await.unwrap().len(), 1);
}

#[tokio::test]
async fn c7_write_failover_from_a_stale_server_also_moves_watches() {
    let (cut_off, current, state) =
        (fake::Objects::new(), fake::Objects::new(), Arc::<ServerState>::default());
    let channels = vec![serve(&cut_off, state.clone()).await, serve(&current, Arc::default()).await];
    let client = Client::new(Arc::new(Remote::of(Endpoints::of_channels(channels))));
    let scope = Scope { resource: resource_of::<ConfigMap>(), namespace: String::new() };
    let mut silent = client.objects().watch(&scope, &WatchOptions::default()).await.unwrap();
    state.is_stale.store(true, Ordering::SeqCst);
    client.create(&config("a")).await.unwrap();
    let end = tokio::time::timeout(limits::CALL_TIMEOUT, silent.next()).await.unwrap();
    assert_eq!(end.unwrap().unwrap_err(), status::failover_error());
    let mut resumed = client.objects().watch(&scope, &WatchOptions::default()).await.unwrap();
    assert!(matches!(resumed.next().await, Some(Ok(api::objects::WatchEvent::Added(_)))));
}

#[tokio::test(start_paused = true)]
async fn a_write_outlasts_a_hung_webhook_but_a_heartbeat_times_out_early() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", silent.local_addr().unwrap())).unwrap();
    let remote = Remote::of(Endpoints::of_channels(vec![endpoint.connect_lazy()]));
    let leases = api::GroupVersionResource::new("coordination.k8s.io", "v1", "leases");
    for (namespace, seconds) in [("kube-node-lease", 8), ("ns", 34)] {
        let (lease, begun) = (Target::new(leases.clone(), namespace, "a"), tokio::time::Instant::now());
        let result = remote.patch(&lease, PatchType::Merge, Bytes::new(), &WriteOptions::default()).await;
        assert!(result.unwrap_err().is(Reason::Timeout));
        assert_eq!(begun.elapsed().as_secs(), seconds);
    }
}

#[tokio::test]
async fn writes_and_watches_move_past_servers_that_cannot_write() {
    for refusal in [Status::unavailable("the store is out of space"), Status::timeout("the store is slow")] {
        let (failing, healthy) = (fake::Objects::new(), fake::Objects::new());
        failing.fail_writes(u32::MAX, refusal);
        let mut channels = Vec::new();
        // The failing server has two addresses, as the holder of the virtual IP does.
        for objects in [&failing, &failing, &healthy] {
            channels.push(serve(objects, Arc::default()).await);
        }
        let client = Client::new(Arc::new(Remote::of(Endpoints::of_channels(channels))));
        let scope = Scope { resource: resource_of::<ConfigMap>(), namespace: String::new() };
        let mut watch = client.objects().watch(&scope, &WatchOptions::default()).await.unwrap();
        for _ in 0..2 {
            client.create(&config("a")).await.unwrap_err();
            assert!(client.all::<ConfigMap>().list().await.unwrap().is_empty());
        }
        client.create(&config("a")).await.unwrap();
        assert_eq!(watch.next().await.unwrap().unwrap_err(), status::failover_error());
        assert_eq!(client.all::<ConfigMap>().list().await.unwrap().len(), 1);
    }
}

#[tokio::test]
async fn a_heartbeat_leaves_a_server_that_refuses_it_for_any_reason() {
    let lease = Target::new(
        api::GroupVersionResource::new("coordination.k8s.io", "v1", "leases"),
        "kube-node-lease",
        "a",
    );
    let (body, options) = (
        Bytes::from(r#"{"metadata": {"name": "a", "namespace": "kube-node-lease"}}"#),
        WriteOptions::default(),
    );
    for refusal in
        [Status::internal("the audit log is full"), Status::failure(Reason::Unauthorized, "expired")]
    {
        let (failing, healthy) = (fake::Objects::new(), fake::Objects::new());
        for objects in [&failing, &healthy] {
            objects.create(&lease, body.clone(), &options).await.unwrap();
        }
        failing.fail_writes(u32::MAX, refusal);
        let channels = vec![serve(&failing, Arc::default()).await, serve(&healthy, Arc::default()).await];
        let remote = Remote::of(Endpoints::of_channels(channels));
        for is_renewed in [false, true, true] {
            assert_eq!(
                remote.patch(&lease, PatchType::Merge, body.clone(), &options).await.is_ok(),
                is_renewed
            );
        }
    }
}

#[tokio::test]
async fn c7_a_watch_without_bookmarks_times_out() {
    let remote = Remote::from_channel(serve(&fake::Objects::new(), Arc::default()).await);
    let scope = Scope { resource: resource_of::<ConfigMap>(), namespace: String::new() };
    let options = WatchOptions { bookmarks: true, ..WatchOptions::default() };
    let mut silent = remote.watch(&scope, &options).await.unwrap();
    tokio::time::pause();
    let end = tokio::time::timeout(limits::WATCH_IDLE_TIMEOUT * 2, silent.next()).await.unwrap();
    assert!(end.unwrap().unwrap_err().message.contains("watch bookmark"));
}

/// A server with the ConfigMaps `a` and `b`.
struct Narrow {
    objects: fake::Objects,
    state: Arc<ServerState>,
    remote: Remote,
}

impl Narrow {
    async fn new() -> Self {
        let (objects, state) = (fake::Objects::new(), Arc::<ServerState>::default());
        let remote = Remote::from_channel(serve(&objects, state.clone()).await);
        Client::new(Arc::new(objects.clone())).create_many(&[config("a"), config("b")]).await.unwrap();
        Self { objects, state, remote }
    }

    /// Watches one object from the current revision and consumes the first bookmark.
    async fn watch(&self, name: &str) -> WatchStream {
        let scope = Scope { resource: resource_of::<ConfigMap>(), namespace: "ns".into() };
        let options = WatchOptions {
            field_selector: format!("metadata.name={name}"),
            resource_version: self.objects.revision().to_string(),
            bookmarks: true,
            ..WatchOptions::default()
        };
        let mut events = self.remote.watch(&scope, &options).await.unwrap();
        assert!(matches!(events.next().await, Some(Ok(api::objects::WatchEvent::Bookmark { .. }))));
        events
    }

    async fn set(&self, name: &str, value: String) {
        let client = Client::new(Arc::new(self.objects.clone()));
        client.namespaced::<ConfigMap>("ns").merge(name, &json!({"data": {"k": value}})).await.unwrap();
    }
}

fn value_of(event: api::objects::WatchEvent) -> String {
    let api::objects::WatchEvent::Modified(body) = event else { panic!("{event:?}") };
    serde_json::from_slice::<ConfigMap>(&body).unwrap().data.unwrap()["k"].trim().to_owned()
}

#[tokio::test]
async fn narrow_watches_share_a_stream_and_stop_one_by_one() {
    let rig = Narrow::new().await;
    let (a, mut b) = tokio::join!(rig.watch("a"), rig.watch("b"));
    rig.set("a", "for a".into()).await;
    drop(a);
    tokio::time::timeout(limits::CALL_TIMEOUT, rig.state.stopped.notified()).await.unwrap();
    rig.set("b", "for b".into()).await;
    assert_eq!(value_of(b.next().await.unwrap().unwrap()), "for b");
    assert_eq!(rig.state.streams.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_watch_that_is_not_read_ends_without_a_gap_and_blocks_no_other() {
    let rig = Narrow::new().await;
    let (mut a, mut b) = (rig.watch("a").await, rig.watch("b").await);
    for number in 0..6 {
        rig.set("a", format!("{number}{}", " ".repeat(limits::WATCH_INBOX_BYTES_MAX / 4))).await;
    }
    tokio::time::timeout(limits::CALL_TIMEOUT, rig.state.stopped.notified()).await.unwrap();
    rig.set("b", "for b".into()).await;
    assert_eq!(value_of(b.next().await.unwrap().unwrap()), "for b");
    for number in 0..4 {
        assert_eq!(value_of(a.next().await.unwrap().unwrap()), number.to_string());
    }
    assert!(a.next().await.unwrap().unwrap_err().message.contains("behind"));
    assert!(a.next().await.is_none());
}

#[tokio::test]
async fn c7_a_shared_stream_ends_with_all_its_watches_when_silent_or_left() {
    let rig = Narrow::new().await;
    let mut left = rig.watch("a").await;
    rig.remote.endpoints.failed(&rig.remote.endpoints.route(Access::Read), Fault::NotCurrent);
    let (mut a, mut b) = (rig.watch("a").await, rig.watch("b").await);
    assert_eq!(left.next().await.unwrap().unwrap_err(), status::failover_error());
    assert_eq!(rig.state.streams.load(Ordering::SeqCst), 2);
    tokio::time::pause();
    for silent in [&mut a, &mut b] {
        let end = tokio::time::timeout(limits::WATCH_IDLE_TIMEOUT * 2, silent.next()).await.unwrap();
        assert!(end.unwrap().unwrap_err().message.contains("watch bookmark"));
    }
}
