//! Authorization checks from CEL expressions.

use std::fmt;

/// Decides authorization checks. It is called during evaluation, so it must be fast and must not block.
pub trait Authorizer: Sync {
    /// Authorizes `check` for the requesting user, or for the service account that the check specifies.
    fn authorize(&self, check: &Check<'_>, verb: &str) -> Decision;
}

/// The result of an [`Authorizer`] check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// Whether the action is allowed.
    pub allowed: bool,
    /// The reason for the decision.
    pub reason: String,
    /// The error that occurred during authorization, if any.
    pub error: Option<String>,
}

/// An authorization check that an expression builds step by step.
#[derive(Clone)]
pub struct Check<'a> {
    pub(crate) authorizer: &'a dyn Authorizer,
    pub(crate) stage: Stage,
    /// The namespace and name of a service account to check instead of the requesting user.
    pub service_account: Option<(String, String)>,
    /// A non-resource path, such as `/healthz`.
    pub path: Option<String>,
    /// Group of the resource.
    pub group: String,
    /// The plural resource name.
    pub resource: String,
    /// The subresource, such as `status`.
    pub subresource: String,
    /// Namespace of the resource.
    pub namespace: String,
    /// Name of the object.
    pub name: String,
    /// The field selector of a collection request.
    pub field_selector: String,
    /// The label selector of a collection request.
    pub label_selector: String,
}

/// The builder stage of a check. Each stage is a distinct CEL type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    Authorizer,
    Path,
    Group,
    Resource,
}

impl fmt::Debug for Check<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {:?} {}/{}", self.stage, self.path, self.group, self.resource)
    }
}

impl<'a> Check<'a> {
    pub(crate) fn new(authorizer: &'a dyn Authorizer) -> Self {
        Self {
            authorizer,
            stage: Stage::Authorizer,
            service_account: None,
            path: None,
            group: String::new(),
            resource: String::new(),
            subresource: String::new(),
            namespace: String::new(),
            name: String::new(),
            field_selector: String::new(),
            label_selector: String::new(),
        }
    }

    /// Creates a resource check, for which an expression only supplies the verb.
    pub fn resource(authorizer: &'a dyn Authorizer, group: &str, resource: &str) -> Self {
        let (group, resource) = (group.to_owned(), resource.to_owned());
        Self { stage: Stage::Resource, group, resource, ..Self::new(authorizer) }
    }

    pub(crate) fn type_name(&self) -> &'static str {
        match self.stage {
            Stage::Authorizer => "kubernetes.authorization.Authorizer",
            Stage::Path => "kubernetes.authorization.PathCheck",
            Stage::Group => "kubernetes.authorization.GroupCheck",
            Stage::Resource => "kubernetes.authorization.ResourceCheck",
        }
    }
}
