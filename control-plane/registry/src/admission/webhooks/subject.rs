//! Presents a request to webhooks and policies in the resource version that they match.

use std::sync::Arc;

use api::{GroupResource, GroupVersionKind, GroupVersionResource, Status};
use expressions::Authorizer;
use serde_json::{Value, json};

use super::{configuration::Webhook, review::ReviewInput};
use crate::{
    Resource,
    admission::{
        Operation, Request,
        matching::{Constraints, RequestAttributes},
    },
    catalog::Schema,
    conditions::Variables,
    contract::FieldValidation,
    tree,
};

/// An admission request, together with the other API groups and versions that serve the same objects.
pub(in crate::admission) struct Subject<'a> {
    pub(super) request: &'a Request<'a>,
    /// The equivalent resources. `resources` and `kinds` list the requested resource first, followed by
    /// these.
    others: Vec<Arc<Resource>>,
    resources: Vec<GroupVersionResource>,
    kinds: Vec<GroupVersionKind>,
    options: Option<Value>,
}

/// A request's new and old objects in a specific API version.
#[derive(Debug)]
pub(super) struct VersionedObjects {
    pub(super) object: Option<Value>,
    pub(super) old: Option<Value>,
}

/// The CEL variables derived from the request.
pub(in crate::admission) struct CelVariables {
    versioned: VersionedObjects,
    about: Value,
}

impl CelVariables {
    /// Adds the variables that do not come from the request.
    pub(in crate::admission) fn with<'a>(
        &'a self,
        namespace: &'a Value,
        parameters: &'a Value,
        authorizer: &'a dyn Authorizer,
    ) -> Variables<'a> {
        Variables {
            object: self.versioned.object.as_ref().unwrap_or(&Value::Null),
            old: self.versioned.old.as_ref().unwrap_or(&Value::Null),
            request: &self.about,
            namespace,
            parameters,
            authorizer,
        }
    }
}

impl<'a> Subject<'a> {
    pub(in crate::admission) fn of(request: &'a Request<'a>) -> Self {
        let others = request.equivalent_resources();
        let rows = || std::iter::once(request.resource()).chain(others.iter().map(|row| &**row));
        let resources = rows().map(Resource::gvr).collect();
        let kind = |row: &Resource| {
            row.subresource(request.subresource())
                .map_or_else(|| row.gvk(), |subresource| subresource.kind.clone())
        };
        let kinds = rows().map(kind).collect();
        Self { request, others, resources, kinds, options: options(request) }
    }

    fn row(&self, named: usize) -> &Resource {
        match named.checked_sub(1) {
            None => self.request.resource(),
            Some(other) => &self.others[other],
        }
    }

    /// Returns the request's namespace. A Namespace object uses its own name.
    pub(in crate::admission) fn namespace(&self) -> &'a str {
        if self.request.is_for("", "namespaces") {
            self.request.submitted_name()
        } else {
            self.request.namespace()
        }
    }

    /// Whether the rules match the request, ignoring label selectors.
    pub(in crate::admission) fn is_named(&self, constraints: &Constraints) -> bool {
        let (operation, subresource, name) =
            (self.request.operation(), self.request.subresource(), self.request.submitted_name());
        let attributes = RequestAttributes { operation, subresource, namespace: self.namespace(), name };
        constraints.match_rules(attributes, &self.resources).is_some()
    }

    /// Matches the constraints against the requested resource and its equivalent resources. Returns the index
    /// of the match in `resources`, if any.
    pub(in crate::admission) async fn find_match(
        &self,
        constraints: &Constraints,
        object: &Value,
    ) -> Result<Option<usize>, Status> {
        let request = self.request;
        let present = Some(object).filter(|object| !object.is_null());
        let attributes = RequestAttributes {
            operation: request.operation(),
            subresource: request.subresource(),
            namespace: self.namespace(),
            name: request.submitted_name(),
        };
        constraints.find(request, attributes, &self.resources, request.old_object(), present).await
    }

    /// Builds the CEL variables for the matched resource.
    pub(in crate::admission) async fn cel_variables(
        &self,
        named: usize,
        object: &Value,
    ) -> Result<CelVariables, Status> {
        let versioned = self.convert_objects(named, object).await?;
        // CEL exposes the objects only as `object` and `oldObject`, not inside `request`.
        let about = ReviewInput { object: None, old: None, ..self.review_input(named, &versioned) };
        let about = serde_json::to_value(about.request()).map_err(Status::internal)?;
        Ok(CelVariables { versioned, about })
    }

    /// Returns the Namespace of a namespaced object, or null.
    pub(in crate::admission) async fn namespace_object(&self) -> Result<Value, Status> {
        let name = self.request.namespace();
        if name.is_empty() || self.request.is_for("", "namespaces") {
            return Ok(Value::Null);
        }
        let namespaces = GroupResource { group: String::new(), resource: "namespaces".into() };
        let found = self.request.find("", "namespaces", "", name).await?;
        found.ok_or_else(|| Status::not_found(&namespaces, name))?.tree()
    }

    /// Returns the schema of the matched kind, which a subresource may not share with its resource.
    pub(in crate::admission) fn schema(&self, named: usize) -> Option<Schema> {
        let (row, kind) = (self.row(named), &self.kinds[named]);
        if *kind == row.gvk() { row.schema.clone() } else { Schema::builtin(kind) }
    }

    /// Returns the index of the resource that matches the webhook's rules, selectors and conditions, if any.
    pub(super) async fn applies(&self, webhook: &Webhook, object: &Value) -> Result<Option<usize>, Status> {
        let request = self.request;
        let found = self.find_match(&webhook.constraints, object).await?;
        let Some(named) = found.filter(|_| !webhook.conditions.is_empty()) else { return Ok(found) };
        let (variables, authorizer) = (self.cel_variables(named, object).await?, request.authorizer());
        let variables = variables.with(&Value::Null, &Value::Null, &authorizer);
        let holds = webhook.conditions.hold(&variables).map_err(|why| request.forbid(&why))?;
        Ok(found.filter(|_| holds))
    }

    /// Converts the new and old objects to the matched version. `object` is null if the request has none.
    pub(super) async fn convert_objects(
        &self,
        named: usize,
        object: &Value,
    ) -> Result<VersionedObjects, Status> {
        let old = self.request.old_object().unwrap_or(&Value::Null);
        Ok(VersionedObjects { object: self.view(named, object).await?, old: self.view(named, old).await? })
    }

    async fn view(&self, named: usize, object: &Value) -> Result<Option<Value>, Status> {
        if object.is_null() {
            return Ok(None);
        }
        let viewed = self.request.convert(self.row(named), object).await;
        viewed.map(Some).map_err(|why| Status::internal(why.message))
    }

    /// Converts the object that a webhook mutated from the webhook's API version back to the version that
    /// admission uses. `before` is the object before the mutation.
    pub(in crate::admission) async fn merge_view(
        &self,
        named: usize,
        before: &Value,
        versioned: Value,
    ) -> Result<Value, Status> {
        let request = self.request;
        let identity =
            ["name", "namespace", "uid"].map(|field| (field, versioned["metadata"].get(field).cloned()));
        let taken = request.convert_back(self.row(named), before, versioned).await;
        let mut taken = taken.map_err(|why| Status::internal(why.message))?;
        // Unlike a plugin, a webhook or policy can change these. They are checked after the mutating phase.
        if request.stores_object() && request.subresource() != "scale" {
            for (field, value) in identity {
                match value {
                    Some(value) => tree::set(&mut taken, &["metadata", field], value),
                    None => _ = tree::take(&mut taken, &["metadata", field]),
                }
            }
        }
        Ok(taken)
    }

    /// Builds the review inputs, leaving `uid` empty.
    pub(super) fn review_input<'q>(
        &'q self,
        named: usize,
        versioned: &'q VersionedObjects,
    ) -> ReviewInput<'q> {
        let request = self.request;
        let object = versioned.object.as_ref();
        ReviewInput {
            uid: "",
            kind: &self.kinds[named],
            resource: &self.resources[named],
            request_kind: &self.kinds[0],
            request_resource: &self.resources[0],
            subresource: request.subresource(),
            // Webhooks and policies recognize the deletion of a collection by its missing name.
            name: if request.is_collection() { "" } else { request.submitted_name() },
            namespace: self.namespace(),
            operation: request.operation().word(),
            caller: request.user(),
            object,
            old: versioned.old.as_ref(),
            dry_run: request.is_dry_run(),
            options: self.options.as_ref(),
        }
    }
}

/// Returns the request's `CreateOptions`, `UpdateOptions` or `DeleteOptions`, or `None` for a connect
/// request.
fn options(request: &Request<'_>) -> Option<Value> {
    let kind = match request.operation() {
        Operation::Create => "CreateOptions",
        Operation::Update => "UpdateOptions",
        Operation::Delete => "DeleteOptions",
        Operation::Connect => return None,
    };
    let mut options =
        request.delete_options().filter(|options| options.is_object()).cloned().unwrap_or_else(|| json!({}));
    options["kind"] = kind.into();
    options["apiVersion"] = "meta.k8s.io/v1".into();
    if request.is_dry_run() {
        options["dryRun"] = json!(["All"]);
    }
    if request.operation() != Operation::Delete {
        if !request.write_options().field_manager.is_empty() {
            options["fieldManager"] = request.write_options().field_manager.as_str().into();
        }
        match request.write_options().field_validation {
            FieldValidation::Strict => options["fieldValidation"] = "Strict".into(),
            FieldValidation::Ignore => options["fieldValidation"] = "Ignore".into(),
            // `Warn` is the default, so it is omitted.
            FieldValidation::Warn => {}
        }
    }
    Some(options)
}
