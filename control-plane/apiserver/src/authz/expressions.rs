//! The authorizer exposed to CEL expressions.
//!
//! Evaluates authorization checks in admission policies (`authorizer.group(..)..check(..)`).

use std::sync::Arc;

use arc_swap::ArcSwap;
use expressions::{Check, Decision};
use parking_lot::RwLock;
use registry::{Caller, outbound::Authorization};

use super::{
    Decision as Verdict,
    chain::{Chain, Step},
    rbac,
};
use crate::{authn::MASTERS, request::Attributes};

/// An authorizer that evaluates only RBAC and `AlwaysAllow`. The registry owns this authorizer, so it must not
/// hold a reference back to the registry.
pub struct ByRoles {
    pub(super) policy: Arc<RwLock<rbac::Policy>>,
    pub(super) chain: Arc<ArcSwap<Chain>>,
}

impl ByRoles {
    /// Whether the chain has `AlwaysAllow`, and no webhook can deny a request before it.
    fn allows_all(&self) -> bool {
        let chain = self.chain.load();
        let last = chain.0.iter().find(|step| matches!(step, Step::AlwaysAllow | Step::Webhook(_)));
        matches!(last, Some(Step::AlwaysAllow))
    }
}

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
        if caller.groups.iter().any(|group| group == MASTERS) || self.allows_all() {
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
        match self.policy.read().authorize(&caller, &what) {
            Verdict::Allow(reason) => Decision { allowed: true, reason, error: None },
            Verdict::NoOpinion(reason)
            | Verdict::Deny(reason)
            | Verdict::DeniedOnError(reason)
            | Verdict::Departed(reason)
            | Verdict::Failed(reason) => Decision { allowed: false, reason, error: None },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Unused;

    impl expressions::Authorizer for Unused {
        fn authorize(&self, _: &Check<'_>, _: &str) -> Decision {
            Decision::default()
        }
    }

    #[test]
    fn always_allow_also_applies_during_admission() {
        for (last, expected) in [(Step::AlwaysAllow, true), (Step::AlwaysDeny, false)] {
            let chain = Arc::new(ArcSwap::from_pointee(Chain(vec![Step::Rbac, last])));
            let authorizer = ByRoles { policy: Arc::default(), chain };
            let decision =
                authorizer.decide(&Caller::new("ann", &[]), &Check::resource(&Unused, "", "pods"), "get");
            assert_eq!(decision.allowed, expected);
        }
    }
}
