//! Single-object responses in the negotiated representation.

use api::{GroupVersionKind, Status, protobuf, schema};
use bytes::Bytes;
use registry::Resource;
use serde::Deserialize;
use serde_json::Value;

use super::{
    cbor,
    form::Form,
    negotiate::{self, Encoding, Offer, Representation, Shape},
};
use crate::{
    context::Context,
    execute::Authorized,
    reply::{self, Reply, Response},
};

/// Returns the representations that a resource supports.
fn offer(context: &Context, row: &Resource) -> Offer {
    // A subresource that can be updated returns the object itself or a Scale.
    let subresource = row.subresource(&context.what.subresource);
    let has_rows = subresource.is_none_or(|sub| sub.verbs.iter().any(|verb| verb == "update"));
    Offer {
        protobuf: schema::Table::builtin().kind(&row.gvk()).is_some(),
        tables: row.serves("get") && has_rows,
        metadata: true,
    }
}

/// Negotiates the response representation. Fails with 406 if none is acceptable.
pub(super) fn negotiate_representation(context: &Context, row: &Resource) -> Result<Representation, Status> {
    negotiate::negotiate(&context.headers, offer(context, row))
}

/// The `apiVersion` and `kind` of an object.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct TypeMeta {
    api_version: String,
    kind: String,
}

impl TypeMeta {
    fn of(json: &[u8]) -> Result<Self, Status> {
        Self::leading(json).map_or_else(|| api::json::trusted::from_slice(json).map_err(Status::internal), Ok)
    }

    /// Fast path for stored objects, whose first two fields are `apiVersion` and `kind`.
    fn leading(json: &[u8]) -> Option<Self> {
        fn field<'a>(json: &'a [u8], prefix: &[u8]) -> Option<(String, &'a [u8])> {
            let mut values = api::json::trusted::Deserializer::from_slice(json.strip_prefix(prefix)?)
                .into_iter::<String>();
            Some((values.next()?.ok()?, &json[prefix.len() + values.byte_offset()..]))
        }
        let (api_version, rest) = field(json, br#"{"apiVersion":"#)?;
        Some(Self { api_version, kind: field(rest, br#","kind":"#)?.0 })
    }
}

/// Builds the response for one object. Plain JSON is passed through without parsing.
pub(super) fn respond(
    context: &Context,
    authorized: &Authorized<'_>,
    wanted: Representation,
    code: u16,
    object: Bytes,
) -> Reply {
    if wanted.shape == Shape::Object {
        return write(code, wanted.encoding, &object);
    }
    let named = TypeMeta::of(&object)?;
    if named.kind == "Status" {
        return write(code, wanted.encoding, &object);
    }
    let mut text = Vec::with_capacity(object.len());
    let form = Form::new(context, authorized.row(), wanted)?;
    match &form {
        Form::Table(rows) => {
            serde_json::to_writer(&mut text, &rows.table(&object, true)?).map_err(Status::internal)?;
        }
        form => form.put(&mut text, &object, jiff::Timestamp::now())?,
    }
    let text = Bytes::from(text);
    authorized.audit().record_response(&text);
    if let (Form::Metadata(version), Encoding::Protobuf) = (form, wanted.encoding) {
        let body = protobuf::Encoder::partial(version).body(&object).map_err(Status::internal)?;
        return Ok(reply::bytes(code, protobuf::MEDIA_TYPE, body));
    }
    write(code, wanted.encoding, &text)
}

/// Builds a response from JSON bytes in the given encoding.
pub fn write(code: u16, encoding: Encoding, json: &[u8]) -> Reply {
    Ok(match encoding {
        Encoding::Json => reply::bytes(code, reply::JSON, [json, b"\n"].concat()),
        Encoding::Yaml => {
            let value: Value = api::json::trusted::from_slice(json).map_err(Status::internal)?;
            reply::bytes(
                code,
                reply::YAML,
                serde_saphyr::to_string(&api::json::Canonical(&value)).map_err(Status::internal)?,
            )
        }
        Encoding::Cbor => {
            reply::bytes(code, cbor::MEDIA_TYPE, cbor::from_json(json).map_err(Status::internal)?)
        }
        Encoding::Protobuf => {
            let named = TypeMeta::of(json)?;
            let kind = GroupVersionKind::from_api_version(&named.api_version, &named.kind);
            let encoder = protobuf::Encoder::new(&kind).map_err(Status::internal)?;
            reply::bytes(code, protobuf::MEDIA_TYPE, encoder.body(json).map_err(Status::internal)?)
        }
    })
}

/// Builds an error response in the client's preferred encoding, falling back to JSON.
pub fn refusal(headers: &http::HeaderMap, status: &Status) -> Response {
    let offer = Offer { protobuf: true, ..Offer::default() };
    let mut response = reply::status(status);
    let encoding = negotiate::negotiate(headers, offer).map_or(Encoding::Json, |wanted| wanted.encoding);
    if encoding != Encoding::Json
        && let Ok(text) = serde_json::to_vec(status)
        && let Ok(encoded) = write(status.code, encoding, &text)
    {
        let (parts, body) = encoded.into_parts();
        *response.body_mut() = body;
        response.headers_mut().extend(parts.headers);
    }
    response
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, header};
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn errors_use_the_negotiated_encoding() {
        let status = Status::too_many_requests("slow down", 7);
        let accept = |media: &str| HeaderMap::from_iter([(header::ACCEPT, media.parse().unwrap())]);
        let response = refusal(&accept("application/vnd.kubernetes.protobuf,application/json"), &status);
        assert_eq!(response.status(), 429);
        assert_eq!(response.headers()[header::RETRY_AFTER], "7");
        assert_eq!(response.headers()[header::CONTENT_TYPE], protobuf::MEDIA_TYPE);
        let body = response.into_body().collect().await.unwrap().to_bytes();
        let kind = GroupVersionKind::new("", "v1", "Status");
        let read = protobuf::decode(schema::Table::builtin(), &kind, &body).unwrap();
        assert_eq!((read["message"].as_str(), read["code"].as_i64()), (Some("slow down"), Some(429)));
        let response = refusal(&accept("text/html"), &status);
        assert_eq!(response.headers()[header::CONTENT_TYPE], reply::JSON);
    }
}
