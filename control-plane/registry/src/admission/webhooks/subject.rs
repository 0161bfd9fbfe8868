//! The request as webhooks see it: under which names, and with the objects in which version.

use std::sync::Arc;

use api::{GroupVersionKind, GroupVersionResource, Status, meta};
use serde_json::{Value, json};

use super::{configuration::Webhook, review::Question};
use crate::{
    Resource,
    admission::{
        Operation, Request,
        matching::{Constraints, RequestAttributes},
    },
    catalog::Schema,
    conditions::Variables,
    contract::FieldValidation,
};

/// A request and the names under which its objects are served.
pub(in crate::admission) struct Subject<'a> {
    pub(super) request: &'a Request<'a>,
    /// The other names; those of the request itself come before them in `resources` and `kinds`.
    others: Vec<Arc<Resource>>,
    resources: Vec<GroupVersionResource>,
    kinds: Vec<GroupVersionKind>,
    options: Option<Value>,
}

/// The objects of a request in one version.
#[derive(Debug)]
pub(super) struct VersionedObjects {
    pub(super) object: Option<Value>,
    pub(super) old: Option<Value>,
}

/// The variables of expressions that follow from the request.
pub(in crate::admission) struct CelVariables {
    shown: VersionedObjects,
    pub(in crate::admission) request: Value,
    pub(in crate::admission) namespace: Value,
}

impl CelVariables {
    /// The object, or null.
    pub(in crate::admission) fn object(&self) -> &Value {
        self.shown.object.as_ref().unwrap_or(&Value::Null)
    }

    /// What it was before, or null.
    pub(in crate::admission) fn old(&self) -> &Value {
        self.shown.old.as_ref().unwrap_or(&Value::Null)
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

    /// A new object may have no name yet when it is asked about first, and has one later.
    fn name<'o>(&'o self, object: Option<&'o Value>) -> &'o str {
        let is_new = self.request.operation() == Operation::Create && self.request.subresource().is_empty();
        object.filter(|_| is_new).map_or(self.request.name(), meta::name)
    }

    /// The namespace of a Namespace is itself.
    fn namespace<'o>(&'o self, object: Option<&'o Value>) -> &'o str {
        if self.request.is_for("", "namespaces") { self.name(object) } else { self.request.namespace() }
    }

    /// Whether rules name the request, whatever the labels of its object.
    pub(in crate::admission) fn is_named(&self, constraints: &Constraints) -> bool {
        let (operation, subresource, name) =
            (self.request.operation(), self.request.subresource(), self.request.name());
        let asked = RequestAttributes { operation, subresource, namespace: self.namespace(None), name };
        constraints.named(asked, &self.resources).is_some()
    }

    /// Under which name the request is meant, if it is.
    pub(in crate::admission) async fn meant(
        &self,
        constraints: &Constraints,
        object: &Value,
    ) -> Result<Option<usize>, Status> {
        let request = self.request;
        let present = Some(object).filter(|object| !object.is_null());
        let asked = RequestAttributes {
            operation: request.operation(),
            subresource: request.subresource(),
            namespace: self.namespace(present),
            name: self.name(present),
        };
        constraints.find(request, asked, &self.resources, request.old_object(), present).await
    }

    /// What the expressions of a policy see.
    pub(in crate::admission) async fn seen(
        &self,
        named: usize,
        object: &Value,
    ) -> Result<CelVariables, Status> {
        let shown = self.show(named, object).await?;
        let about = Question { object: None, old: None, ..self.question(named, &shown) };
        let request = serde_json::to_value(about.request()).map_err(Status::internal)?;
        let namespace = match self.request.namespace() {
            "" => None,
            _ if self.request.is_for("", "namespaces") => None,
            name => self.request.find("", "namespaces", "", name).await?,
        };
        let namespace = namespace.map(|namespace| namespace.tree()).transpose()?.unwrap_or_default();
        Ok(CelVariables { shown, request, namespace })
    }

    /// What objects look like in the version that is meant.
    pub(in crate::admission) fn schema(&self, named: usize) -> Option<&Schema> {
        self.row(named).schema.as_ref()
    }

    /// Under which name the request concerns a webhook, if it does.
    pub(super) async fn concerns(&self, webhook: &Webhook, object: &Value) -> Result<Option<usize>, Status> {
        let request = self.request;
        let found = self.meant(&webhook.constraints, object).await?;
        let Some(named) = found.filter(|_| !webhook.conditions.is_empty()) else { return Ok(found) };
        let shown = self.show(named, object).await?;
        // Expressions see the objects only under their own names.
        let about = Question { object: None, old: None, ..self.question(named, &shown) };
        let variables = Variables {
            object: shown.object.as_ref().unwrap_or(&Value::Null),
            old: shown.old.as_ref().unwrap_or(&Value::Null),
            request: &serde_json::to_value(about.request()).map_err(Status::internal)?,
            authorizer: &request.authorizer(),
            resource: (&self.resources[0].group, &self.resources[0].resource),
        };
        let holds = webhook.conditions.hold(&variables).map_err(|why| request.forbid(&why))?;
        Ok(found.filter(|_| holds))
    }

    /// The objects as the webhook's rules name them; `object` is null when there is none.
    pub(super) async fn show(&self, named: usize, object: &Value) -> Result<VersionedObjects, Status> {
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

    /// What admission goes on with after a webhook has changed what it was shown of `before`.
    pub(in crate::admission) async fn take_back(
        &self,
        named: usize,
        before: &Value,
        shown: Value,
    ) -> Result<Value, Status> {
        let request = self.request;
        let taken = request.convert_back(self.row(named), before, shown).await;
        taken.map_err(|why| Status::internal(why.message))
    }

    /// The question, but for its id.
    pub(super) fn question<'q>(&'q self, named: usize, shown: &'q VersionedObjects) -> Question<'q> {
        let request = self.request;
        let object = shown.object.as_ref();
        Question {
            uid: "",
            kind: &self.kinds[named],
            resource: &self.resources[named],
            request_kind: &self.kinds[0],
            request_resource: &self.resources[0],
            subresource: request.subresource(),
            name: self.name(object),
            namespace: self.namespace(object),
            operation: request.operation().word(),
            caller: request.user(),
            object,
            old: shown.old.as_ref(),
            dry_run: request.is_dry_run(),
            options: self.options.as_ref(),
        }
    }
}

/// `CreateOptions`, `UpdateOptions` or `DeleteOptions`; a connection has none.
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
            // What it is when nobody says anything.
            FieldValidation::Warn => {}
        }
    }
    Some(options)
}
