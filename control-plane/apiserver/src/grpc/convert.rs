//! Conversions between gRPC messages and API types.

use api::{
    GroupVersionResource, Reason, Status,
    objects::{Fence, Scope, Target},
};
use bytes::Bytes;
use proto::objects as wire;
use registry::WriteOptions;
use serde_json::Value;
use tonic::{
    Code,
    metadata::{MetadataMap, MetadataValue},
};

use crate::reply::status_json;

/// Name of the metadata entry that holds the Kubernetes Status.
const STATUS: &str = "kontiki-status-bin";

/// Maximum size of a Status in gRPC metadata. A larger one is sent without its details. gRPC's C and Java
/// libraries accept 8 KiB of metadata, which must hold the Status in Base64 and the gRPC message.
const STATUS_BYTES_MAX: usize = 4 * 1024;

/// Maximum size of a gRPC status message. Percent-encoding can triple it.
const MESSAGE_BYTES_MAX: usize = 600;

/// Converts a [`Status`] to a gRPC status. All such conversions go through this function.
pub fn failure(status: &Status) -> tonic::Status {
    let code = match status.reason {
        Some(Reason::NotFound) => Code::NotFound,
        Some(Reason::AlreadyExists) => Code::AlreadyExists,
        Some(Reason::Conflict) => Code::Aborted,
        Some(Reason::Unauthorized) => Code::Unauthenticated,
        Some(Reason::Forbidden) => Code::PermissionDenied,
        Some(Reason::Gone | Reason::Expired) => Code::OutOfRange,
        Some(Reason::Timeout | Reason::ServerTimeout) => Code::DeadlineExceeded,
        Some(Reason::TooManyRequests | Reason::RequestEntityTooLarge) => Code::ResourceExhausted,
        Some(Reason::ServiceUnavailable) => Code::Unavailable,
        Some(Reason::MethodNotAllowed) => Code::Unimplemented,
        Some(Reason::Invalid | Reason::BadRequest | Reason::NotAcceptable | Reason::UnsupportedMediaType) => {
            Code::InvalidArgument
        }
        _ => Code::Internal,
    };
    let mut metadata = MetadataMap::new();
    metadata.insert_bin(STATUS, MetadataValue::from_bytes(&encode(status)));
    let message = &status.message[..status.message.floor_char_boundary(MESSAGE_BYTES_MAX)];
    tonic::Status::with_metadata(code, message, metadata)
}

fn encode(status: &Status) -> Vec<u8> {
    let whole = status_json(status);
    if whole.len() <= STATUS_BYTES_MAX {
        return whole;
    }
    let mut short = status.clone();
    short.message.truncate(status.message.floor_char_boundary(1024));
    short.details = None;
    status_json(&short)
}

/// Converts a message's resource. Fails if the resource or version is missing.
pub fn resource(resource: Option<wire::Resource>) -> Result<GroupVersionResource, Status> {
    let resource = resource.filter(|r| !r.resource.is_empty() && !r.version.is_empty());
    let resource = resource.ok_or_else(|| Status::bad_request("the request does not specify a resource"))?;
    Ok(GroupVersionResource { group: resource.group, version: resource.version, resource: resource.resource })
}

/// Builds the collection scope from a message's fields.
pub fn scope(of: Option<wire::Resource>, namespace: String) -> Result<Scope, Status> {
    Ok(Scope { resource: resource(of)?, namespace })
}

/// Builds the target object from a message's fields.
pub fn target(
    of: Option<wire::Resource>,
    namespace: String,
    name: String,
    subresource: String,
) -> Result<Target, Status> {
    Ok(Target { scope: scope(of, namespace)?, name, subresource })
}

/// Builds write options. The field manager defaults to the user name. `kind` names the options in errors.
pub fn options(
    kind: &str,
    dry_run: bool,
    field_manager: String,
    fence: Option<wire::Fence>,
    user: &str,
) -> Result<WriteOptions, Status> {
    crate::rest::options::check_field_manager(&field_manager, kind)?;
    let field_manager = if field_manager.is_empty() { user.to_owned() } else { field_manager };
    Ok(WriteOptions { dry_run, field_manager, fence: fence.map(self::fence), ..WriteOptions::default() })
}

fn fence(fence: wire::Fence) -> Fence {
    Fence {
        namespace: fence.namespace,
        name: fence.name,
        holder: fence.holder,
        transitions: fence.transitions,
    }
}

/// Parses a request body, which must be a JSON object within the size limit.
pub fn body(bytes: &Bytes) -> Result<Value, Status> {
    let value = tree(bytes)?;
    if value.is_object() { Ok(value) } else { Err(Status::bad_request("the body is not an object")) }
}

/// Parses any untrusted JSON value within the size limit.
pub fn tree(bytes: &[u8]) -> Result<Value, Status> {
    if bytes.len() > crate::limits::BODY_BYTES_MAX {
        return Err(crate::rest::body::too_large());
    }
    let parsed = api::schema::parse_json(bytes);
    parsed.map(|parsed| parsed.value).map_err(|e| Status::bad_request(format!("json parse error: {e}")))
}

/// Parses `DeleteOptions`. An empty body yields null.
pub fn delete_options(bytes: &Bytes) -> Result<Value, Status> {
    if bytes.is_empty() { Ok(Value::Null) } else { body(bytes) }
}

#[cfg(test)]
mod tests {
    use api::GroupResource;

    use super::*;

    #[test]
    fn the_status_is_sent_in_metadata() {
        let pods = GroupResource { group: String::new(), resource: "pods".into() };
        let sent = failure(&Status::not_found(&pods, "p"));
        assert_eq!(sent.code(), Code::NotFound);
        let bytes = sent.metadata().get_bin(STATUS).unwrap().to_bytes().unwrap();
        let back: Status = serde_json::from_slice(&bytes).unwrap();
        assert_eq!(back, Status::not_found(&pods, "p"));
    }

    #[test]
    fn an_error_of_any_size_fits_the_default_metadata_limit() {
        for message in (0..80).flat_map(|n| [" ", "€"].map(|text| text.repeat(100 * n))) {
            let response = failure(&Status::bad_request(message)).into_http::<()>();
            let sizes = response.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + 32);
            assert!(sizes.sum::<usize>() < 7_800);
        }
    }
}
