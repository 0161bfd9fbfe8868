//! The verbs of an authorized request, with their escalation checks, memory budgets and audited objects.

use std::{borrow::Cow, sync::Arc};

use api::{Status, objects::Scope};
use bytes::Bytes;
use fair_share::Permit;
use futures::{StreamExt as _, stream};
use registry::{
    Deleted, Encoded, ListOptions, Listed, PatchBody, Registry, Resource, ServedBy, WatchOptions,
    WatchStream, WriteOptions, Written, past::Unreadable,
};
use serde_json::{Value, json};

use super::{Executor, Request, components, review};
use crate::{
    audit,
    authz::{Authorizer, escalation, upsert},
    inflight, limits,
    request::{Attributes, selector_for},
    resource_metrics, token_request,
};

/// An authorized request for a resource that this server serves. The target of every verb comes from the
/// authorized attributes (invariant C2).
pub struct Authorized<'a> {
    pub(super) executor: &'a Executor,
    pub(super) request: Request<'a>,
    /// The current state, or the state at the point in time of a historical read.
    pub(super) registry: Cow<'a, Registry>,
    pub(super) row: Arc<Resource>,
    pub(super) audit: audit::Objects,
}

/// A decoded write to one object or subresource.
pub enum Write {
    /// Creates an object, posts to a subresource, evaluates a review, or issues a token.
    Create(Value),
    /// Replaces an object or a subresource.
    Update(Value),
    /// Patches an object or a subresource.
    Patch(PatchBody),
    /// Deletes an object. Contains the `DeleteOptions`, or null.
    Delete(Value),
}

/// The response to a [`Write`].
pub struct Object {
    /// The HTTP status code.
    pub code: u16,
    /// The object, or a `Status`.
    pub json: Bytes,
    /// Warnings for the client.
    pub warnings: Vec<String>,
}

impl Object {
    fn new(code: u16, value: &impl serde::Serialize, warnings: Vec<String>) -> Result<Self, Status> {
        Ok(Self { code, json: serde_json::to_vec(value).map_err(Status::internal)?.into(), warnings })
    }
}

impl From<Written> for Object {
    fn from(Written { json, warnings, created }: Written) -> Self {
        Self { code: if created { 201 } else { 200 }, json, warnings }
    }
}

/// The response to a list or deletecollection request.
pub struct List {
    /// The items.
    pub listed: Listed,
    /// Warnings for the client.
    pub warnings: Vec<String>,
    /// The tenant's charge for items that no cache has. Hold it until the items have been sent.
    pub memory: Option<Permit>,
}

impl Authorized<'_> {
    /// Returns the stored resource.
    pub fn row(&self) -> &Resource {
        &self.row
    }

    /// Returns what handles the authorized resource or subresource.
    pub fn served_by(&self) -> ServedBy {
        self.row.served_by(&self.request.what.subresource)
    }

    /// Returns the audit record, for a transport that responds with another shape than the object's.
    pub fn audit(&self) -> &audit::Objects {
        &self.audit
    }

    /// Reads one object or subresource.
    pub async fn get(&self, resource_version: &str) -> Result<Bytes, Status> {
        let (Self { executor, request, registry, row, .. }, what) = (self, self.attributes("get"));
        let json = match self.served_by() {
            ServedBy::Registry => {
                let target = what.target();
                let json = executor.read(*request, || registry.get(&target, resource_version)).await?;
                self.authorizer().confirm_get(request.requester, what).await?;
                json
            }
            ServedBy::Metrics => {
                Box::pin(resource_metrics::get_metrics(&executor.resource_metrics, what)).await?.json.bytes()
            }
            ServedBy::Components => {
                let all = Box::pin(components::list(registry)).await;
                let found = all.iter().find(|component| component.name == what.name);
                found.ok_or_else(|| Status::not_found(&row.group_resource(), &what.name))?.json.bytes()
            }
            ServedBy::Review(_) | ServedBy::TokenIssuer | ServedBy::Connection => {
                return Err(Status::no_such_resource());
            }
        };
        self.audit.record_response(&json);
        Ok(json)
    }

    /// Lists a collection. A historical read skips unreadable objects with a warning.
    pub async fn list(&self, options: &ListOptions) -> Result<List, Status> {
        let (Self { executor, request, registry, row, .. }, what) = (self, self.attributes("list"));
        let unstored = |items| Listed { revision: 0, continue_token: String::new(), remaining: None, items };
        let (listed, left_out, _reading) = match self.served_by() {
            ServedBy::Registry => {
                let scope = self.scope();
                let reading = self.enter_list(&scope, options).await?;
                let (listed, left_out) =
                    executor.read(*request, || registry.list_past(&scope, options)).await?;
                (listed, left_out, reading)
            }
            ServedBy::Metrics => {
                let items =
                    Box::pin(resource_metrics::list_metrics(&executor.resource_metrics, what)).await?;
                (unstored(items), Vec::new(), None)
            }
            ServedBy::Components => {
                (unstored(Box::pin(components::select(registry, options)).await?), Vec::new(), None)
            }
            ServedBy::Review(_) | ServedBy::TokenIssuer | ServedBy::Connection => {
                return Err(Status::no_such_resource());
            }
        };
        let memory =
            executor.inflight.hold_list(request.requester, inflight::unshared_bytes(&listed.items))?;
        self.record_list(&listed);
        let warning = |one: &Unreadable| format!("{} {:?} is left out: {}", row.kind, one.name, one.why);
        Ok(List { listed, warnings: left_out.iter().map(warning).collect(), memory })
    }

    /// Starts a watch. With `from_now`, it starts at the current state, without initial events.
    pub async fn watch(&self, mut options: WatchOptions, from_now: bool) -> Result<WatchStream, Status> {
        let (what, requester, scope) = (self.attributes("watch"), self.request.requester, self.scope());
        options.field_selector = selector_for(&what.name, options.field_selector)?;
        if from_now {
            let one = ListOptions {
                limit: 1,
                resource_version: options.resource_version,
                ..ListOptions::default()
            };
            options.resource_version = self.registry.list(&scope, &one).await?.revision.to_string();
        }
        let events = self.registry.watch(&scope, &options).await?;
        // Deleting a namespace ends only the watches that have started. A client can delay the start, for
        // example with a future resource version, so check that it still has the permission.
        if !scope.namespace.is_empty() && requester.node().is_none() {
            Box::pin(self.authorizer().require(requester, what)).await?;
        }
        if requester.node().is_none() || !matches!(what.resource.as_str(), "secrets" | "configmaps") {
            return Ok(events);
        }
        // A node loses access when its last pod that uses the object is deleted, so authorize each event.
        let check = Box::new((self.authorizer().clone(), requester.clone(), what.clone()));
        Ok(Box::pin(stream::try_unfold((events, check), |(mut events, check)| async move {
            let Some(event) = events.next().await.transpose()? else { return Ok::<_, Status>(None) };
            if event.object.is_some() {
                let (authorizer, requester, what) = &*check;
                Box::pin(authorizer.require(requester, what)).await?;
            }
            Ok(Some((event, (events, check))))
        })))
    }

    /// See [`Executor::until_revoked`].
    pub fn until_revoked(&self) -> impl Future<Output = Status> + Send + use<> {
        self.executor.until_revoked(self.request.requester, self.request.what, self.request.credentials)
    }

    /// Executes a write.
    pub async fn write(&self, write: Write, mut options: WriteOptions) -> Result<Object, Status> {
        let (Self { registry, row, audit, .. }, authorizer) = (self, self.authorizer());
        let (verb, body) = match &write {
            Write::Create(body) => ("create", body),
            Write::Update(body) => ("update", body),
            Write::Patch(patch) => ("patch", patch.value()),
            Write::Delete(body) => ("delete", body),
        };
        let (what, remote) = (self.attributes(verb), self.request.origin.remote);
        if verb == "patch" {
            audit.record_patch(body)
        } else {
            audit.record_request(body)
        }
        let node = self.request.requester.with_source_address(&what.resource, remote.map(|from| from.ip()));
        let (requester, target) = (node.as_ref().unwrap_or(self.request.requester), what.target());
        options.audit = audit.annotations();
        if verb != "delete" {
            options.guard = escalation::guard(authorizer, requester, &target);
        }
        let is_apply = matches!(write, Write::Patch(PatchBody::Apply { .. }));
        if is_apply || verb == "update" && row.create_on_update() {
            options.guard = Some(upsert::guard(authorizer, requester, &target, options.guard.take()));
        }
        let (caller, authenticator) = (&requester.caller, &self.executor.authenticator);
        let object: Object = match (write, self.served_by()) {
            (Write::Create(mut body), ServedBy::Review(question)) => {
                let warnings = row.check_body(&mut body, options.field_validation)?;
                let review = review::evaluate(authenticator, authorizer, self.request, row, question, body);
                Object::new(201, &Box::pin(review).await?, warnings)?
            }
            (Write::Create(body), ServedBy::TokenIssuer) => {
                let issuer = authenticator.issuer().ok_or_else(Status::no_such_resource)?;
                let issuing =
                    token_request::issue(registry, authorizer, issuer, requester, &target, body, &options);
                let (issued, warnings) = Box::pin(issuing).await?;
                Object::new(201, &issued, warnings)?
            }
            (Write::Create(body), _) => {
                Object { code: 201, ..registry.create(caller, &target, body, &options).await?.into() }
            }
            (Write::Update(body), _) => registry.update(caller, &target, body, &options).await?.into(),
            (Write::Patch(patch), _) => registry.patch(caller, &target, patch, &options).await?.into(),
            (Write::Delete(body), _) => {
                check_delete_options(&body)?;
                // Old clients fail on 202, so only this deprecated option asks for it.
                let waits = body["orphanDependents"] == false;
                let deletion = registry.delete(caller, &target, body, &options).await?;
                let warnings = deletion.warnings;
                match deletion.deleted {
                    Deleted::Gone(status) => {
                        audit.record_success(&status);
                        Object::new(200, &status, warnings)?
                    }
                    Deleted::Terminating(json) if waits => Object { code: 202, json, warnings },
                    Deleted::Terminating(json) | Deleted::Removed(json) => {
                        Object { code: 200, json, warnings }
                    }
                }
            }
        };
        audit.record_response(&object.json);
        Ok(object)
    }

    /// Deletes all objects that match the selectors. Returns `None` if the deleted objects exceed the tenant's
    /// memory budget, because it is too late to refuse the request.
    pub async fn delete_collection(
        &self,
        selection: &ListOptions,
        body: Value,
        options: WriteOptions,
    ) -> Result<Option<List>, Status> {
        let (scope, requester) = (self.attributes("deletecollection").scope(), self.request.requester);
        self.audit.record_request(&body);
        check_delete_options(&body)?;
        let options = WriteOptions { audit: self.audit.annotations(), ..options };
        let deletion_warning = self.row().deletion_warning(&body);
        let _reading = self.enter_list(&scope, selection).await?;
        let (listed, mut warnings) =
            self.registry.delete_collection(&requester.caller, &scope, selection, body, &options).await?;
        warnings.extend(deletion_warning.filter(|warning| !warnings.contains(warning)));
        self.record_list(&listed);
        let bytes = listed.items.iter().map(|item| item.json.len()).sum();
        let memory = self.executor.inflight.hold_list(requester, bytes).ok();
        Ok(memory.map(|memory| List { listed, warnings, memory }))
    }

    /// Runs admission for a connect request, such as `pods/exec`, and returns the mutated options and the
    /// warnings.
    pub async fn connect(&self, options: Value) -> Result<(Value, Vec<String>), Status> {
        let Request { requester, what, .. } = self.request;
        self.registry
            .admit_connect(&requester.caller, &what.target(), options, self.audit.annotations())
            .await
    }

    /// Requires the `create` verb regardless of the HTTP method: a WebSocket opens with GET, but running a
    /// command is not a read.
    pub async fn require_create(&self) -> Result<(), Status> {
        let what = Attributes { verb: "create".into(), ..self.request.what.clone() };
        self.authorizer().require(self.request.requester, &what).await
    }

    fn attributes(&self, verb: &str) -> &Attributes {
        assert_eq!(self.request.what.verb, verb, "C2: the executed verb is the authorized verb");
        self.request.what
    }

    fn authorizer(&self) -> &Authorizer {
        &self.executor.readiness.authorizer
    }

    /// Returns the stored collection, which for `podaddresses` is that of pods.
    fn scope(&self) -> Scope {
        let mut scope = self.request.what.scope();
        if scope.resource.resource != self.row.plural {
            scope.resource = self.row.gvr();
        }
        scope
    }

    async fn enter_list(&self, scope: &Scope, options: &ListOptions) -> Result<Option<Permit>, Status> {
        let converter = inflight::converter(&self.registry, scope);
        self.executor.inflight.enter_list(self.request.requester, options, converter).await
    }

    /// Adds a list to the audit event, unless it is too large.
    fn record_list(&self, listed: &Listed) {
        if !self.audit.records_response() {
            return;
        }
        if listed.items.iter().map(|item| item.json.len()).sum::<usize>() > limits::AUDIT_EVENT_BYTES_MAX {
            return self.audit.omit_response();
        }
        let decode = |item: &Arc<Encoded>| -> Option<Value> {
            api::json::trusted::from_slice(&item.json.bytes()).ok()
        };
        self.audit.record_response_value(json!({
            "kind": self.row.list_kind,
            "apiVersion": self.row.api_version(),
            "metadata": list_metadata(listed),
            "items": listed.items.iter().filter_map(decode).collect::<Vec<_>>(),
        }));
    }
}

/// Returns the `metadata` of a list.
pub fn list_metadata(listed: &Listed) -> Value {
    let mut metadata = json!({"resourceVersion": listed.revision.to_string()});
    if !listed.continue_token.is_empty() {
        metadata["continue"] = listed.continue_token.clone().into();
    }
    if let Some(remaining) = listed.remaining.filter(|n| *n > 0) {
        metadata["remainingItemCount"] = remaining.into();
    }
    metadata
}

/// Rejects a body of another kind, whose sender may expect options that would be ignored.
fn check_delete_options(body: &Value) -> Result<(), Status> {
    let kind = body["kind"].as_str().unwrap_or_default();
    if matches!(kind, "" | "DeleteOptions") {
        return Ok(());
    }
    Err(Status::bad_request(format!("decoded object cannot be converted to DeleteOptions: {kind}")))
}
