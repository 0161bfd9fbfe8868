//! Content negotiation.
//!
//! Selects the response representation from the `Accept` header, following k8s.io/apiserver
//! pkg/endpoints/handlers/negotiation.

use api::{Reason, Status, protobuf};
use http::{HeaderMap, header};

use super::cbor;

/// The serialization format of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Encoding {
    /// JSON.
    Json,
    /// YAML.
    Yaml,
    /// Kubernetes' protobuf.
    Protobuf,
    /// CBOR.
    Cbor,
}

/// The shape in which objects are returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Shape {
    /// The full object.
    Object,
    /// A `meta.k8s.io` Table.
    Table,
    /// Only the metadata.
    PartialMetadata,
}

/// The result of content negotiation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Representation {
    /// The serialization format.
    pub encoding: Encoding,
    /// The shape of the objects.
    pub shape: Shape,
    /// Version of `meta.k8s.io` for tables and partial metadata.
    pub meta_version: &'static str,
}

/// The representations that an endpoint supports, besides full objects in JSON, YAML and CBOR.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offer {
    /// Whether full objects are available as protobuf. This is true only for built-in kinds, which have
    /// protobuf field numbers.
    pub protobuf: bool,
    /// Tables of stored objects.
    pub tables: bool,
    /// `PartialObjectMetadata`, in any encoding.
    pub metadata: bool,
}

/// One media range of an `Accept` header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Range {
    /// The media type, such as `application/json`.
    pub media: String,
    /// All parameters except `q`.
    pub parameters: Vec<(String, String)>,
    /// The `q` parameter, in thousandths.
    pub quality: u32,
}

impl Range {
    /// Returns a parameter's value, or an empty string if it is absent.
    pub fn parameter(&self, key: &str) -> &str {
        self.parameters.iter().find(|(k, _)| k == key).map_or("", |(_, v)| v)
    }
}

/// Parses the `Accept` headers into media ranges, sorted by quality and then specificity. Defaults to `*/*`.
pub fn parse_accept(headers: &HeaderMap) -> Vec<Range> {
    let mut ranges: Vec<Range> = headers
        .get_all(header::ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter(|part| !part.trim().is_empty())
        .map(range)
        .collect();
    if ranges.is_empty() {
        ranges.push(range("*/*"));
    }
    let wildcards = |range: &Range| range.media.matches('*').count();
    ranges.sort_by_key(|range| (std::cmp::Reverse(range.quality), wildcards(range)));
    ranges
}

fn range(text: &str) -> Range {
    let mut parts = text.split(';').map(str::trim);
    let media = parts.next().unwrap_or_default().to_ascii_lowercase();
    let mut found = Range { media, parameters: Vec::new(), quality: 1000 };
    for part in parts {
        let (key, value) = part.split_once('=').unwrap_or((part, ""));
        if key == "q" {
            let quality = value.parse::<f64>().unwrap_or(1.0).clamp(0.0, 1.0);
            found.quality = (quality * 1000.0) as u32;
        } else {
            found.parameters.push((key.to_owned(), value.trim_matches('"').to_owned()));
        }
    }
    found
}

/// Selects the first acceptable media range in the `Accept` header that the endpoint supports.
pub fn negotiate(headers: &HeaderMap, offer: Offer) -> Result<Representation, Status> {
    let ranges = parse_accept(headers);
    ranges
        .iter()
        .filter(|r| r.quality > 0)
        .find_map(|range| serve(range, offer))
        .ok_or_else(|| not_acceptable(offer, ""))
}

fn serve(range: &Range, offer: Offer) -> Option<Representation> {
    let encoding = match range.media.as_str() {
        "*/*" | "application/*" | "application/json" => Encoding::Json,
        "application/yaml" => Encoding::Yaml,
        protobuf::MEDIA_TYPE => Encoding::Protobuf,
        cbor::MEDIA_TYPE => Encoding::Cbor,
        _ => return None,
    };
    // `watch` is the only stream type, and YAML cannot be streamed.
    if !matches!(
        (range.parameter("stream"), encoding),
        ("", _) | ("watch", Encoding::Json | Encoding::Protobuf | Encoding::Cbor)
    ) {
        return None;
    }
    // A request for a Table or `PartialObjectMetadata` must specify the kind, group and version (`as`, `g`
    // and `v`).
    let is_whole = ["as", "g", "v"].iter().all(|key| range.parameter(key).is_empty());
    let shape = match (range.parameter("as"), range.parameter("g")) {
        _ if is_whole && (encoding != Encoding::Protobuf || offer.protobuf) => Shape::Object,
        ("Table", "meta.k8s.io") if encoding != Encoding::Protobuf && offer.tables => Shape::Table,
        ("PartialObjectMetadata" | "PartialObjectMetadataList", "meta.k8s.io") if offer.metadata => {
            Shape::PartialMetadata
        }
        _ => return None,
    };
    let meta_version = match range.parameter("v") {
        "v1beta1" => "v1beta1",
        "v1" => "v1",
        _ if is_whole => "v1",
        _ => return None,
    };
    Some(Representation { encoding, shape, meta_version })
}

/// 406. Returns a 406 status that lists the supported media types. For streams, `parameter` is appended to
///      each type. CBOR is not listed, to match kube-apiserver's default message.
pub fn not_acceptable(offer: Offer, parameter: &str) -> Status {
    // YAML cannot be streamed.
    let all = [
        ("application/json", true),
        ("application/yaml", parameter.is_empty()),
        (protobuf::MEDIA_TYPE, offer.protobuf),
    ];
    let served: Vec<String> =
        all.iter().filter(|(_, served)| *served).map(|(media, _)| format!("{media}{parameter}")).collect();
    let message = format!("only the following media types are accepted: {}", served.join(", "));
    Status::failure(Reason::NotAcceptable, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: Offer = Offer { protobuf: true, tables: true, metadata: true };
    const PROTOBUF_OR_JSON: &str = "application/vnd.kubernetes.protobuf,application/json";

    fn check(accept: &str, offer: Offer, expect: Option<(Encoding, Shape)>) {
        let mut headers = HeaderMap::new();
        if !accept.is_empty() {
            headers.insert(header::ACCEPT, accept.parse().unwrap());
        }
        let got = negotiate(&headers, offer).map(|w| (w.encoding, w.shape)).ok();
        assert_eq!(got, expect, "{accept}");
    }

    #[test]
    fn the_first_range_that_can_be_served_wins() {
        check("", ALL, Some((Encoding::Json, Shape::Object)));
        check("*/*", ALL, Some((Encoding::Json, Shape::Object)));
        check("application/yaml", ALL, Some((Encoding::Yaml, Shape::Object)));
        check(
            "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json",
            ALL,
            Some((Encoding::Json, Shape::Table)),
        );
        check(PROTOBUF_OR_JSON, ALL, Some((Encoding::Protobuf, Shape::Object)));
        check(
            "application/vnd.kubernetes.protobuf;stream=watch",
            ALL,
            Some((Encoding::Protobuf, Shape::Object)),
        );
        check("application/json;q=0.1, application/yaml", ALL, Some((Encoding::Yaml, Shape::Object)));
        check(
            "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1",
            Offer { protobuf: false, ..ALL },
            Some((Encoding::Protobuf, Shape::PartialMetadata)),
        );
        check("*/*, application/yaml", ALL, Some((Encoding::Yaml, Shape::Object)));
        check("*/*;q=0.9, application/yaml;q=0.8", ALL, Some((Encoding::Json, Shape::Object)));
        check(
            "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
            ALL,
            Some((Encoding::Json, Shape::Object)),
        );
        check("application/*;as=Table;v=v1;g=meta.k8s.io", ALL, Some((Encoding::Json, Shape::Table)));
        check("application/yaml;stream=watch, application/json", ALL, Some((Encoding::Json, Shape::Object)));
        check("application/json;q=0.9,application/cbor;q=1", ALL, Some((Encoding::Cbor, Shape::Object)));
        check("application/json;stream=other", ALL, None);
        check("application/json;as=Other;g=meta.k8s.io;v=v1", ALL, None);
        check("application/json;as=Table;v=v1", ALL, None);
        check("application/json;as=Table;g=meta.k8s.io", ALL, None);
        check("application/json;g=meta.k8s.io;v=v1", ALL, None);
        check("text/html", ALL, None);
        check("application/json;q=0", ALL, None);
    }

    #[test]
    fn unsupported_representations_are_skipped() {
        let custom = Offer { protobuf: false, ..ALL };
        check(PROTOBUF_OR_JSON, custom, Some((Encoding::Json, Shape::Object)));
        check("application/vnd.kubernetes.protobuf", custom, None);
        let review = Offer { tables: false, ..ALL };
        check("application/json;as=Table;v=v1;g=meta.k8s.io", review, None);
        check("application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io", ALL, None);
        assert_eq!(
            not_acceptable(custom, "").message,
            "only the following media types are accepted: application/json, application/yaml"
        );
        assert_eq!(
            not_acceptable(ALL, ";stream=watch").message,
            "only the following media types are accepted: application/json;stream=watch, application/vnd.kubernetes.protobuf;stream=watch"
        );
    }
}
