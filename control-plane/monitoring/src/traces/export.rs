//! Sends finished spans to a collector, as OTLP over HTTP with protobuf bodies.

use std::sync::Arc;

use http::{Request, header};
use http_client::{BoxError, Client, tls::Trust};
use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest,
    common::v1::InstrumentationScope,
    resource::v1::Resource,
    trace::v1::{ResourceSpans, ScopeSpans, Span},
};
use prost::Message as _;
use tokio::sync::mpsc;

use super::{Options, attribute, limits};

/// Starts the exporter thread, which exits when the returned sender is dropped.
pub(super) fn start(options: Options) -> mpsc::Sender<Span> {
    let (sender, spans) = mpsc::channel(limits::QUEUE_SPANS_MAX);
    // If the thread fails to start, the queue closes and spans are dropped. Do not log here: this runs inside
    // the subscriber.
    let _ = std::thread::Builder::new().name("traces".to_owned()).spawn(move || {
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(Box::pin(run(options, spans))),
            Err(why) => tracing::warn!(%why, "traces cannot be exported"),
        }
    });
    sender
}

async fn run(options: Options, mut spans: mpsc::Receiver<Span>) {
    let trust = if options.url.scheme_str() == Some("https") { Trust::system() } else { Trust::none() };
    let client = Client::builder(Arc::new(trust.anonymous())).build();
    let (mut batch, mut is_failing) = (Vec::new(), false);
    while spans.recv_many(&mut batch, limits::BATCH_SPANS_MAX).await > 0 {
        let is_full = batch.len() == limits::BATCH_SPANS_MAX;
        let sending = send(&client, &options, std::mem::take(&mut batch));
        let sent = tokio::time::timeout(limits::EXPORT_TIMEOUT, sending)
            .await
            .unwrap_or_else(|late| Err(late.into()));
        if let (Err(why), false) = (&sent, is_failing) {
            tracing::warn!(%why, "dropping traces until the collector accepts them again");
        }
        is_failing = sent.is_err();
        if !is_full || is_failing {
            tokio::time::sleep(limits::BATCH_PAUSE).await;
        }
    }
}

async fn send(client: &Client, options: &Options, spans: Vec<Span>) -> Result<(), BoxError> {
    let attributes = vec![attribute("service.name", options.service.clone())];
    let scope = InstrumentationScope { name: "kontiki".to_owned(), ..InstrumentationScope::default() };
    let resource_spans = vec![ResourceSpans {
        resource: Some(Resource { attributes, ..Resource::default() }),
        scope_spans: vec![ScopeSpans { scope: Some(scope), spans, ..ScopeSpans::default() }],
        ..ResourceSpans::default()
    }];
    let body = ExportTraceServiceRequest { resource_spans }.encode_to_vec();
    let request = Request::post(options.url.clone()).header(header::CONTENT_TYPE, "application/x-protobuf");
    let mut request = request.body(http_client::full(body.into()))?;
    request.headers_mut().extend(options.headers.clone());
    let code = client.request(request).await?.status();
    if code.is_success() { Ok(()) } else { Err(format!("status {code}").into()) }
}
