//! The gRPC API as JSON over HTTP, like etcd's gRPC gateway: `POST /v3/kv/range` with `{"key":"Zm9v"}`.
//!
//! Each request is converted to an in-process gRPC call, and the response is converted back, so the same
//! authorization and limits apply. Adding a method takes one table row. Bytes are base64, 64-bit numbers are
//! strings, and enums use their names. Fields may use proto (`range_end`) or JSON (`rangeEnd`) spelling. As
//! in etcd's gateway, unknown fields and enum names are ignored.
//!
//! Response streams are newline-delimited JSON: `{"result":{...}}` per message, or a final `{"error":{...}}`.
//! A streaming client concatenates its messages in the request body. Unlike etcd's gateway, this one does not
//! support WebSocket.

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};

use bytes::BytesMut;
use futures::{Stream, StreamExt, stream};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode, header};
use prost::Message;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde_json::json;
use serde_json::value::RawValue;
use tokio::time::{Instant, timeout_at};
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::{AsciiMetadataKey, AsciiMetadataValue, MetadataMap};
use tonic::service::{AxumBody, AxumRouter, Routes};
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo};
use tonic::{Code, Status, Streaming};
use tower::service_fn;

use crate::limits::{
    GATEWAY_BODY_TIMEOUT, GATEWAY_RESPONSE_BYTES_MAX, GRPC_OVERHEAD_BYTES, RESPONSE_STEP_BYTES,
};

/// A gateway route: (HTTP path, gRPC service, gRPC method).
pub type Row = (&'static str, &'static str, &'static str);

const KV: &str = "etcdserverpb.KV";
const WATCH: &str = "etcdserverpb.Watch";
const LEASE: &str = "etcdserverpb.Lease";
const CLUSTER: &str = "etcdserverpb.Cluster";
const MAINTENANCE: &str = "etcdserverpb.Maintenance";
const AUTH: &str = "etcdserverpb.Auth";
const LOCK: &str = "v3lockpb.Lock";
const ELECTION: &str = "v3electionpb.Election";

/// etcd's gateway routes. Some methods have two paths.
const ROWS: &[Row] = &[
    ("/v3/kv/range", KV, "Range"),
    ("/v3/kv/put", KV, "Put"),
    ("/v3/kv/deleterange", KV, "DeleteRange"),
    ("/v3/kv/txn", KV, "Txn"),
    ("/v3/kv/compaction", KV, "Compact"),
    ("/v3/watch", WATCH, "Watch"),
    ("/v3/lease/grant", LEASE, "LeaseGrant"),
    ("/v3/lease/revoke", LEASE, "LeaseRevoke"),
    ("/v3/kv/lease/revoke", LEASE, "LeaseRevoke"),
    ("/v3/lease/keepalive", LEASE, "LeaseKeepAlive"),
    ("/v3/lease/timetolive", LEASE, "LeaseTimeToLive"),
    ("/v3/kv/lease/timetolive", LEASE, "LeaseTimeToLive"),
    ("/v3/lease/leases", LEASE, "LeaseLeases"),
    ("/v3/kv/lease/leases", LEASE, "LeaseLeases"),
    ("/v3/cluster/member/add", CLUSTER, "MemberAdd"),
    ("/v3/cluster/member/remove", CLUSTER, "MemberRemove"),
    ("/v3/cluster/member/update", CLUSTER, "MemberUpdate"),
    ("/v3/cluster/member/list", CLUSTER, "MemberList"),
    ("/v3/cluster/member/promote", CLUSTER, "MemberPromote"),
    ("/v3/maintenance/alarm", MAINTENANCE, "Alarm"),
    ("/v3/maintenance/status", MAINTENANCE, "Status"),
    ("/v3/maintenance/defragment", MAINTENANCE, "Defragment"),
    ("/v3/maintenance/hash", MAINTENANCE, "Hash"),
    ("/v3/maintenance/hashkv", MAINTENANCE, "HashKV"),
    ("/v3/maintenance/snapshot", MAINTENANCE, "Snapshot"),
    ("/v3/maintenance/transfer-leadership", MAINTENANCE, "MoveLeader"),
    ("/v3/maintenance/downgrade", MAINTENANCE, "Downgrade"),
    ("/v3/auth/enable", AUTH, "AuthEnable"),
    ("/v3/auth/disable", AUTH, "AuthDisable"),
    ("/v3/auth/status", AUTH, "AuthStatus"),
    ("/v3/auth/authenticate", AUTH, "Authenticate"),
    ("/v3/auth/user/add", AUTH, "UserAdd"),
    ("/v3/auth/user/get", AUTH, "UserGet"),
    ("/v3/auth/user/list", AUTH, "UserList"),
    ("/v3/auth/user/delete", AUTH, "UserDelete"),
    ("/v3/auth/user/changepw", AUTH, "UserChangePassword"),
    ("/v3/auth/user/grant", AUTH, "UserGrantRole"),
    ("/v3/auth/user/revoke", AUTH, "UserRevokeRole"),
    ("/v3/auth/role/add", AUTH, "RoleAdd"),
    ("/v3/auth/role/get", AUTH, "RoleGet"),
    ("/v3/auth/role/list", AUTH, "RoleList"),
    ("/v3/auth/role/delete", AUTH, "RoleDelete"),
    ("/v3/auth/role/grant", AUTH, "RoleGrantPermission"),
    ("/v3/auth/role/revoke", AUTH, "RoleRevokePermission"),
    ("/v3/lock/lock", LOCK, "Lock"),
    ("/v3/lock/unlock", LOCK, "Unlock"),
    ("/v3/election/campaign", ELECTION, "Campaign"),
    ("/v3/election/proclaim", ELECTION, "Proclaim"),
    ("/v3/election/leader", ELECTION, "Leader"),
    ("/v3/election/observe", ELECTION, "Observe"),
    ("/v3/election/resign", ELECTION, "Resign"),
];

/// Path, service and method of every call that can be made with JSON.
pub fn json_paths() -> &'static [Row] {
    ROWS
}

/// Headers with this prefix become metadata of the gRPC call, as with etcd's gateway.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// Adds the gateway routes to a router that already serves the gRPC services.
pub fn add(router: AxumRouter, request_bytes_max: usize) -> AxumRouter {
    let services = Routes::from(router.clone());
    let not_found_service = service_fn(|_: Request<AxumBody>| async { Ok::<_, Infallible>(not_found()) });
    let router = router.route_service("/v3/{*path}", not_found_service);
    ROWS.iter().fold(router, |router, row| {
        let endpoint = Endpoint {
            row,
            services: services.clone(),
            // Allow for base64 expansion (4/3) and field names.
            body_bytes_max: 2 * request_bytes_max + GRPC_OVERHEAD_BYTES,
        };
        let endpoint = Arc::new(endpoint);
        let service = service_fn(move |request: Request<AxumBody>| {
            let endpoint = endpoint.clone();
            async move { Ok::<_, Infallible>(endpoint.serve(request).await) }
        });
        // The path that clients of etcd 3.3 use.
        let old = row.0.replacen("/v3/", "/v3beta/", 1);
        router.route_service(row.0, service.clone()).route_service(&old, service)
    })
}

fn method((_, service, name): &Row) -> MethodDescriptor {
    // The descriptors take a megabyte, and most members never receive a JSON request.
    static POOL: LazyLock<DescriptorPool> = LazyLock::new(crate::service::protocol);
    let service = POOL.get_service_by_name(service).expect("the table names services of the protocol");
    service.methods().find(|method| method.name() == *name).expect("the table names methods of the protocol")
}

/// The HTTP endpoint for one gRPC method.
struct Endpoint {
    row: &'static Row,
    services: Routes,
    body_bytes_max: usize,
}

impl Endpoint {
    async fn serve(&self, request: Request<AxumBody>) -> Response<AxumBody> {
        if request.method() != Method::POST {
            return method_not_allowed();
        }
        match self.call(request).await {
            Ok(response) => response,
            Err(status) => refusal(&status),
        }
    }

    async fn call(&self, request: Request<AxumBody>) -> Result<Response<AxumBody>, Status> {
        let (parts, body) = request.into_parts();
        let method = method(self.row);
        let mut reader = MessageReader::new(body, method.input(), self.body_bytes_max);
        let deadline = Instant::now() + GATEWAY_BODY_TIMEOUT;
        let first = timeout_at(deadline, reader.next());
        let first =
            first.await.map_err(|_| Status::deadline_exceeded("timed out reading the request body"))??;
        if method.is_client_streaming() {
            let messages = stream::iter(first).chain(reader.rest());
            return self.call_with(&method, parts, messages).await;
        }
        // An empty body is an empty message.
        let message = first.unwrap_or_else(|| DynamicMessage::new(method.input()));
        self.call_with(&method, parts, stream::iter([message])).await
    }

    async fn call_with(
        &self,
        method: &MethodDescriptor,
        parts: Parts,
        messages: impl Stream<Item = DynamicMessage> + Send + 'static,
    ) -> Result<Response<AxumBody>, Status> {
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        let path = path.parse().map_err(|_| Status::internal("the method has no path"))?;
        let mut client =
            Grpc::new(self.services.clone()).max_decoding_message_size(GATEWAY_RESPONSE_BYTES_MAX);
        client.ready().await.map_err(|_: Infallible| Status::internal("the services are unavailable"))?;
        let call = client.streaming(with_metadata(parts, messages), path, Dynamic(method.output())).await?;
        let mut responses = call.into_inner();
        if method.is_server_streaming() {
            return Ok(stream_response(responses).await);
        }
        let reply = responses.message().await?;
        let reply = reply.ok_or_else(|| Status::internal("the call returned no response"))?;
        let text = text(&reply)?;
        Ok(match text.len() > RESPONSE_STEP_BYTES {
            // Keep the gRPC call open so that its memory stays reserved until the response has been sent.
            true => respond(StatusCode::OK, bytes::Bytes::from_owner(WithCall(text, responses))),
            false => respond(StatusCode::OK, text),
        })
    }
}

/// A JSON response that keeps its gRPC call alive.
struct WithCall(
    String,
    #[expect(dead_code, reason = "held only to keep the call alive")] Streaming<DynamicMessage>,
);

impl AsRef<[u8]> for WithCall {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

/// Builds a gRPC request with metadata from the HTTP headers, notably the token.
fn with_metadata<S>(parts: Parts, messages: S) -> tonic::Request<S> {
    let mut metadata = MetadataMap::new();
    let mut add = |name: &str, value: &header::HeaderValue| {
        let name = name.parse::<AsciiMetadataKey>();
        if let (Ok(name), Ok(value)) = (name, AsciiMetadataValue::try_from(value.as_bytes())) {
            metadata.insert(name, value);
        }
    };
    for (name, value) in &parts.headers {
        if let Some(name) = name.as_str().strip_prefix(METADATA_PREFIX) {
            add(name, value);
        }
    }
    if let Some(token) = parts.headers.get(header::AUTHORIZATION) {
        add("token", token);
        add("authorization", token);
    }
    // As in etcd, mark the call so that the client certificate's name is ignored: a browser presents its
    // certificate on behalf of any web page.
    metadata.insert("grpcgateway-accept", AsciiMetadataValue::from_static("application/json"));
    let mut call = tonic::Request::from_parts(metadata, tonic::Extensions::new(), messages);
    if let Some(from) = parts.extensions.get::<TcpConnectInfo>() {
        call.extensions_mut().insert(from.clone());
    }
    if let Some(from) = parts.extensions.get::<TlsConnectInfo<TcpConnectInfo>>() {
        call.extensions_mut().insert(from.clone());
    }
    call
}

/// Reads a sequence of JSON messages from a request body.
struct MessageReader {
    body: futures::stream::BoxStream<'static, Result<bytes::Bytes, Status>>,
    buffer: BytesMut,
    /// Finds the end of the message in the buffer.
    scanner: JsonScanner,
    ended: bool,
    kind: MessageDescriptor,
    bytes_max: usize,
}

impl MessageReader {
    fn new(body: AxumBody, kind: MessageDescriptor, bytes_max: usize) -> Self {
        let broken = |_| Status::cancelled("the request body was interrupted");
        let body = body.into_data_stream().map(move |piece| piece.map_err(broken)).boxed();
        Self { body, buffer: BytesMut::new(), scanner: JsonScanner::default(), ended: false, kind, bytes_max }
    }

    /// The next message; `None` after the last.
    async fn next(&mut self) -> Result<Option<DynamicMessage>, Status> {
        let mut ends = None;
        loop {
            if let Some(message) = self.take()? {
                return Ok(Some(message));
            }
            if self.ended {
                return Ok(None);
            }
            if self.scanner.depth == 0 {
                // Only white space has arrived.
                self.buffer.clear();
                self.scanner = JsonScanner::default();
            }
            let piece = if self.buffer.is_empty() {
                self.body.next().await
            } else {
                // A partial message occupies memory, so apply a timeout to the remainder.
                let ends = *ends.get_or_insert_with(|| Instant::now() + GATEWAY_BODY_TIMEOUT);
                let late = |_| Status::deadline_exceeded("timed out reading the request body");
                timeout_at(ends, self.body.next()).await.map_err(late)?
            };
            match piece {
                Some(piece) => self.buffer.extend_from_slice(&piece?),
                None => self.ended = true,
            }
            if self.buffer.len() > self.bytes_max {
                return Err(crate::service::error::request_too_large());
            }
        }
    }

    /// Parses the message in the buffer, if it is complete.
    fn take(&mut self) -> Result<Option<DynamicMessage>, Status> {
        if !self.scanner.is_complete(&self.buffer) && !self.ended {
            return Ok(None);
        }
        let mut values = serde_json::Deserializer::from_slice(&self.buffer).into_iter::<&RawValue>();
        let message = match values.next() {
            None => return Ok(None),
            Some(Err(error)) => return Err(Status::invalid_argument(error.to_string())),
            Some(Ok(value)) => parse_message(&self.kind, value.get())?,
        };
        let used = values.byte_offset();
        drop(self.buffer.split_to(used));
        self.scanner = JsonScanner::default();
        Ok(Some(message))
    }

    /// Streams the remaining messages. Invalid input ends the stream.
    fn rest(self) -> impl Stream<Item = DynamicMessage> + Send {
        stream::unfold(self, |mut reader| async move {
            match reader.next().await {
                Ok(message) => message.map(|message| (message, reader)),
                Err(error) => {
                    tracing::debug!(%error, "JSON request stream ended early");
                    None
                }
            }
        })
    }
}

/// Incrementally finds the end of a JSON value. Reparsing after every chunk would take quadratic time.
#[derive(Default)]
struct JsonScanner {
    scanned: usize,
    depth: usize,
    in_text: bool,
    escaped: bool,
}

impl JsonScanner {
    /// Whether the buffer is ready to parse. It may still be invalid JSON.
    fn is_complete(&mut self, text: &[u8]) -> bool {
        for byte in &text[self.scanned..] {
            self.scanned += 1;
            match byte {
                _ if self.escaped => self.escaped = false,
                b'\\' if self.in_text => self.escaped = true,
                b'"' => self.in_text = !self.in_text,
                _ if self.in_text => {}
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => self.depth = self.depth.saturating_sub(1),
                byte if byte.is_ascii_whitespace() => continue,
                _ => {}
            }
            if self.depth == 0 {
                return true;
            }
        }
        false
    }
}

fn parse_message(kind: &MessageDescriptor, text: &str) -> Result<DynamicMessage, Status> {
    let mut from = serde_json::Deserializer::from_str(text);
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    DynamicMessage::deserialize_with_options(kind.clone(), &mut from, &options)
        .map_err(|error| Status::invalid_argument(error.to_string()))
}

fn text(message: &DynamicMessage) -> Result<String, Status> {
    let mut text = Vec::new();
    let options = SerializeOptions::new().use_proto_field_name(true);
    message
        .serialize_with_options(&mut serde_json::Serializer::new(&mut text), &options)
        .map_err(|error| Status::internal(error.to_string()))?;
    String::from_utf8(text).map_err(|error| Status::internal(error.to_string()))
}

/// Responds with one line per message. If the first message is an error, it determines the HTTP status.
async fn stream_response(mut responses: Streaming<DynamicMessage>) -> Response<AxumBody> {
    let first = responses.message().await.transpose();
    let status = match &first {
        Some(Err(status)) => http_status(status.code()),
        Some(Ok(_)) | None => StatusCode::OK,
    };
    let lines = stream::unfold(Some((Some(first), responses)), |state| async move {
        let (first, mut responses) = state?;
        let reply = match first {
            Some(first) => first?,
            None => responses.message().await.transpose()?,
        };
        Some(match reply.and_then(|reply| text(&reply)) {
            Ok(reply) => (format!("{{\"result\":{reply}}}\n"), Some((None, responses))),
            Err(status) => (last_line(&status), None),
        })
    });
    let body = AxumBody::from_stream(lines.map(Ok::<_, Infallible>));
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    response
}

fn last_line(status: &Status) -> String {
    let http = http_status(status.code());
    let error = json!({ "error": {
        "code": i32::from(status.code()),
        "grpc_code": i32::from(status.code()),
        "http_code": http.as_u16(),
        "message": status.message(),
        "http_status": http.canonical_reason().unwrap_or_default(),
    }});
    format!("{error}\n")
}

fn refusal(status: &Status) -> Response<AxumBody> {
    let code = i32::from(status.code());
    let body = json!({ "error": status.message(), "code": code, "message": status.message() });
    respond(http_status(status.code()), body.to_string())
}

fn method_not_allowed() -> Response<AxumBody> {
    let status = Status::unimplemented("Method Not Allowed");
    let mut response = refusal(&status);
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response.headers_mut().insert(header::ALLOW, header::HeaderValue::from_static("POST"));
    response
}

fn not_found() -> Response<AxumBody> {
    let mut response = Response::new(AxumBody::from("Not Found\n"));
    *response.status_mut() = StatusCode::NOT_FOUND;
    response
}

fn respond(status: StatusCode, body: impl Into<AxumBody>) -> Response<AxumBody> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    response
}

/// Maps a gRPC code to an HTTP status like etcd 3.6's gateway.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // 499 is the nonstandard status that proxies use for a client disconnect.
        Code::Cancelled => StatusCode::from_u16(499).expect("499 is a valid status code"),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// A codec for dynamic messages. Holds the descriptor of the response type.
#[derive(Clone)]
struct Dynamic(MessageDescriptor);

impl Codec for Dynamic {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, message: DynamicMessage, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode(into).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        let decoded = DynamicMessage::decode(self.0.clone(), from);
        decoded.map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(name: &str) -> MessageDescriptor {
        let pool = crate::service::protocol();
        pool.get_message_by_name(name).unwrap()
    }

    #[test]
    fn every_row_names_a_method() {
        let pool = crate::service::protocol();
        let mut named: Vec<_> = ROWS.iter().map(|row| method(row).full_name().to_owned()).collect();
        named.sort();
        named.dedup();
        let etcds = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
        let mut all: Vec<_> = etcds.map(|method| method.full_name().to_owned()).collect();
        // `RangeStream` has no JSON route, because etcd's gateway has none.
        all.retain(|name| name != "etcdserverpb.KV.RangeStream");
        all.sort();
        assert_eq!(named, all, "and every method of etcd has a row");
    }

    #[test]
    fn the_end_of_a_value_is_found_regardless_of_chunking() {
        for (whole, expected) in [
            (r#" {"a":["}",{"b\"}":1}]} {"#, Some(23)),
            (r#"{"a":"\\"}{}"#, Some(10)),
            ("{}", Some(2)),
            ("5 ", Some(1)),
            (r#"{"a":[{}"#, None),
            (r#"{"a}"#, None),
            (" \n", None),
        ] {
            for piece in [1, 3, whole.len()] {
                let mut scanner = JsonScanner::default();
                let mut ends = (0..=whole.len()).step_by(piece).chain([whole.len()]);
                let found = ends.any(|end| scanner.is_complete(&whole.as_bytes()[..end]));
                assert_eq!(found.then_some(scanner.scanned), expected, "{whole} by {piece}");
            }
        }
    }

    #[test]
    fn json_is_read_in_either_spelling_and_written_as_etcd_writes_it() {
        let compare = kind("etcdserverpb.Compare");
        let cases = [
            (
                r#"{"target":"MOD","mod_revision":"5","key":"Zm9v"}"#,
                r#"{"target":"MOD","key":"Zm9v","mod_revision":"5"}"#,
            ),
            (
                r#"{"target":2,"modRevision":5,"rangeEnd":"AA=="}"#,
                r#"{"target":"MOD","mod_revision":"5","range_end":"AA=="}"#,
            ),
            (r#"{"version":"0","nonsense":[1],"target":"NONE"}"#, r#"{"version":"0"}"#),
            ("{}", "{}"),
        ];
        for (given, expected) in cases {
            let written = text(&parse_message(&compare, given).unwrap()).unwrap();
            assert_eq!(written, expected, "{given}");
        }
        for wrong in [r#"{"key":5}"#, r#"{"key":"%"}"#, "[]", r#"{"version":"x"}"#] {
            assert_eq!(
                parse_message(&compare, wrong).map_err(|status| status.code()),
                Err(Code::InvalidArgument),
                "{wrong}"
            );
        }
        let deep = r#"{"success":[{"request_txn":"#.repeat(100) + "{}" + &"}]}".repeat(100);
        assert_eq!(
            parse_message(&kind("etcdserverpb.TxnRequest"), &deep).unwrap_err().code(),
            Code::InvalidArgument
        );
    }
}
