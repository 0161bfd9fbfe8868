//! Converts gRPC errors to Kubernetes `Status` values and classifies them for failover.

use std::error::Error;

use api::{Reason, Status};
use tonic::Code;

use super::endpoints::Fault;

/// Binary metadata entry that holds the Kubernetes Status as JSON.
const METADATA_KEY: &str = "kontiki-status-bin";
/// Metadata key set by a starting or stale server that rejected a call without processing it.
pub(super) const NOT_READY_KEY: &str = "kontiki-not-ready";

/// The classification of a failed call.
pub(super) struct Verdict {
    /// The status to return to the caller.
    pub(super) status: Status,
    /// Set if the server or the network path failed, so that another server might succeed.
    pub(super) fault: Option<Fault>,
    /// Whether the call is known not to have been processed.
    pub(super) never_sent: bool,
}

pub(super) fn classify(failure: &tonic::Status) -> Verdict {
    if let Some(status) = embedded_status(failure) {
        if failure.metadata().contains_key(NOT_READY_KEY) {
            return Verdict { status, fault: Some(Fault::NotCurrent), never_sent: true };
        }
        // A 503 that names an API group means that its aggregated API server is unavailable, so failing over
        // would not help.
        let names_group = status.details.as_ref().is_some_and(|details| !details.group.is_empty());
        let fault = (status.is(Reason::ServiceUnavailable) && !names_group).then_some(Fault::Degraded);
        return Verdict { status, fault, never_sent: false };
    }
    let is_broken =
        matches!(failure.code(), Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal);
    let fault = is_broken.then_some(Fault::Unreachable);
    Verdict { status: from_code(failure), fault, never_sent: is_connect_failure(failure) }
}

/// The error that ends reads and watches on failover.
pub(super) fn failover_error() -> Status {
    Status::unavailable("the client has moved to another API server")
}

/// Decodes a `Status`. A malformed body becomes an internal error.
pub(super) fn decode(body: &[u8]) -> Status {
    api::json::from_slice(body).unwrap_or_else(|e| Status::internal(format!("undecodable status: {e}")))
}

fn embedded_status(failure: &tonic::Status) -> Option<Status> {
    let bytes = failure.metadata().get_bin(METADATA_KEY)?.to_bytes().ok()?;
    Some(decode(&bytes))
}

fn from_code(failure: &tonic::Status) -> Status {
    let message = match failure.source() {
        Some(cause) => format!("{}: {}", failure.message(), crate::error::chain(cause)),
        None => failure.message().to_owned(),
    };
    match failure.code() {
        Code::Unauthenticated => Status::failure(Reason::Unauthorized, message),
        Code::PermissionDenied => Status::failure(Reason::Forbidden, message),
        Code::InvalidArgument | Code::OutOfRange => Status::bad_request(message),
        Code::DeadlineExceeded => Status::timeout(message),
        Code::Unimplemented => Status::failure(Reason::MethodNotAllowed, message),
        Code::ResourceExhausted => Status::too_many_requests(message, 1),
        Code::Unavailable | Code::Cancelled | Code::Unknown | Code::Aborted => Status::unavailable(message),
        _ => Status::internal(message),
    }
}

fn is_connect_failure(failure: &tonic::Status) -> bool {
    let mut cause = failure.source();
    while let Some(next) = cause {
        if next.is::<tonic::ConnectError>() {
            return true;
        }
        cause = next.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use api::GroupResource;
    use tonic::metadata::{MetadataMap, MetadataValue};

    use super::*;

    #[test]
    fn a_status_in_the_metadata_is_returned() {
        let resource = GroupResource { group: String::new(), resource: "pods".into() };
        let sent = Status::not_found(&resource, "a");
        let mut metadata = MetadataMap::new();
        metadata.insert_bin(METADATA_KEY, MetadataValue::from_bytes(&serde_json::to_vec(&sent).unwrap()));
        let verdict = classify(&tonic::Status::with_metadata(Code::NotFound, "x", metadata));
        assert_eq!(verdict.status, sent);
        assert!(verdict.fault.is_none() && !verdict.never_sent);
    }

    #[test]
    fn a_bare_unavailable_fails_over_without_retrying_writes() {
        let verdict = classify(&tonic::Status::unavailable("gone"));
        assert!(verdict.status.is(Reason::ServiceUnavailable));
        assert!(verdict.fault == Some(Fault::Unreachable) && !verdict.never_sent);
    }

    /// The server may belong to another cluster, such as the hub of a cluster set.
    #[test]
    fn a_status_cannot_nest_documents() {
        let sent = serde_json::to_string(&Status::bad_request("x")).unwrap();
        let with_key = |key: &str| {
            decode(
                sent.replace(r#""metadata":{"#, &format!(r#""metadata":{{"a":{{"{key}":"1"}}"#)).as_bytes(),
            )
        };
        assert_eq!(with_key("b").message, "x");
        assert!(with_key("$serde_json::private::RawValue").message.contains("reserved"));
    }
}
