//! The filters applied to every authenticated REST or gRPC request: audit, priority and fairness,
//! authorization, timeout and metrics. Filter names follow k8s.io/apiserver.

use std::{sync::Arc, time::Duration};

use api::Status;
use registry::{Registry, offload};
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::{
    audit::{Auditor, Entry, Origin},
    authn::Identity,
    authz::Authorizer,
    flow_control::{Classification, FlowControl, Seats},
    metrics::Metrics,
    request::Attributes,
    traces,
};

/// The stages between authentication and a handler.
pub struct Filters {
    registry: Registry,
    auditor: Arc<Auditor>,
    flow_control: Arc<FlowControl>,
    authorizer: Authorizer,
    metrics: Arc<Metrics>,
    /// Queues for requests that process large objects.
    offload: offload::Queues,
}

impl Filters {
    /// Creates the filter chain.
    pub fn new(
        registry: Registry,
        auditor: Arc<Auditor>,
        flow_control: Arc<FlowControl>,
        authorizer: Authorizer,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self { registry, auditor, flow_control, authorizer, metrics, offload: offload::Queues::default() }
    }

    /// Audits a request that was refused before it reached these filters.
    pub fn audit_refusal(&self, sender: &Identity, what: &Attributes, origin: &Origin, status: &Status) {
        self.auditor.begin(sender, None, what, origin).complete(status.code, Some(status));
    }

    /// Starts the audit entry for a REST request or one action of a gRPC call. `acting` is the impersonated
    /// user, if any.
    pub async fn with_audit<'a>(
        &'a self,
        sender: &'a Identity,
        acting: Option<&'a Identity>,
        what: &'a Attributes,
        origin: &'a Origin,
    ) -> Entry<'a> {
        self.auditor.wait_for_capacity(sender, what).await;
        self.auditor.begin(sender, acting, what, origin)
    }

    /// Returns the FlowSchema and priority level for a request.
    pub fn classify(&self, requester: &Identity, what: &Attributes) -> Classification {
        self.flow_control.classify(requester, what)
    }

    /// Acquires the priority and fairness seats for an action, queuing if necessary.
    pub async fn with_priority_and_fairness(
        &self,
        class: &Classification,
        requester: &Identity,
        what: &Attributes,
    ) -> Result<Option<Seats>, Status> {
        let span = traces::stage("priority and fairness");
        let seats = self.flow_control.enter(&self.registry, class, requester, what).instrument(span).await;
        seats.inspect_err(|_| _ = self.metrics.rejected.inc())
    }

    /// Authorizes the user and attributes of an audit entry, and records the decision in it.
    pub async fn with_authorization(&self, entry: &Entry<'_>) -> Result<(), Status> {
        entry.record_decision(
            self.authorizer
                .authorize(entry.user(), entry.attributes())
                .instrument(traces::stage("authorization"))
                .await,
        )
    }

    /// Runs the handler of an action, and fails with a timeout status at the deadline.
    pub async fn with_timeout<T>(
        &self,
        deadline: Instant,
        namespace: &str,
        handler: impl Future<Output = Result<T, Status>> + Unpin,
    ) -> Result<T, Status> {
        match tokio::time::timeout_at(deadline, self.offload.run(namespace, handler)).await {
            Ok(outcome) => outcome,
            Err(_) => {
                self.metrics.timed_out.inc();
                Err(Status::timeout("request did not complete within the allotted timeout"))
            }
        }
    }

    /// Records the metrics of a finished action.
    pub fn count(&self, what: &Attributes, code: u16, took: Duration) {
        self.metrics.request(&self.registry, what, code, took);
    }
}

/// Asserts that the request is authenticated and authorized (invariants C1 and C2). Called just before the
/// handler runs.
pub fn assert_authorized(entry: &Entry<'_>, requester: &Identity, what: &Attributes) {
    assert!(!requester.is_anonymous(), "C1: an anonymous request reached a handler");
    assert!(entry.is_allowed(), "C1: a request reached a handler without authorization");
    assert!(std::ptr::eq(entry.attributes(), what), "C2: the attributes are not those that were authorized");
    assert!(
        entry.user().caller.user == requester.caller.user,
        "C2: the user differs from the authorized user"
    );
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;
    use crate::authz::Decision;

    #[test]
    fn c1_c2_only_the_authorized_attributes_reach_a_handler() {
        let (auditor, ann) = (Arc::new(Auditor::default()), Identity::new("ann", &[]));
        let (what, origin) =
            (Attributes::default(), Origin::new(&http::Uri::default(), &http::HeaderMap::new(), None));
        let entry = auditor.begin(&ann, None, &what, &origin);
        let passes = |requester: &Identity, what: &Attributes| {
            catch_unwind(AssertUnwindSafe(|| assert_authorized(&entry, requester, what))).is_ok()
        };
        assert!(!passes(&ann, &what));
        entry.record_decision(Decision::Allow(String::new())).unwrap();
        assert!(passes(&ann, &what));
        assert!(!passes(&ann, &Attributes::default()) && !passes(&Identity::new("bob", &[]), &what));
    }
}
