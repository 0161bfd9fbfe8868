//! Resource quotas: what objects cost, what a quota allows, and whether one fits into the other. Pure.
//!
//! ```text
//!   object --Cost::of--> Cost --+
//!                               +--> Quota::charge: the new `status.used`, or why not
//!   ResourceQuota --Quota::of---+--> Quota::measure: `status.used` from all objects
//! ```
//!
//! Admission charges each write; the controller measures what is there. Rules and messages are those of
//! `pkg/quota/v1` and of the admission plugin ResourceQuota.

mod amounts;
mod cost;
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
    pod::{Basis, Half, is_native, is_pod_level, pod_total},
};
use crate::{GroupResource, Invalid, meta};

/// A write that may cost something.
pub struct Charge<'a> {
    /// What is written.
    pub resource: &'a GroupResource,
    /// Empty for the object itself.
    pub subresource: &'a str,
    /// Before; `None` if it is new.
    pub old: Option<&'a Value>,
    /// After.
    pub new: &'a Value,
    /// The present.
    pub now: Timestamp,
}

impl Charge<'_> {
    /// Whether writes of this kind can cost anything at all.
    pub fn is_due(&self) -> bool {
        let updates = match (self.resource.group.as_str(), self.resource.resource.as_str(), self.subresource)
        {
            ("", "pods", "resize") | ("", "services", "") | ("resource.k8s.io", "resourceclaims", "") => true,
            ("", "persistentvolumeclaims", "" | "status") => true,
            ("", "pods", "") => {
                // The only change of an ordinary update that moves a pod from one scope to another.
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
    /// What is enforced: `status.hard`.
    hard: Amounts,
    /// `status.used`.
    used: Amounts,
    /// What is wished: `spec.hard`.
    wished: Amounts,
    scopes: Vec<Scope>,
}

impl Quota {
    /// Reads a ResourceQuota.
    pub fn of(object: &Value) -> Self {
        Self {
            name: meta::name(object).to_owned(),
            hard: Amounts::read(object.pointer("/status/hard")),
            used: Amounts::read(object.pointer("/status/used")),
            wished: Amounts::read(object.pointer("/spec/hard")),
            scopes: Scope::all(object.get("spec").unwrap_or(&Value::Null)),
        }
    }

    /// What `status.used` says.
    pub fn used(&self) -> &Amounts {
        &self.used
    }

    /// What `spec.hard` says.
    pub fn wished(&self) -> &Amounts {
        &self.wished
    }

    /// Whether `status.hard` is what `spec.hard` wishes.
    pub fn is_settled(&self) -> bool {
        self.hard == self.wished
    }

    /// What `status.used` would be after a write, or `None` if the write costs this quota nothing. The error is why the
    /// write must be refused.
    pub fn charge(&self, charge: &Charge<'_>) -> Result<Option<Amounts>, Invalid> {
        let limited = self.hard.filtered(|name| is_limited(charge.resource, name));
        let cost = Cost::of(charge.resource, charge.new);
        if limited.is_empty() || !self.covers(&cost) {
            return Ok(None);
        }
        if charge.resource.group.is_empty()
            && charge.resource.resource == "pods"
            && let Some(why) = pod::unsaid(charge.new, &limited)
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
        let taken = cost.at(charge.now);
        let negative: Vec<&str> =
            taken.iter().filter(|(_, a)| a.is_negative()).map(|(name, _)| name).collect();
        if !negative.is_empty() {
            return Err(Invalid(format!("quota usage is negative for resource(s): {}", negative.join(","))));
        }
        let before = charge.old.map(|old| Cost::of(charge.resource, old)).filter(|old| self.covers(old));
        let requested =
            taken.beyond(&before.map(|old| old.at(charge.now)).unwrap_or_default()).within(&self.hard);
        if requested.is_empty() {
            return Ok(None);
        }
        let mut used = self.used.clone();
        used.add(&requested);
        // A status says what has happened already.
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

    /// What the objects of one resource take, under the names that `spec.hard` has for it.
    pub fn measure<'a>(
        &self,
        resource: &GroupResource,
        objects: impl Iterator<Item = &'a Cost>,
        now: Timestamp,
    ) -> Amounts {
        let names = self.wished.filtered(|name| is_limited(resource, name));
        let mut used = Amounts::default();
        names.names().for_each(|name| used.count(name, 0));
        for cost in objects.filter(|cost| self.covers(cost)) {
            used.add(&cost.at(now).within(&names));
        }
        used
    }

    fn covers(&self, cost: &Cost) -> bool {
        self.scopes.iter().all(|scope| scope.covers(&cost.facts))
    }
}

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or("")
}

fn items<'a>(object: &'a Value, pointer: &str) -> impl Iterator<Item = &'a Value> {
    object.pointer(pointer).and_then(Value::as_array).into_iter().flatten()
}
