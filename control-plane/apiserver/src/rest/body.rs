//! Request bodies: size-limited reading, and decoding of JSON, YAML, protobuf and CBOR into JSON values.

use api::{GroupVersionKind, Reason, Status, protobuf, schema};
use bytes::Bytes;
use http::{HeaderMap, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use registry::FieldValidation;
use serde_json::Value;
use serde_saphyr::options::DuplicateKeyPolicy;
use tonic::body::Body as RequestBody;

use super::cbor;
use crate::{authn::Identity, inflight::Inflight, limits};

/// The number of leading bytes of an unrecognized body quoted in the error, as upstream.
const SUMMARY_BYTES: usize = 30;

/// Reads a whole body. Fails with 413 if it exceeds [`limits::BODY_BYTES_MAX`], and with 429 if the tenant's
/// unfinished uploads take too much memory.
pub async fn read(inflight: &Inflight, requester: &Identity, body: RequestBody) -> Result<Bytes, Status> {
    let mut body = Limited::new(body, limits::BODY_BYTES_MAX);
    let (mut whole, mut upload) = (Vec::new(), inflight.upload(requester));
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| match error.is::<LengthLimitError>() {
            true => too_large(),
            false => Status::bad_request(format!("unable to read the body: {error}")),
        })?;
        upload.add(&frame)?;
        whole.extend_from_slice(&frame.into_data().unwrap_or_default());
    }
    registry::offload::report_size(whole.len()).await;
    Ok(whole.into())
}

/// Returns the 413 status for a body that exceeds [`limits::BODY_BYTES_MAX`].
pub fn too_large() -> Status {
    let limit = limits::BODY_BYTES_MAX;
    Status::failure(Reason::RequestEntityTooLarge, format!("Request entity too large: limit is {limit}"))
}

/// Returns the `Content-Type` without parameters, or an empty string if it is absent.
pub fn media(headers: &HeaderMap) -> String {
    let value = headers.get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// A decoded body and its field validation warnings.
#[derive(Debug, Default)]
pub struct Decoded {
    /// The decoded value.
    pub value: Value,
    /// Messages for `Warning` headers.
    pub warnings: Vec<String>,
    /// Whether `warnings` already lists the body's unknown fields, so that the registry need not report them
    /// again.
    pub is_checked: bool,
}

impl From<Value> for Decoded {
    fn from(value: Value) -> Self {
        Self { value, ..Self::default() }
    }
}

/// Decodes a body according to its media type. A protobuf body without a kind is decoded as `expected`.
pub fn decode(
    headers: &HeaderMap,
    expected: &GroupVersionKind,
    body: &[u8],
    validation: FieldValidation,
) -> Result<Decoded, Status> {
    match media(headers).as_str() {
        "" | "application/json" => object(expected, body, validation),
        "application/yaml" | "application/x-yaml" | "text/yaml" => {
            let invalid = |why: &str| decode_error(expected, &format!("yaml: {why}"), body);
            yaml(body, validation, "strict decoding error: ", invalid)
        }
        protobuf::MEDIA_TYPE => {
            let value = protobuf::decode(schema::Table::builtin(), expected, body)
                .map_err(|why| decode_error(expected, &why.to_string(), body))?;
            Ok(value.into())
        }
        cbor::MEDIA_TYPE => {
            object(expected, &from_cbor(body, |why| decode_error(expected, why, body))?, validation)
        }
        _ => Err(unsupported()),
    }
}

/// Transcodes a CBOR patch to JSON and returns it with the corresponding media type. Other patches are
/// returned unchanged.
pub fn without_cbor(media: &str, patch: Bytes) -> Result<(&str, Bytes), Status> {
    let media = match media {
        "application/apply-patch+cbor" => "application/apply-patch+yaml",
        "application/strategic-merge-patch+cbor" => "application/strategic-merge-patch+json",
        _ => return Ok((media, patch)),
    };
    let json = from_cbor(&patch, |why| Status::bad_request(format!("error decoding patch: {why}")))?;
    Ok((media, json.into()))
}

fn from_cbor(body: &[u8], invalid: impl Fn(&str) -> Status) -> Result<Vec<u8>, Status> {
    cbor::to_json(body)
        .map_err(|why| if why == cbor::Error::TooLarge { too_large() } else { invalid(&why.to_string()) })
}

/// Rejects an object of the wrong kind. The message matches kube-apiserver's conversion error. The API
/// version is checked separately, by the registry.
pub fn is_kind(expected: &GroupVersionKind, object: &Value) -> Result<(), Status> {
    let text = |key: &str| object.get(key).and_then(Value::as_str).unwrap_or_default();
    let (api_version, kind) = (text("apiVersion"), text("kind"));
    let table = schema::Table::builtin();
    if kind.is_empty() || kind == expected.kind || table.kind(expected).is_none() {
        return Ok(());
    }
    let sent = match api_version {
        "" => GroupVersionKind::new(&expected.group, &expected.version, kind),
        version => GroupVersionKind::from_api_version(version, kind),
    };
    let why = match table.kind(&sent) {
        Some(_) => {
            let group = expected.group.split('.').next().filter(|group| !group.is_empty()).unwrap_or("core");
            format!("converting ({}.{kind}) to ({group}.{}): unknown conversion", sent.version, expected.kind)
        }
        None => format!("no kind {kind:?} is registered for version {:?}", sent.api_version()),
    };
    let message =
        format!("{kind} in version {:?} cannot be handled as a {}: {why}", sent.version, expected.kind);
    Err(Status::bad_request(message))
}

/// Decodes a JSON object. Duplicate fields are lost after parsing, so they are reported here, together with
/// unknown fields.
fn object(expected: &GroupVersionKind, body: &[u8], validation: FieldValidation) -> Result<Decoded, Status> {
    let decoded = schema::parse_json(body).map_err(|why| {
        decode_error(expected, &format!("couldn't get version/kind; json parse error: {why}"), body)
    })?;
    let table = schema::Table::builtin();
    let ty = table.kind(expected);
    if decoded.duplicates.is_empty() || validation == FieldValidation::Ignore || ty.is_none() {
        return check_duplicates(decoded, validation);
    }
    let odd = ty.map(|ty| schema::strict_errors(table, ty, body)).unwrap_or_default();
    match validation {
        FieldValidation::Strict => {
            let why = format!("strict decoding error: {}", odd.join(", "));
            Err(schema::cannot_be_handled(expected, &why))
        }
        FieldValidation::Warn | FieldValidation::Ignore => {
            Ok(Decoded { value: decoded.value, warnings: odd, is_checked: true })
        }
    }
}

/// Returns a 415 status with upstream's message.
pub fn unsupported() -> Status {
    Status::failure(
        Reason::UnsupportedMediaType,
        "the body of the request was in an unknown format - accepted media types include: application/json, application/yaml, application/vnd.kubernetes.protobuf",
    )
}

/// Decodes a JSON-encoded patch. The warnings list duplicate fields, and unknown fields of operations.
pub fn json_patch(body: &[u8]) -> Result<Decoded, Status> {
    let decoded = schema::parse_json(body)
        .map_err(|why| Status::bad_request(format!("error decoding patch: {why}")))?;
    let mut decoded = check_duplicates(decoded, FieldValidation::Warn)?;
    if let Some(operations) = decoded.value.as_array() {
        let unknown = operations.iter().enumerate().flat_map(|(at, operation)| {
            let keys = operation.as_object().into_iter().flat_map(|fields| fields.keys());
            keys.filter(|key| !matches!(key.as_str(), "op" | "path" | "from" | "value"))
                .map(move |key| format!("unknown field {:?}", format!("[{at}].{key}")))
        });
        let all = unknown.take(schema::REPORTED_FIELDS_MAX).chain(std::mem::take(&mut decoded.warnings));
        decoded.warnings = all.map(|error| format!("json patch {error}")).collect();
    }
    Ok(decoded)
}

fn check_duplicates(decoded: schema::Decoded, validation: FieldValidation) -> Result<Decoded, Status> {
    let duplicates = decoded.duplicates.iter().map(|path| format!("duplicate field {path:?}"));
    match validation {
        FieldValidation::Warn => {
            Ok(Decoded { warnings: duplicates.collect(), value: decoded.value, is_checked: false })
        }
        FieldValidation::Strict if !decoded.duplicates.is_empty() => {
            let list: Vec<String> = duplicates.collect();
            Err(Status::bad_request(format!("strict decoding error: {}", list.join(", "))))
        }
        FieldValidation::Strict | FieldValidation::Ignore => Ok(decoded.value.into()),
    }
}

/// Decodes a YAML apply patch. Tries the faster JSON parser first, since most clients send JSON. Falls back
/// to YAML if that fails, because a body that starts with a brace may still contain comments, unquoted
/// strings or trailing commas.
pub fn apply_patch(body: &[u8], validation: FieldValidation) -> Result<Decoded, Status> {
    // Duplicate keys are reported by line, which only the YAML parser can do.
    if body.trim_ascii_start().starts_with(b"{")
        && let Ok(decoded) = schema::parse_json(body)
        && (decoded.duplicates.is_empty() || parse_yaml(body, DuplicateKeyPolicy::LastWins).is_err())
    {
        return check_duplicates(decoded, validation);
    }
    let refused = "error strict decoding YAML: error converting YAML to JSON: ";
    yaml(body, validation, refused, |why| Status::bad_request(format!("error decoding YAML: {why}")))
}

/// Decodes YAML with kubectl's scalar rules. Duplicate keys are handled according to `validation`; `refused`
/// is the prefix of the strict mode error.
fn yaml(
    body: &[u8],
    validation: FieldValidation,
    refused: &str,
    invalid: impl Fn(&str) -> Status,
) -> Result<Decoded, Status> {
    let invalid = |why: &serde_saphyr::Error| invalid(first_line(&why.to_string()));
    let why = match parse_yaml(body, DuplicateKeyPolicy::Error) {
        Ok(value) => return Ok(value.into()),
        Err(why) => why,
    };
    let duplicate = duplicate_key(&why).ok_or_else(|| invalid(&why))?;
    let value = parse_yaml(body, DuplicateKeyPolicy::LastWins).map_err(|why| invalid(&why))?;
    let mut duplicates: Vec<String> =
        api::yaml::duplicate_keys(body).iter().map(|(key, line)| already_set(key, line)).collect();
    // The parser also finds equal keys that are spelled differently.
    if duplicates.is_empty() {
        duplicates.push(duplicate);
    }
    match validation {
        FieldValidation::Strict => {
            let lines = duplicates.join("\n  ");
            Err(Status::bad_request(format!("{refused}yaml: unmarshal errors:\n  {lines}")))
        }
        FieldValidation::Warn => Ok(Decoded { value, warnings: duplicates, is_checked: false }),
        FieldValidation::Ignore => Ok(value.into()),
    }
}

/// Parses a stream of YAML documents by the rules for a request body with strict validation.
pub fn yaml_documents(text: &str) -> Result<Vec<Value>, Status> {
    // A snippet of the source could put Secret data into the audit log.
    api::yaml::documents(text, yaml_options(DuplicateKeyPolicy::Error))
        .map_err(|why| Status::bad_request(format!("error decoding YAML: {}", why.without_snippet())))
}

fn parse_yaml(body: &[u8], duplicate_keys: DuplicateKeyPolicy) -> Result<Value, serde_saphyr::Error> {
    api::yaml::document(body, yaml_options(duplicate_keys))
}

fn yaml_options(duplicate_keys: DuplicateKeyPolicy) -> api::yaml::Options {
    serde_saphyr::options! { strict_booleans: false, legacy_octal_numbers: true, duplicate_keys: duplicate_keys }
}

/// Formats a duplicate key error like Go's YAML parser. Returns `None` for other errors.
fn duplicate_key(why: &serde_saphyr::Error) -> Option<String> {
    match why.without_snippet() {
        serde_saphyr::Error::DuplicateMappingKey { key, location } => {
            let key = key.as_deref().unwrap_or_default();
            Some(already_set(key, location.line()))
        }
        _ => None,
    }
}

fn already_set(key: &str, line: impl std::fmt::Display) -> String {
    format!("line {line}: key {key:?} already set in map")
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

/// Returns a 400 status for an undecodable body. Quotes its first bytes, as text if it looks like JSON and in
/// hexadecimal otherwise.
pub fn decode_error(expected: &GroupVersionKind, why: &str, body: &[u8]) -> Status {
    let begin = &body[..body.len().min(SUMMARY_BYTES)];
    let mut summary = match begin.first() {
        None => "<empty>".to_owned(),
        Some(b'{') => String::from_utf8_lossy(begin).into_owned(),
        Some(_) => begin.iter().map(|byte| format!("{byte:02x}")).collect(),
    };
    if body.len() > SUMMARY_BYTES {
        summary.push_str(" ...");
    }
    let kind = &expected.kind;
    Status::bad_request(format!(
        "the object provided is unrecognized (must be of type {kind}): {why} ({summary})"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with(media: &str, body: &str) -> Result<Value, Status> {
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, media.parse().unwrap());
        let kind = GroupVersionKind::new("", "v1", "ConfigMap");
        decode(&headers, &kind, body.as_bytes(), FieldValidation::Warn).map(|d| d.value)
    }

    #[tokio::test]
    async fn unfinished_uploads_are_bounded_for_each_tenant() {
        use futures::{FutureExt as _, StreamExt as _, stream};

        let (inflight, ann, bob) =
            (Inflight::default(), Identity::new("ann", &[]), Identity::new("bob", &[]));
        let data = Bytes::from(vec![b' '; limits::BODY_BYTES_MAX]);
        let upload = |user| {
            let frame = Ok::<_, std::io::Error>(http_body::Frame::data(data.clone()));
            let frames = stream::iter([frame]).chain(stream::pending());
            Box::pin(read(&inflight, user, RequestBody::new(http_body_util::StreamBody::new(frames))))
        };
        let mut uploads: Vec<_> = (0..30).map(|_| upload(&ann)).collect();
        let refused: Vec<_> = uploads.iter_mut().filter_map(|upload| upload.now_or_never()).collect();
        assert_eq!(refused.into_iter().map(|result| result.unwrap_err().code).collect::<Vec<_>>(), [429; 9]);
        assert!(upload(&bob).now_or_never().is_none());
        let small = RequestBody::new(http_body_util::Full::new(Bytes::from("{}")));
        assert_eq!(read(&inflight, &ann, small).await.unwrap(), "{}");
        drop(uploads);
        assert!(upload(&ann).now_or_never().is_none());
    }

    #[test]
    fn json_and_yaml_give_the_same_tree() {
        let expect = json!({"a": {"b": [1, true, "x"]}});
        assert_eq!(with("application/json; charset=utf-8", r#"{"a":{"b":[1,true,"x"]}}"#).unwrap(), expect);
        assert_eq!(with("application/yaml", "a:\n  b: [1, yes, x]\n").unwrap(), expect);
    }

    #[test]
    fn a_stream_of_documents_has_the_scalars_of_kubectl() {
        let documents = yaml_documents("mode: 0400\n---\n[9007199254740993, yes, '0400']\n").unwrap();
        assert_eq!(documents, [json!({"mode": 256}), json!([9_007_199_254_740_993_u64, true, "0400"])]);
        for refused in ["password: hunter2\nb: [", "password: hunter2\npassword: hunter2"] {
            let status = yaml_documents(refused).unwrap_err();
            assert!(status.code == 400 && !status.message.contains("hunter2"), "{status}");
        }
    }

    #[test]
    fn an_apply_patch_may_be_flow_style_yaml() {
        let applied = |body: &str| apply_patch(body.as_bytes(), FieldValidation::Strict).map(|d| d.value);
        for body in
            [r#"{"a": [{"b": 1}]}"#, "{\n\t\t\"a\": [{\n\t\t\t\"b\": 1,\n\t\t}],\n\t}", "{a: [{b: 1}]} # why"]
        {
            assert_eq!(applied(body).unwrap(), json!({"a": [{"b": 1}]}), "{body}");
        }
        for body in ["{", r#"{"a": 1, "a": 2}"#, r#"{"a": 1, "a": 2,}"#, &r#"{"a":"#.repeat(100_000)] {
            assert_eq!(applied(body).unwrap_err().code, 400);
        }
    }

    #[test]
    fn duplicate_keys_of_a_json_apply_patch_are_reported_by_line() {
        let warned = apply_patch(b"{\n\t\"a\": 1,\n\t\"a\": 2\n}", FieldValidation::Warn).unwrap();
        assert_eq!(warned.warnings, [r#"line 3: key "a" already set in map"#]);
        assert_eq!(warned.value, json!({"a": 2}));
    }

    #[test]
    fn another_kind_is_refused_by_name() {
        let deployment = GroupVersionKind::new("apps", "v1", "Deployment");
        let condition = |object: Value| is_kind(&deployment, &object).map_err(|status| status.message);
        assert_eq!(condition(json!({"kind": "Deployment", "apiVersion": "apps/v1"})), Ok(()));
        assert_eq!(condition(json!({})), Ok(()));
        assert_eq!(
            condition(json!({"kind": "Pod", "apiVersion": "v1"})).unwrap_err(),
            r#"Pod in version "v1" cannot be handled as a Deployment: converting (v1.Pod) to (apps.Deployment): unknown conversion"#
        );
        assert_eq!(
            condition(json!({"kind": "Boat", "apiVersion": "sea/v1"})).unwrap_err(),
            r#"Boat in version "v1" cannot be handled as a Deployment: no kind "Boat" is registered for version "sea/v1""#
        );
    }

    #[test]
    fn duplicate_and_unknown_fields_are_reported_together() {
        let kind = GroupVersionKind::new("", "v1", "ConfigMap");
        let body = br#"{"odd": 1, "data": {"a": "1", "a": "2"}}"#;
        let refused = decode(&HeaderMap::new(), &kind, body, FieldValidation::Strict).unwrap_err();
        let expect = r#"ConfigMap in version "v1" cannot be handled as a ConfigMap: strict decoding error: unknown field "odd", duplicate field "data.a""#;
        assert_eq!(refused.message, expect);
        let warned = decode(&HeaderMap::new(), &kind, body, FieldValidation::Warn).unwrap();
        assert_eq!(warned.warnings, [r#"unknown field "odd""#, r#"duplicate field "data.a""#]);
        assert!(warned.is_checked);
        let silent = decode(&HeaderMap::new(), &kind, body, FieldValidation::Ignore).unwrap();
        assert_eq!((silent.value["data"]["a"].as_str(), silent.warnings.len()), (Some("2"), 0));
    }

    #[test]
    fn duplicate_keys_in_yaml_are_refused_warned_of_or_dropped() {
        let body = b"data:\n  a: one\n  b: x\n  a: two\n";
        let refused =
            yaml(body, FieldValidation::Strict, "strict decoding error: ", |why| Status::bad_request(why))
                .unwrap_err();
        let expect = "strict decoding error: yaml: unmarshal errors:\n  line 4: key \"a\" already set in map";
        assert_eq!((refused.code, refused.message.as_str()), (400, expect));
        let warned = yaml(body, FieldValidation::Warn, "", |why| Status::bad_request(why)).unwrap();
        assert_eq!(warned.warnings, ["line 4: key \"a\" already set in map"]);
        assert_eq!(warned.value, json!({"data": {"a": "two", "b": "x"}}));
        assert!(
            yaml(body, FieldValidation::Ignore, "", |why| Status::bad_request(why))
                .unwrap()
                .warnings
                .is_empty()
        );
    }

    #[test]
    fn an_undecodable_body_is_a_bad_request() {
        let condition = |body: &str| with("application/json", body).unwrap_err().message;
        let begin = "the object provided is unrecognized (must be of type ConfigMap): couldn't get version/kind; json parse error: ";
        assert!(condition("{").starts_with(begin) && condition("{").ends_with(" ({)"), "{}", condition("{"));
        assert!(condition("").ends_with(" (<empty>)"), "{}", condition(""));
        let yaml = "apiVersion: v1\nkind: ConfigMap\n";
        let start = "61706956657273696f6e3a2076310a6b696e643a20436f6e6669674d6170";
        assert!(condition(yaml).ends_with(&format!(" ({start} ...)")), "{}", condition(yaml));
        assert_eq!(with("application/yaml", "a: [").unwrap_err().code, 400);
        assert_eq!(with("text/html", "x").unwrap_err().code, 415);
        let deep = "[".repeat(100_000);
        assert_eq!(with("application/json", &deep).unwrap_err().code, 400);
        let bomb = "a: &a [x,x,x,x,x,x,x,x,x]\nb: &b [*a,*a,*a,*a,*a,*a,*a,*a,*a]\nc: &c [*b,*b,*b,*b,*b,*b,*b,*b,*b]\nd: &d [*c,*c,*c,*c,*c,*c,*c,*c,*c]\ne: &e [*d,*d,*d,*d,*d,*d,*d,*d,*d]\nf: &f [*e,*e,*e,*e,*e,*e,*e,*e,*e]\ng: [*f,*f,*f,*f,*f,*f,*f,*f,*f]\n";
        assert_eq!(with("application/yaml", bomb).unwrap_err().code, 400);
    }
}
