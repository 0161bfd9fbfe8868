//! Peer identity checks. Each request carries the cluster, sender and recipient IDs in its metadata, and a
//! member rejects requests that are not addressed to it.

use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Request, Status};

use super::Incarnations;
use super::incarnations::WrongIncarnation;
use crate::member::MemberId;

const CLUSTER: &str = "kontiki-cluster";
const FROM: &str = "kontiki-from";
const TO: &str = "kontiki-to";
const INCARNATION: &str = "kontiki-incarnation";
const KNOWN: &str = "kontiki-known";

/// A member's cluster ID and member ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) cluster: u64,
    pub(crate) member: MemberId,
}

impl Identity {
    /// Builds a request from this member to `to`, with identity metadata.
    pub(crate) fn request<T>(&self, to: MemberId, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert(CLUSTER, MetadataValue::from(self.cluster));
        metadata.insert(FROM, MetadataValue::from(self.member.0));
        metadata.insert(TO, MetadataValue::from(to.0));
        request
    }

    /// Checks that a request is addressed to this member, and returns the sender's ID.
    pub(crate) fn admit(&self, metadata: &MetadataMap) -> Result<MemberId, Status> {
        let cluster = number(metadata, CLUSTER)?;
        if cluster != self.cluster {
            let detail =
                format!("a request from cluster {cluster:x} reached a member of cluster {:x}", self.cluster);
            return Err(Status::permission_denied(detail));
        }
        let to = number(metadata, TO)?;
        if to != self.member.0 {
            let detail = format!("a call for member {to:x} reached member {}", self.member);
            return Err(Status::permission_denied(detail));
        }
        let from = number(metadata, FROM)?;
        if from == self.member.0 {
            return Err(Status::permission_denied(format!(
                "another process claims to be member {}",
                self.member
            )));
        }
        Ok(MemberId(from))
    }
}

/// Adds this member's incarnation (the random ID of its log), and those of the members selected by
/// `selector`, to request or response metadata.
pub(crate) fn attach_incarnations(
    metadata: &mut MetadataMap,
    incarnations: &Incarnations,
    selector: impl Fn(MemberId) -> bool,
) {
    if let Some(own) = incarnations.own() {
        metadata.insert(INCARNATION, MetadataValue::from(own));
    }
    if let Ok(known) = MetadataValue::try_from(incarnations.as_text(selector)) {
        metadata.insert(KNOWN, known);
    }
}

/// Returns the sender's incarnation (the random ID of its log) from request or response metadata, if present.
pub(crate) fn incarnation(metadata: &MetadataMap) -> Option<u64> {
    number(metadata, INCARNATION).ok()
}

/// Detects members that lost their data, by checking the incarnations (random log IDs) that the calling peer
/// reports for itself and for other members, including this one.
pub(crate) fn check_incarnations(
    metadata: &MetadataMap,
    from: MemberId,
    incarnations: &Incarnations,
) -> Result<(), WrongIncarnation> {
    if let Some(incarnation) = incarnation(metadata) {
        incarnations.check(from, incarnation)?;
    }
    match metadata.get(KNOWN).and_then(|known| known.to_str().ok()) {
        Some(known) => incarnations.check_all(known),
        None => Ok(()),
    }
}

pub(super) fn number(metadata: &MetadataMap, name: &'static str) -> Result<u64, Status> {
    let value = metadata.get(name).and_then(|value| value.to_str().ok()).and_then(|value| value.parse().ok());
    value.ok_or_else(|| Status::invalid_argument(format!("missing request metadata {name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: Identity = Identity { cluster: 7, member: MemberId(1) };

    #[test]
    fn only_calls_of_our_cluster_meant_for_us_are_admitted() {
        let peer = Identity { cluster: 7, member: MemberId(2) };
        let call = |from: Identity, to| ME.admit(from.request(MemberId(to), ()).metadata());
        assert_eq!(call(peer, 1).unwrap(), MemberId(2));
        assert!(call(peer, 3).is_err());
        assert!(call(Identity { cluster: 8, ..peer }, 1).is_err());
        assert!(call(ME, 1).is_err());
        assert!(ME.admit(&MetadataMap::new()).is_err());
    }
}
