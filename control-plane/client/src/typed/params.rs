//! The parameters of list and delete requests.

use bytes::Bytes;
use serde_json::json;

/// The selectors of [`Api::list_with`](super::Api::list_with). The default matches all objects.
#[derive(Clone, Debug, Default)]
#[must_use]
#[non_exhaustive]
pub struct ListParams {
    pub(super) labels: String,
    pub(super) fields: String,
}

impl ListParams {
    /// Sets the label selector, such as `app=web,tier!=cache`.
    pub fn labels(self, selector: &str) -> Self {
        Self { labels: selector.to_owned(), ..self }
    }

    /// Sets the field selector, such as `spec.nodeName=n1`.
    pub fn fields(self, selector: &str) -> Self {
        Self { fields: selector.to_owned(), ..self }
    }
}

/// The deletion propagation policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub enum Propagation {
    /// Dependents are deleted after the owner.
    Background,
    /// Dependents are deleted before the owner.
    Foreground,
    /// Dependents are orphaned.
    Orphan,
}

/// The preconditions and options of [`Api::delete_with`](super::Api::delete_with).
#[derive(Clone, Debug, Default)]
#[must_use]
#[non_exhaustive]
pub struct DeleteParams {
    pub(super) uid: Option<String>,
    resource_version: Option<String>,
    propagation: Option<Propagation>,
    grace_seconds: Option<i64>,
}

impl DeleteParams {
    /// Deletes the dependents after the object.
    pub fn background() -> Self {
        Self::default().propagation(Propagation::Background)
    }

    /// Deletes the dependents before the object.
    pub fn foreground() -> Self {
        Self::default().propagation(Propagation::Foreground)
    }

    /// Keeps the dependents.
    pub fn orphan() -> Self {
        Self::default().propagation(Propagation::Orphan)
    }

    /// Requires the object to have this UID. On a server, an empty UID matches no object.
    pub fn of_uid(uid: &str) -> Self {
        Self { uid: Some(uid.to_owned()), ..Self::default() }
    }

    /// Requires the object to have this resource version, if one is given.
    pub fn resource_version(self, resource_version: Option<String>) -> Self {
        Self { resource_version, ..self }
    }

    /// Overrides the resource's default propagation policy.
    pub fn propagation(self, policy: Propagation) -> Self {
        Self { propagation: Some(policy), ..self }
    }

    /// Overrides the object's grace period. Zero deletes immediately.
    pub fn grace_period(self, seconds: impl Into<Option<i64>>) -> Self {
        Self { grace_seconds: seconds.into(), ..self }
    }

    /// `DeleteOptions` as JSON.
    pub fn body(&self) -> Bytes {
        let mut options = json!({"kind": "DeleteOptions", "apiVersion": "v1"});
        if self.uid.is_some() || self.resource_version.is_some() {
            options["preconditions"] = json!({});
        }
        if let Some(uid) = &self.uid {
            options["preconditions"]["uid"] = json!(uid);
        }
        if let Some(version) = &self.resource_version {
            options["preconditions"]["resourceVersion"] = json!(version);
        }
        if let Some(propagation) = self.propagation {
            options["propagationPolicy"] = json!(propagation);
        }
        if let Some(seconds) = self.grace_seconds {
            options["gracePeriodSeconds"] = json!(seconds);
        }
        Bytes::from(options.to_string())
    }
}
