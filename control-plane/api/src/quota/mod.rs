//! Resource quota evaluation, as pure functions.
//!
//! ```text
//!   object --Cost::of--> Cost --+
//!                               +--> Quota::charge: the new `status.used`, or an error
//!   ResourceQuota --Quota::of---+--> Quota::measure: `status.used` from all objects
//! ```
//!
//! Admission charges each write against the quota, and the quota controller recomputes usage from the
//! existing objects. Rules and messages follow upstream's `pkg/quota/v1` and ResourceQuota admission plugin.

mod amounts;
mod cost;
mod extended;
mod pod;
mod scope;
#[cfg(test)]
mod tests;

use jiff::Timestamp;
use serde_json::Value;

use self::scope::Scope;
pub use self::{
    amounts::Amounts,
    cost::{Cost, is_counted, is_limited},
    extended::{EXTENDED_CLAIM, ExtendedResources, is_extended, requesting_pod},
    pod::{Basis, ResourceField, is_native, is_pod_level, pod_total},
};
use crate::pointer::{items, text};
use crate::{GroupResource, Invalid, meta};

/// A write to charge against quotas.
pub struct Charge<'a> {
    /// The resource being written.
    pub resource: &'a GroupResource,
    /// The subresource, or empty for the main resource.
    pub subresource: &'a str,
    /// The existing object, or `None` for a create.
    pub old: Option<&'a Value>,
    /// The object after the write.
    pub new: &'a Value,
    /// The current time.
    pub now: Timestamp,
}

impl Charge<'_> {
    /// Whether this write can consume quota.
    pub fn is_due(&self) -> bool {
        let updates = match (self.resource.group.as_str(), self.resource.resource.as_str(), self.subresource)
        {
            ("", "pods", "resize") | ("", "services", "") | ("resource.k8s.io", "resourceclaims", "") => true,
            ("", "persistentvolumeclaims", "" | "status") => true,
            ("", "pods", "") => {
                // In a regular update, only a change to `activeDeadlineSeconds` can move a pod to another
                // quota scope.
                let deadline =
                    |pod: &Value| pod.pointer("/spec/activeDeadlineSeconds").is_some_and(|s| !s.is_null());
                self.old.is_some_and(|old| deadline(old) != deadline(self.new))
            }
            _ => false,
        };
        is_counted(self.resource) && (updates || self.old.is_none() && self.subresource.is_empty())
    }
}

/// One ResourceQuota.
#[derive(Clone, Debug, PartialEq)]
pub struct Quota {
    name: String,
    /// The enforced limits, from `status.hard`.
    hard: Amounts,
    /// `status.used`.
    used: Amounts,
    /// The desired limits, from `spec.hard`.
    spec_hard: Amounts,
    scopes: Vec<Scope>,
}

impl Quota {
    /// Reads a ResourceQuota.
    pub fn of(object: &Value) -> Self {
        Self {
            name: meta::name(object).to_owned(),
            hard: Amounts::read(object.pointer("/status/hard")),
            used: Amounts::read(object.pointer("/status/used")),
            spec_hard: Amounts::read(object.pointer("/spec/hard")),
            scopes: Scope::all(object.get("spec").unwrap_or(&Value::Null)),
        }
    }

    /// Returns `status.used`.
    pub fn used(&self) -> &Amounts {
        &self.used
    }

    /// Returns `spec.hard`.
    pub fn spec_hard(&self) -> &Amounts {
        &self.spec_hard
    }

    /// Whether `status.hard` equals `spec.hard`.
    pub fn is_settled(&self) -> bool {
        self.hard == self.spec_hard
    }

    /// Whether this quota enforces a limit on objects of `resource`, apart from [`ExtendedResources`].
    pub fn limits(&self, resource: &GroupResource) -> bool {
        self.hard.names().any(|name| is_limited(resource, name))
    }

    /// Returns `status.used` after the write, or `None` if the write does not consume this quota. Returns an
    /// error if the write must be rejected. `extended` is a new claim's usage of [`ExtendedResources`].
    pub fn charge(&self, charge: &Charge<'_>, extended: &Amounts) -> Result<Option<Amounts>, Invalid> {
        let limited =
            self.hard.filtered(|name| is_limited(charge.resource, name) || extended.get(name).is_some());
        let cost = Cost::of(charge.resource, charge.new);
        if limited.is_empty() || !self.covers(&cost) {
            return Ok(None);
        }
        if charge.resource.group.is_empty()
            && charge.resource.resource == "pods"
            && let Some(why) = pod::missing_resources(charge.new, &limited)
        {
            return Err(Invalid(format!("failed quota: {}: {why}", self.name)));
        }
        if limited.names().any(|name| self.used.get(name).is_none()) {
            let names: Vec<&str> = limited.names().collect();
            return Err(Invalid(format!(
                "status unknown for quota: {}, resources: {}",
                self.name,
                names.join(",")
            )));
        }
        let mut taken = cost.at(charge.now);
        taken.add(extended);
        let negative: Vec<&str> =
            taken.iter().filter(|(_, a)| a.is_negative()).map(|(name, _)| name).collect();
        if !negative.is_empty() {
            return Err(Invalid(format!("quota usage is negative for resource(s): {}", negative.join(","))));
        }
        let before = charge.old.map(|old| Cost::of(charge.resource, old)).filter(|old| self.covers(old));
        let requested = taken
            .saturating_sub(&before.map(|old| old.at(charge.now)).unwrap_or_default())
            .within(&self.hard);
        if requested.is_empty() {
            return Ok(None);
        }
        let mut used = self.used.clone();
        used.add(&requested);
        // A status update only reports resources that are already in use, so it is allowed to exceed the
        // quota.
        if charge.subresource != "status" {
            let wanted = used.within(&requested);
            let exceeded = wanted.exceeding(&self.hard);
            if !exceeded.is_empty() {
                let only = |amounts: &Amounts| amounts.filtered(|name| exceeded.contains(name));
                return Err(Invalid(format!(
                    "exceeded quota: {}, requested: {}, used: {}, limited: {}",
                    self.name,
                    only(&requested),
                    only(&self.used),
                    only(&self.hard)
                )));
            }
        }
        Ok(Some(used))
    }

    /// Sums the usage of one resource's objects, for the names in `spec.hard`.
    pub fn measure<'a>(
        &self,
        resource: &GroupResource,
        objects: impl Iterator<Item = &'a Cost>,
        now: Timestamp,
    ) -> Amounts {
        let names = self.spec_hard.filtered(|name| is_limited(resource, name));
        let mut used = Amounts::default();
        names.names().for_each(|name| used.count(name, 0));
        for cost in objects.filter(|cost| self.covers(cost)) {
            used.add(&cost.at(now).within(&names));
        }
        used
    }

    fn covers(&self, cost: &Cost) -> bool {
        self.scopes.iter().all(|scope| scope.covers(&cost.attributes))
    }
}
