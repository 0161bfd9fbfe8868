//! The admission plugin trait, and the registry that runs plugins in order.

use std::{
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use api::Status;
use async_trait::async_trait;
use futures::FutureExt as _;
use serde_json::Value;

use super::{Request, built_in::BuiltIn};
use crate::{
    FieldValidation,
    catalog::{Schema, decode},
    limits, offload,
    tree::copy,
};

/// Mutates or rejects requests. See `kontiki::admission` for an example.
///
/// A plugin receives the whole object as it will be stored, even for the `status` and `scale` subresources,
/// but possibly without its [`managedFields`](Self::reads_managed_fields). For a binding, eviction, token
/// request or connect request, the plugin receives the request body.
///
/// Avoid side effects: admission runs again after a write conflict, and a later plugin may still reject the
/// request. A panic or [timeout](Self::timeout) fails only the current request. A plugin must not block its
/// thread.
#[async_trait]
pub trait AdmissionPlugin: Send + Sync + 'static {
    /// The plugin's name in upper camel case, used to disable it.
    fn name(&self) -> &str;

    /// Whether the plugin applies to this request. Called for every write, including those from controllers
    /// and nodes.
    fn handles(&self, request: &Request<'_>) -> bool;

    /// Mutates the object. The name, namespace and server-managed metadata cannot be changed. Unknown fields
    /// are dropped with a warning. Registered plugins are not called for deletions, which have no object.
    async fn mutate(&self, _request: &Request<'_>, _object: &mut Value) -> Result<(), Status> {
        Ok(())
    }

    /// Accepts or rejects the final object. For a deletion the object is null; see [`Request::old_object`].
    async fn validate(&self, _request: &Request<'_>, _object: &Value) -> Result<(), Status> {
        Ok(())
    }

    /// Whether cluster security depends on this plugin. A required plugin cannot be disabled or replaced.
    fn is_required(&self) -> bool {
        false
    }

    /// Whether this plugin replaces an existing one with the same name. It is otherwise treated like any
    /// registered plugin.
    fn is_replacement(&self) -> bool {
        false
    }

    /// Whether [`mutate`](Self::mutate) is called again if the mutating phase has a second round.
    fn is_reinvoked(&self) -> bool {
        false
    }

    /// Whether the plugin needs `managedFields` in the objects it handles. This slows down those writes.
    fn reads_managed_fields(&self) -> bool {
        false
    }

    /// The timeout for one call to the plugin.
    fn timeout(&self) -> Duration {
        limits::ADMISSION_PLUGIN_TIMEOUT
    }
}

/// A plugin with this name is already registered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is already an admission plugin named {0:?}")]
pub struct DuplicatePlugin(pub String);

/// A server's admission plugins in execution order. The default contains the built-in plugins.
#[derive(Clone)]
pub struct Registry {
    entries: Vec<Entry>,
}

#[derive(Clone)]
struct Entry {
    plugin: Arc<dyn AdmissionPlugin>,
    /// Whether the plugin is built in. Built-in plugins enforce their own timeouts and produce well-formed
    /// objects, so no timeout is applied to them and their output is not decoded again.
    is_built_in: bool,
}

impl Default for Registry {
    fn default() -> Self {
        let entry = |plugin: &BuiltIn| Entry { plugin: Arc::new(*plugin), is_built_in: true };
        Self { entries: BuiltIn::ALL.iter().map(entry).collect() }
    }
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.names()).finish()
    }
}

impl Registry {
    /// Adds a plugin, which runs after the built-in and previously registered plugins, and before policies
    /// and webhooks. If the plugin changes the object, the built-in plugins run again, so an injected
    /// container gets a service account token and default limits.
    ///
    /// The plugin is skipped for the server's own writes as `system:apiserver`, such as bootstrap namespaces
    /// and roles, so it cannot block startup.
    pub fn register(&mut self, plugin: Arc<dyn AdmissionPlugin>) -> Result<(), DuplicatePlugin> {
        if let Some(known) = self.entries.iter_mut().find(|entry| entry.plugin.name() == plugin.name()) {
            if !plugin.is_replacement() || known.plugin.is_required() {
                return Err(DuplicatePlugin(plugin.name().to_owned()));
            }
            *known = Entry { plugin, is_built_in: false };
            return Ok(());
        }
        let first_dynamic = BuiltIn::MutatingAdmissionPolicy;
        let at = self.names().take_while(|name| *name != first_dynamic.name()).count();
        self.entries.insert(at, Entry { plugin, is_built_in: false });
        Ok(())
    }

    /// The names of all plugins, in order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.entries.iter().map(|entry| entry.plugin.name())
    }

    pub(crate) fn can_disable(&self, name: &str) -> Result<(), String> {
        match self.entries.iter().find(|entry| entry.plugin.name() == name) {
            Some(entry) if entry.plugin.is_required() => Err(format!("{name} cannot be disabled")),
            Some(_) => Ok(()),
            None => Err(format!("there is no admission plugin named {name:?}")),
        }
    }

    /// Returns whether all plugins are built in. If not, callers must assume that admission reads every field
    /// of an object's spec.
    pub(crate) fn is_built_in_only(&self) -> bool {
        self.entries.iter().all(|entry| entry.is_built_in)
    }

    pub(super) fn reads_managed_fields(&self, request: &Request<'_>) -> Result<bool, Status> {
        for entry in &self.entries {
            if !entry.is_built_in && entry.plugin.reads_managed_fields() && entry.handles(request)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Runs the mutating phase. There are at most two rounds, as in kube-apiserver.
    pub(super) async fn mutate(&self, request: &Request<'_>, object: &mut Value) -> Result<(), Status> {
        for is_second in [false, true] {
            for entry in &self.entries {
                if entry.is_built_in {
                    if entry.handles(request)? {
                        entry.call_isolated(entry.plugin.mutate(request, object)).await?;
                    }
                } else if (!is_second || entry.plugin.is_reinvoked())
                    && !object.is_null()
                    && entry.handles(request)?
                {
                    entry.bounded(request, Box::pin(entry.mutate_and_decode(request, object))).await?;
                }
            }
            if !request.rounds.is_second_wanted() {
                break;
            }
        }
        Ok(())
    }

    /// Runs the validating phase, stopping at the first rejection.
    pub(super) async fn validate(&self, request: &Request<'_>, object: &Value) -> Result<(), Status> {
        for entry in &self.entries {
            if !entry.handles(request)? {
                continue;
            }
            if entry.is_built_in {
                entry.call_isolated(entry.plugin.validate(request, object)).await?;
            } else {
                // Called within the future, so that a panic before the plugin's first await is caught too.
                let call = async { entry.plugin.validate(request, object).await };
                entry.bounded(request, Box::pin(call)).await?;
            }
        }
        Ok(())
    }
}

type Call<'a> = futures::future::BoxFuture<'a, Result<(), Status>>;

impl Entry {
    fn handles(&self, request: &Request<'_>) -> Result<bool, Status> {
        if request.options.disabled_admission_plugins.iter().any(|name| name == self.plugin.name()) {
            return Ok(false);
        }
        // The spec is only partially parsed because no webhook or policy matched when this write began. Skip
        // any that were created since then; they apply to later writes.
        if request.has_partial_spec
            && BuiltIn::DYNAMIC.iter().any(|plugin| plugin.name() == self.plugin.name())
        {
            return Ok(false);
        }
        let handles = catch_unwind(AssertUnwindSafe(|| self.plugin.handles(request)));
        let is_exempt = || !self.is_built_in && request.caller.is_server;
        match handles {
            Ok(handles) => Ok(handles && !is_exempt()),
            Err(_) if is_exempt() => Ok(false),
            Err(_) => Err(self.failed("panicked")),
        }
    }

    async fn call_isolated(&self, call: Call<'_>) -> Result<(), Status> {
        AssertUnwindSafe(call).catch_unwind().await.unwrap_or_else(|_| Err(self.failed("panicked")))
    }

    async fn bounded(&self, request: &Request<'_>, call: Call<'_>) -> Result<(), Status> {
        offload::before_webhook();
        let outcome = tokio::time::timeout(self.plugin.timeout(), self.call_isolated(call)).await;
        // Record the rejection so that the plugin is not called again for the same version of the object.
        outcome.unwrap_or_else(|_| Err(self.failed("timed out"))).inspect_err(|_| request.warnings.refuse())
    }

    /// Runs the plugin's mutation, then decodes the result as if the client had sent it.
    async fn mutate_and_decode(&self, request: &Request<'_>, object: &mut Value) -> Result<(), Status> {
        let mut changed = object.clone();
        self.plugin.mutate(request, &mut changed).await?;
        if changed == *object {
            return Ok(());
        }
        let row = request.row;
        let mut sent = request.cluster.view(request, row, &changed).await?;
        let kind = row.subresource(request.subresource).map_or_else(|| row.gvk(), |sub| sub.kind.clone());
        let schema = if kind == row.gvk() { row.schema.clone() } else { Schema::builtin(&kind) };
        let warnings = decode::check(&kind, schema.as_ref(), &mut sent, FieldValidation::Warn)
            .map_err(|why| self.failed(&format!("made the object invalid: {}", why.message)))?;
        for warning in warnings {
            request.warn(&format!("admission plugin {:?}: {warning}", self.plugin.name()));
        }
        let mut after = request.cluster.merge_view(request, row, object, sent).await?;
        copy(object, &mut after, &["metadata", "managedFields"]);
        *object = after;
        request.reinvoke();
        Ok(())
    }

    fn failed(&self, what: &str) -> Status {
        let message = format!("admission plugin {:?} {what}", self.plugin.name());
        tracing::error!("{message}");
        Status::internal(message)
    }
}
