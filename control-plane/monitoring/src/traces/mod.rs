//! API request tracing: a `tracing` layer that exports the API server's spans over OTLP.
//!
//! Sampling is decided once per request at its root span, which starts after authentication. The sampled flag
//! in `traceparent` is honored for administrators and `system:monitoring`. For other users, the header only
//! supplies the IDs and sampling is random.

mod export;
mod limits;

use std::{collections::BTreeMap, fmt::Debug, sync::OnceLock};

use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use opentelemetry_proto::tonic::{
    common::v1::{AnyValue, KeyValue, any_value::Value},
    trace::v1::{Span, Status, span::SpanKind, status::StatusCode},
};
use tokio::sync::mpsc;
use tracing::{
    Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
    span::{Attributes, Id, Record},
};
use tracing_subscriber::{Layer, filter::filter_fn, layer::Context, registry::LookupSpan};

/// The `tracing` targets whose spans are exported: the API server's spans, and the spans for time spent
/// waiting in the in-process store.
const TARGETS: [&str; 2] = ["kontiki::trace", "kontiki_store::metrics::request_context"];

/// The trace collector and sampling options.
#[derive(Clone)]
pub struct Options {
    url: Uri,
    headers: HeaderMap,
    service: String,
    /// The fraction of requests that are randomly sampled.
    ratio: f64,
}

impl Options {
    /// Reads the OpenTelemetry environment variables through `variable`. Returns `None` if no collector is
    /// configured.
    ///
    /// ```
    /// # use kontiki_monitoring::traces;
    /// let options = traces::Options::from_variables(&|name| std::env::var(name).ok());
    /// ```
    pub fn from_variables(variable: &dyn Fn(&str) -> Option<String>) -> Result<Option<Self>, api::Invalid> {
        let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
        let general =
            || Some(format!("{}/v1/traces", variable("OTEL_EXPORTER_OTLP_ENDPOINT")?.trim_end_matches('/')));
        let Some(url) = variable("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").or_else(general) else {
            return Ok(None);
        };
        let url = url.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
        let url = url.ok_or("the OTLP endpoint is not an http or https URL")?;
        let ratio = variable("OTEL_TRACES_SAMPLER_ARG").map_or(Some(0.01), |text| text.parse::<f64>().ok());
        let ratio = ratio
            .filter(|ratio| (0.0..=1.0).contains(ratio))
            .ok_or("OTEL_TRACES_SAMPLER_ARG is not between 0 and 1")?;
        let mut headers = HeaderMap::new();
        for pair in variable("OTEL_EXPORTER_OTLP_HEADERS").unwrap_or_default().split_terminator(',') {
            let (name, value) =
                header(pair).ok_or("OTEL_EXPORTER_OTLP_HEADERS is not a list of name=value")?;
            headers.insert(name, value);
        }
        let service = variable("OTEL_SERVICE_NAME").unwrap_or_else(|| "kontiki".to_owned());
        Ok(Some(Self { url, headers, service, ratio }))
    }
}

fn header(pair: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = pair.split_once('=')?;
    Some((name.trim().parse().ok()?, apiserver::endpoint::decode(value.trim(), false).parse().ok()?))
}

/// Creates the export layer with its own filter. The exporter thread starts with the first exported span.
pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(options: Options) -> impl Layer<S> {
    filtered(Exporting { options, queue: OnceLock::new() })
}

fn filtered<S: Subscriber + for<'a> LookupSpan<'a>>(layer: Exporting) -> impl Layer<S> {
    let filter = filter_fn(|metadata| metadata.is_span() && TARGETS.contains(&metadata.target()));
    layer.with_filter(filter.with_max_level_hint(LevelFilter::DEBUG))
}

struct Exporting {
    options: Options,
    queue: OnceLock<mpsc::Sender<Span>>,
}

/// A span that will be exported.
struct OpenSpan {
    trace: u128,
    id: u64,
    parent: Option<u64>,
    started: jiff::Timestamp,
    fields: Fields,
}

#[derive(Default)]
struct Fields(BTreeMap<&'static str, String>);

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        if !value.is_empty() {
            self.0.insert(field.name(), value.chars().take(limits::ATTRIBUTE_CHARS_MAX).collect());
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

/// Parses a W3C `traceparent` into trace ID, parent span ID and `sampled` flag.
fn parent_of(header: &str) -> Option<(u128, u64, bool)> {
    let parts: Vec<&str> = header.split('-').collect();
    let ["00", trace, span, flags] = parts[..] else { return None };
    let is_valid = (trace.len(), span.len(), flags.len()) == (32, 16, 2);
    let (trace, span) = (u128::from_str_radix(trace, 16).ok()?, u64::from_str_radix(span, 16).ok()?);
    (is_valid && trace != 0 && span != 0).then_some((
        trace,
        span,
        u8::from_str_radix(flags, 16).ok()? & 1 == 1,
    ))
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Exporting {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let mut fields = Fields::default();
        let (trace, parent) = if span.name() == "request" {
            attributes.record(&mut fields);
            let parent = fields.0.remove("traceparent").as_deref().and_then(parent_of);
            let is_trusted = fields.0.remove("is_trusted").as_deref() == Some("true");
            let parent_sampled = parent.filter(|_| is_trusted).map(|(_, _, is_sampled)| is_sampled);
            if !parent_sampled.unwrap_or_else(|| rand::random::<f64>() < self.options.ratio) {
                return;
            }
            parent.map_or_else(|| (rand::random::<u128>(), None), |(trace, span, _)| (trace, Some(span)))
        } else {
            let Some(parent) = span.parent() else { return };
            let extensions = parent.extensions();
            let Some(open) = extensions.get::<OpenSpan>() else { return };
            attributes.record(&mut fields);
            (open.trace, Some(open.id))
        };
        span.extensions_mut().insert(OpenSpan {
            trace,
            id: rand::random(),
            parent,
            started: jiff::Timestamp::now(),
            fields,
        });
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let mut extensions = span.extensions_mut();
        if let Some(open) = extensions.get_mut::<OpenSpan>() {
            values.record(&mut open.fields);
        }
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        let Some(span) = context.span(&id) else { return };
        let Some(open) = span.extensions_mut().remove::<OpenSpan>() else { return };
        let queue = self.queue.get_or_init(|| export::start(self.options.clone()));
        if let Ok(place) = queue.try_reserve() {
            place.send(open.into_otlp(jiff::Timestamp::now()));
        }
    }
}

impl OpenSpan {
    fn into_otlp(mut self, ended: jiff::Timestamp) -> Span {
        let stage = self.fields.0.remove("stage");
        let field = |name: &str| self.fields.0.get(name).map_or("", String::as_str);
        let (name, kind) = match stage {
            Some(stage) => (stage, SpanKind::Internal),
            None => (format!("{} {}", field("verb"), field("resource")).trim().to_owned(), SpanKind::Server),
        };
        let status = if field("code").starts_with('5') { StatusCode::Error } else { StatusCode::Unset };
        let unix_nanos = |time: jiff::Timestamp| u64::try_from(time.as_nanosecond()).unwrap_or(0);
        Span {
            trace_id: self.trace.to_be_bytes().into(),
            span_id: self.id.to_be_bytes().into(),
            parent_span_id: self.parent.map(|parent| parent.to_be_bytes().into()).unwrap_or_default(),
            name,
            kind: kind.into(),
            attributes: self.fields.0.into_iter().map(|(key, value)| attribute(key, value)).collect(),
            status: Some(Status { code: status.into(), ..Status::default() }),
            start_time_unix_nano: unix_nanos(self.started),
            end_time_unix_nano: unix_nanos(ended),
            ..Span::default()
        }
    }
}

fn attribute(key: &str, value: String) -> KeyValue {
    let value = Some(AnyValue { value: Some(Value::StringValue(value)) });
    KeyValue { key: key.to_owned(), value, ..KeyValue::default() }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    /// Simulates the given number of API requests, and returns the spans that reached the export queue, which
    /// holds four.
    fn exported(ratio: f64, traceparent: &str, is_trusted: bool, requests: usize) -> Vec<Span> {
        let (sender, mut spans) = mpsc::channel(4);
        let options =
            Options { url: Uri::default(), headers: HeaderMap::new(), service: String::new(), ratio };
        let subscriber = tracing_subscriber::registry()
            .with(filtered(Exporting { options, queue: OnceLock::from(sender) }));
        tracing::subscriber::with_default(subscriber, || {
            for _ in 0..requests {
                let span = tracing::debug_span!(target: "kontiki::trace", "request", traceparent, is_trusted, verb = "get");
                span.in_scope(|| {
                    drop(tracing::debug_span!(target: "kontiki::trace", "stage", stage = "authorization"))
                });
            }
        });
        std::iter::from_fn(|| spans.try_recv().ok()).collect()
    }

    #[test]
    fn only_a_trusted_traceparent_decides() {
        assert!(exported(0.0, PARENT, false, 1).is_empty());
        assert!(exported(1.0, &PARENT.replace("-01", "-00"), true, 1).is_empty());
        assert!(exported(0.0, "00-0-0-01", true, 1).is_empty());
        let spans = exported(0.0, PARENT, true, 1);
        assert_eq!([&spans[0].name, &spans[1].name], ["authorization", "get"]);
        assert_eq!(spans[0].parent_span_id, spans[1].span_id);
        assert_eq!(spans[0].trace_id, 0x0af7651916cd43dd8448eb211c80319c_u128.to_be_bytes());
        assert_eq!(spans[1].parent_span_id, 0xb7ad6b7169203331_u64.to_be_bytes());
    }

    #[test]
    fn a_full_queue_drops_spans_without_blocking() {
        assert_eq!(exported(1.0, "", false, 10).len(), 4);
    }

    #[test]
    fn without_an_endpoint_nothing_is_traced() {
        assert!(Options::from_variables(&|_| None).unwrap().is_none());
        let general =
            |name: &str| (name == "OTEL_EXPORTER_OTLP_ENDPOINT").then(|| "http://c:4318/".to_owned());
        assert_eq!(Options::from_variables(&general).unwrap().unwrap().url, "http://c:4318/v1/traces");
    }
}
