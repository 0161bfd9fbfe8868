//! The authorizer exposed to CEL expressions.
//!
//! Evaluates authorization checks in admission policies (`authorizer.group(..)..check(..)`).

use std::sync::Arc;

use expressions::{Check, Decision};
use parking_lot::RwLock;
use registry::{Caller, outbound::Authorization};

use super::{Decision as Verdict, rbac};
use crate::{authn::MASTERS, request::Attributes};

/// An RBAC-only authorizer. The registry owns this authorizer, so it must not hold a reference back to the
/// registry.
pub struct ByRoles(pub(super) Arc<RwLock<rbac::Policy>>);

impl Authorization for ByRoles {
    fn decide(&self, caller: &Caller, check: &Check<'_>, verb: &str) -> Decision {
        let caller = match &check.service_account {
            None => caller.clone(),
            Some((namespace, name)) => Caller {
                user: api::identity::service_account_user(namespace, name),
                groups: [
                    api::identity::service_account_groups(namespace),
                    vec!["system:authenticated".into()],
                ]
                .concat(),
                ..Caller::default()
            },
        };
        if caller.groups.iter().any(|group| group == MASTERS) {
            return Decision { allowed: true, ..Decision::default() };
        }
        let what = match &check.path {
            Some(path) => Attributes { verb: verb.into(), path: path.clone(), ..Attributes::default() },
            None => Attributes {
                verb: verb.into(),
                group: check.group.clone(),
                version: "*".into(),
                resource: check.resource.clone(),
                subresource: check.subresource.clone(),
                namespace: check.namespace.clone(),
                name: check.name.clone(),
                field_selector: check.field_selector.clone(),
                label_selector: check.label_selector.clone(),
                ..Attributes::default()
            },
        };
        match self.0.read().authorize(&caller, &what) {
            Verdict::Allow(reason) => Decision { allowed: true, reason, error: None },
            Verdict::NoOpinion(reason)
            | Verdict::Deny(reason)
            | Verdict::Departed(reason)
            | Verdict::Failed(reason) => Decision { allowed: false, reason, error: None },
        }
    }
}
