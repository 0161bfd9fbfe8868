//! Deletes old PodCertificateRequests. A node fetches its certificate within seconds, and creates a new
//! request for each refresh.

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, clock,
    driver::{After, Reconcile, after},
    informer::PartialObject,
    typed::{DeleteParams, resource_of},
};
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::PodCertificateRequest;

use crate::{Options, discovery::when_served, limits};

struct Cleaner {
    client: Client,
    requests: Informer<PartialObject>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new().allow(
        &["get", "list", "watch", "delete"],
        "certificates.k8s.io",
        &["podcertificaterequests"],
    )
}

pub(crate) fn start(context: &Context, _: &Options) {
    when_served::<PodCertificateRequest>(context, |context| {
        let requests = context.informers.partial(&resource_of::<PodCertificateRequest>());
        context
            .controller("podcertificaterequest-cleaner")
            .reconciles(&requests)
            .run(Cleaner { client: context.client.clone(), requests });
    });
}

#[async_trait]
impl Reconcile for Cleaner {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(request) = self.requests.get(key) else { return Ok(After::Change) };
        if let Some(at) = deletion_time(&request, clock::now()) {
            return Ok(after(at));
        }
        let deletion = DeleteParams::of_uid(request.metadata.uid.as_deref().unwrap_or_default());
        self.client
            .namespaced::<PodCertificateRequest>(&key.namespace)
            .delete_with(&key.name, &deletion)
            .await?;
        Ok(After::Change)
    }
}

/// Returns when to delete the request, or `None` if it can be deleted now.
fn deletion_time(request: &PartialObject, now: Timestamp) -> Option<Timestamp> {
    let created = request.metadata.creation_timestamp.as_ref()?.0;
    created.checked_add(limits::POD_CERTIFICATE_REQUEST_AGE_MAX).ok().filter(|at| *at > now)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_request_is_kept_for_a_quarter_of_an_hour() {
        let request = from_value(json!({"metadata": {"creationTimestamp": "1970-01-01T00:00:00Z"}})).unwrap();
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        assert_eq!(deletion_time(&request, at(899)), Some(at(900)));
        assert_eq!(deletion_time(&request, at(900)), None);
    }
}
