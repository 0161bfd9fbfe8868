//! The REST watch verb: a stream of events over HTTP or WebSocket.

use std::{sync::Arc, time::Duration};

use api::{GroupVersionKind, Status, protobuf};
use bytes::{BufMut, Bytes, BytesMut};
use futures::{FutureExt as _, Stream, StreamExt, future::poll_immediate, stream};
use http::Request;
use registry::{Event, EventKind, Resource, WatchStream};
use serde_json::json;
use tonic::body::Body as RequestBody;

use super::{
    Handler, cbor,
    form::Form,
    frames::{FrameFormat, Frames},
    negotiate::{self, Encoding, Offer, Representation},
    options,
};
use crate::{
    context::Context,
    execute::Authorized,
    limits,
    reply::{self, BoxError, Reply},
    tables::IncludeObject,
    websocket,
};

/// Starts a watch.
pub async fn watch(
    handler: &Handler,
    authorized: &Authorized<'_>,
    context: &Context,
    wanted: Representation,
    request: Request<RequestBody>,
) -> Reply {
    let row = authorized.row();
    if wanted.encoding == Encoding::Yaml {
        // Even custom resources can be watched in protobuf, as metadata.
        return Err(negotiate::not_acceptable(Offer { protobuf: true, ..Offer::default() }, ";stream=watch"));
    }
    let options::Watch { options, from_now } = options::watch(&context.query)?;
    let lifetime = lifetime(context)?;
    let mut writer =
        Writer::new(Arc::clone(&handler.frames), context, row, wanted, options.send_initial_events)?;
    let events =
        authorized.watch(registry::WatchOptions { timeout: Some(lifetime), ..options }, from_now).await?;
    let (closing, revoked) = (context.lifecycle.closing.clone(), authorized.until_revoked());
    // Always end the watch without an error event, so that client-go resumes it, using its latest bearer
    // token, instead of relisting.
    let end = only_when_woken(async move {
        tokio::select! {
            () = tokio::time::sleep(lifetime) => {}
            () = closing.cancelled() => {}
            _ = revoked => {}
        }
    });
    if websocket::is_wanted(&context.headers) {
        let protocol =
            websocket::offered_subprotocols(&context.headers).into_iter().next().unwrap_or_default();
        let is_text = wanted.encoding == Encoding::Json;
        // A message has its own length, so it omits the prefix of a protobuf frame.
        let length_bytes = if wanted.encoding == Encoding::Protobuf { size_of::<u32>() } else { 0 };
        let messages = events.take_until(end).map(move |event| {
            let mut frame = BytesMut::new();
            writer.event(&mut frame, event);
            websocket::message(frame.freeze().slice(length_bytes..), is_text)
        });
        return websocket::send(context, request, &protocol, messages);
    }
    let media = match wanted.encoding {
        Encoding::Protobuf => protobuf::WATCH_MEDIA_TYPE,
        Encoding::Cbor => cbor::SEQUENCE_MEDIA_TYPE,
        Encoding::Json | Encoding::Yaml => reply::JSON,
    };
    Ok(reply::stream(media, frames(writer, events).take_until(end)))
}

/// Wraps a future so that it is polled only on its own wakeups, not on every wakeup of its task.
fn only_when_woken(future: impl Future<Output = ()> + Send) -> impl Future<Output = ()> + Send + Unpin {
    stream::FuturesUnordered::from_iter([future]).into_future().map(drop)
}

fn lifetime(context: &Context) -> Result<Duration, Status> {
    let requested = context.query.get("timeoutSeconds").unwrap_or_default();
    if !requested.is_empty() {
        let wrong =
            || Status::bad_request(format!("strconv.ParseInt: parsing {requested:?}: invalid syntax"));
        let seconds: i64 = requested.parse().map_err(|_| wrong())?;
        if seconds != 0 {
            return Ok(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)));
        }
    }
    let spread = uuid::Uuid::new_v4().as_u128() % u128::from(limits::WATCH_TIMEOUT_S);
    Ok(Duration::from_secs(limits::WATCH_TIMEOUT_S + u64::try_from(spread).unwrap_or(0)))
}

/// Batches ready events into frames of bounded size. A client that stops reading pins only one frame per
/// watch.
fn frames(writer: Writer, events: WatchStream) -> impl Stream<Item = Result<Bytes, BoxError>> + Send {
    stream::unfold((writer, events.fuse()), |(mut writer, mut events)| async move {
        let first = events.next().await?;
        let mut out = BytesMut::new();
        writer.event(&mut out, first);
        let mut count = 1;
        while count < limits::WATCH_BATCH_EVENTS
            && out.len() < limits::LIST_FRAME_BYTES
            && let Some(Some(event)) = poll_immediate(events.next()).await
        {
            writer.event(&mut out, event);
            count += 1;
        }
        Some((Ok(out.freeze()), (writer, events)))
    })
}

/// Writes the events of one watch.
struct Writer {
    frames: Arc<Frames>,
    kind: String,
    api_version: String,
    wanted: Representation,
    form: Form,
    /// The object encoder, if the watch uses protobuf.
    encoder: Option<protobuf::Encoder>,
    columns_sent: bool,
    /// Whether the watch is still sending its initial events. These bypass the shared cache of encoded
    /// events, because no other watcher is sending the same objects at the same time.
    is_initial: bool,
}

impl Writer {
    fn new(
        frames: Arc<Frames>,
        context: &Context,
        row: &Resource,
        wanted: Representation,
        is_initial: bool,
    ) -> Result<Self, Status> {
        let form = Form::new(context, row, wanted)?;
        let encoder = match (wanted.encoding, &form) {
            (Encoding::Protobuf, Form::Metadata(version)) => Some(protobuf::Encoder::partial(version)),
            (Encoding::Protobuf, _) => Some(protobuf::Encoder::new(&row.gvk()).map_err(Status::internal)?),
            (Encoding::Json | Encoding::Yaml | Encoding::Cbor, _) => None,
        };
        let (kind, api_version) = (row.kind.clone(), row.api_version());
        Ok(Self { frames, kind, api_version, wanted, form, encoder, columns_sent: false, is_initial })
    }

    fn event(&mut self, out: &mut BytesMut, event: Result<Event, Status>) {
        let event = match event {
            Ok(event) => event,
            Err(status) => return self.error(out, &status),
        };
        let kind = match event.kind {
            EventKind::Added => "ADDED",
            EventKind::Modified => "MODIFIED",
            EventKind::Deleted => "DELETED",
            EventKind::Bookmark | EventKind::InitialEventsEnd => "BOOKMARK",
        };
        self.is_initial &= event.kind == EventKind::Added;
        let with_columns = !std::mem::replace(&mut self.columns_sent, true);
        match &event.object {
            // Plain JSON only wraps the stored bytes, so it needs no caching.
            Some(object) if self.wanted.encoding == Encoding::Json && matches!(self.form, Form::Object) => {
                put_line(out, kind, &object.json.bytes());
            }
            Some(object) if self.is_initial => {
                out.put_slice(&self.frame(kind, &object.json.bytes(), with_columns))
            }
            Some(object) => {
                let build = || self.frame(kind, &object.json.bytes(), with_columns);
                out.put_slice(&self.frames.get(object, kind, self.frame_format(with_columns), build));
            }
            None => out.put_slice(&self.frame(kind, self.bookmark(&event).as_bytes(), with_columns)),
        }
    }

    fn frame_format(&self, with_columns: bool) -> FrameFormat {
        let Representation { encoding, shape, meta_version } = self.wanted;
        let (include, with_columns) = match &self.form {
            Form::Table(rows) => (rows.include, with_columns),
            Form::Object | Form::Item(_) | Form::Metadata(_) => (IncludeObject::Metadata, false),
        };
        FrameFormat { encoding, shape, meta_version, include, with_columns }
    }

    fn frame(&self, kind: &str, object: &[u8], with_columns: bool) -> Bytes {
        const JSON: &str = "the registry stores objects as JSON";
        if let Some(encoder) = &self.encoder {
            return protobuf::watch_event(kind, &encoder.body(object).expect(JSON)).into();
        }
        let mut rendered = Vec::with_capacity(object.len());
        match &self.form {
            Form::Table(rows) => {
                let table = rows.table(object, with_columns).expect(JSON);
                rendered.extend_from_slice(table.to_string().as_bytes());
            }
            form => form.put(&mut rendered, object, jiff::Timestamp::now()).expect(JSON),
        }
        self.wrap_in_event(kind, &rendered)
    }

    /// Wraps a JSON object in a JSON or CBOR watch event.
    fn wrap_in_event(&self, kind: &str, rendered: &[u8]) -> Bytes {
        if self.wanted.encoding == Encoding::Cbor {
            // Transcoding to CBOR can fail, because an object nested in a Table may exceed the JSON parser's
            // depth limit.
            let failed = |why| self.wrap_in_event("ERROR", &reply::status_json(&Status::internal(why)));
            return cbor::watch_event(kind, rendered).map_or_else(failed, Bytes::from);
        }
        let mut line = BytesMut::with_capacity(rendered.len() + 40);
        put_line(&mut line, kind, rendered);
        line.freeze()
    }

    fn bookmark(&self, event: &Event) -> String {
        let mut metadata = json!({"resourceVersion": event.revision.to_string()});
        if event.kind == EventKind::InitialEventsEnd {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        json!({"kind": self.kind, "apiVersion": self.api_version, "metadata": metadata}).to_string()
    }

    fn error(&self, out: &mut BytesMut, status: &Status) {
        let text = reply::status_json(status);
        if self.encoder.is_none() {
            return out.put_slice(&self.wrap_in_event("ERROR", &text));
        }
        let encoder = protobuf::Encoder::new(&GroupVersionKind::new("", "v1", "Status"));
        let body = encoder.and_then(|encoder| encoder.body(&text));
        out.put_slice(&protobuf::watch_event("ERROR", &body.expect("the table has the kind Status")));
    }
}

fn put_line(out: &mut BytesMut, kind: &str, object: &[u8]) {
    let parts = [b"{\"type\":\"".as_slice(), kind.as_bytes(), b"\",\"object\":", object, b"}\n"];
    out.reserve(parts.iter().map(|part| part.len()).sum());
    for part in parts {
        out.put_slice(part);
    }
}
