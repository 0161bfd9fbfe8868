//! Sends arbitrary bytes to every RPC of a running member, over gRPC and the JSON gateway.
//!
//! The first input byte selects the RPC, the second the protocol, and the rest is the request. The member is
//! a real single-member store with in-memory state and no network. Its clock is paused and auto-advances when
//! idle, so blocking lock and watch requests take no real time.
//!
//! State persists across inputs until the member is replaced. A failure may therefore depend on earlier
//! inputs; rerun the same mutations to reproduce it.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, Once, PoisonError};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use http_body_util::{BodyExt, Full};
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, MethodDescriptor,
    SerializeOptions, Value,
};
use store::engine::memory::MemoryEngine;
use store::{Dependencies, Listeners, Options, Server};
use tonic::codegen::http::{Request, StatusCode, header};
use tonic::service::Routes;
use tower::{ServiceExt, service_fn};

/// Number of inputs after which the member is replaced.
const INPUTS_MAX: u32 = 1000;
/// Timeout for streaming and blocking calls, in simulated time.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of body frames to read from a response.
const PIECES_MAX: usize = 100;
/// Maximum nesting of recursive messages in seeds.
const DEPTH_MAX: usize = 3;

/// All RPCs: etcd's, with their JSON gateway paths, and Kontiki's, including the peer RPCs.
static CALLS: LazyLock<Vec<(MethodDescriptor, Option<&'static str>)>> = LazyLock::new(|| {
    let pool = |descriptors| DescriptorPool::decode(descriptors).expect("the build has made them");
    let pools = [pool(proto::etcd::DESCRIPTORS), pool(proto::store::DESCRIPTORS)];
    let services = pools.iter().flat_map(DescriptorPool::services);
    let methods = services.flat_map(|service| service.methods().collect::<Vec<_>>());
    let paths = store::fuzzing::json_paths();
    let with_path = |method: MethodDescriptor| {
        let is_it = |(_, service, name): &&(&str, &str, &str)| {
            method.parent_service().full_name() == *service && method.name() == *name
        };
        let path = paths.iter().find(is_it).map(|(path, ..)| *path);
        (method, path)
    };
    methods.map(with_path).collect()
});

/// Whether any thread or task has panicked.
static PANICKED: AtomicBool = AtomicBool::new(false);
static LISTENING: Once = Once::new();

struct Member {
    runtime: tokio::runtime::Runtime,
    server: Server,
    inputs: u32,
    _scratch: tempfile::TempDir,
}

impl Member {
    fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .expect("a runtime can be built");
        let scratch = tempfile::tempdir().expect("the temporary directory is writable");
        let options = Options::single(scratch.path());
        let dependencies = Dependencies {
            engine: Some(Arc::new(MemoryEngine::new())),
            raft: raft::Environment {
                work: raft::Work::Inline,
                dial: refusing_channel,
                ..raft::Environment::default()
            },
            ..Dependencies::default()
        };
        let server = runtime.block_on(Server::start_with(options, Listeners::default(), dependencies));
        Self { runtime, server: server.expect("it starts"), inputs: 0, _scratch: scratch }
    }

    /// Sends a request and reads the response until it completes or times out.
    fn call(&self, request: Request<Full<Bytes>>) -> Option<StatusCode> {
        let is_of_members = request.uri().path().starts_with("/kontiki.store.v1.Members/");
        let routes = if is_of_members { self.server.peer_routes() } else { self.server.client_routes() };
        self.runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, reply(routes, request)).await.ok() })
    }
}

async fn reply(routes: Routes, request: Request<Full<Bytes>>) -> StatusCode {
    let Ok(response) = routes.oneshot(request).await;
    let (status, mut body) = (response.status(), response.into_body());
    for _ in 0..PIECES_MAX {
        if !matches!(body.frame().await, Some(Ok(_))) {
            break;
        }
    }
    status
}

/// Returns a channel that refuses all connections, because members added by fuzzed requests do not exist.
fn refusing_channel(endpoint: tonic::transport::Endpoint) -> tonic::transport::Channel {
    endpoint.connect_with_connector_lazy(service_fn(|_| async {
        Err::<hyper_util::rt::TokioIo<tokio::io::DuplexStream>, _>(io::Error::from(
            io::ErrorKind::ConnectionRefused,
        ))
    }))
}

/// Sends the input as a request.
pub fn run(input: &[u8]) {
    static MEMBER: Mutex<Option<Member>> = Mutex::new(None);
    LISTENING.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            PANICKED.store(true, Ordering::Relaxed);
            before(panic);
        }));
    });
    let [call, way, body @ ..] = input else { return };
    let (method, path) = &CALLS[usize::from(*call) % CALLS.len()];
    let mut place = MEMBER.lock().unwrap_or_else(PoisonError::into_inner);
    let member = place.get_or_insert_with(Member::start);
    let request = match path {
        Some(path) if way % 2 == 1 => json(path, body),
        _ => grpc(method, body),
    };
    member.call(request);
    let alive = member.call(Request::get("/livez").body(Full::default()).expect("it is a request"));
    assert_eq!(alive, Some(StatusCode::OK), "it goes on");
    assert!(!PANICKED.swap(false, Ordering::Relaxed), "something in it panicked");
    member.inputs += 1;
    if member.inputs == INPUTS_MAX {
        *place = None;
    }
}

fn grpc(method: &MethodDescriptor, message: &[u8]) -> Request<Full<Bytes>> {
    let mut body = BytesMut::with_capacity(5 + message.len());
    body.put_u8(0);
    body.put_u32(u32::try_from(message.len()).expect("inputs are short"));
    body.put_slice(message);
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let request =
        Request::post(path).header(header::CONTENT_TYPE, "application/grpc").header(header::TE, "trailers");
    request.body(Full::from(body.freeze())).expect("it is a request")
}

fn json(path: &str, body: &[u8]) -> Request<Full<Bytes>> {
    Request::post(path).body(Full::from(body.to_vec())).expect("it is a request")
}

/// Returns a request with every field set for each RPC and protocol.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (number, (method, path)) in (0_u8..).zip(CALLS.iter()) {
        let message = filled(&method.input(), DEPTH_MAX);
        seeds.push([&[number, 0], &message.encode_to_vec()[..]].concat());
        if path.is_some() {
            let mut text = vec![number, 1];
            let options = SerializeOptions::new().use_proto_field_name(true);
            let written =
                message.serialize_with_options(&mut serde_json::Serializer::new(&mut text), &options);
            written.expect("every message can be written");
            seeds.push(text);
        }
    }
    seeds
}

fn filled(kind: &MessageDescriptor, depth: usize) -> DynamicMessage {
    let mut message = DynamicMessage::new(kind.clone());
    for field in kind.fields() {
        if let Some(value) = value(&field, depth) {
            message.set_field(&field, value);
        }
    }
    message
}

/// Returns a sample value for a field, or `None` at the depth limit.
fn value(field: &FieldDescriptor, depth: usize) -> Option<Value> {
    let one = match field.kind() {
        Kind::Message(_) if depth == 0 => return None,
        Kind::Message(kind) => Value::Message(filled(&kind, depth - 1)),
        // Use the last value, because the first is the default.
        Kind::Enum(kind) => Value::EnumNumber(kind.values().last()?.number()),
        Kind::Bytes => Value::Bytes(Bytes::from_static(b"a")),
        Kind::String => Value::String("a".to_owned()),
        Kind::Bool => Value::Bool(true),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(1),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(1),
        Kind::Uint32 | Kind::Fixed32 => Value::U32(1),
        Kind::Uint64 | Kind::Fixed64 => Value::U64(1),
        Kind::Float => Value::F32(1.0),
        Kind::Double => Value::F64(1.0),
    };
    Some(match (field.is_map(), field.is_list()) {
        (true, _) => Value::Map([(MapKey::String("a".to_owned()), Value::String("a".to_owned()))].into()),
        (_, true) => Value::List(vec![one]),
        _ => one,
    })
}
