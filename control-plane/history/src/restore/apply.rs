//! Applies a restore plan by sending API requests as the requesting user. A failed step does not stop the
//! others unless they depend on its object.

use std::collections::BTreeSet;

use api::{GroupVersionResource, Reason, Status, meta, objects::Target};
use apiserver::endpoint::{Access, encode};
use http::Method;
use jiff::Timestamp;
use registry::{
    Caller, Resource,
    past::{FIELD_MANAGER, PointInTime},
};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    content, is_container, is_definitions,
    load::{Gap, find, get},
    plan::{Key, Task, needs_claim},
    volumes::{self, Reservation, Reserved},
};
use crate::{
    fields::{self, View},
    limits,
    permissions::Permissions,
    selection::{self, is_core, is_namespaces},
    wire::{Fields, Object, Step, Verb},
};

pub struct Writer<'a> {
    access: &'a Access,
    caller: &'a Caller,
    permissions: Permissions<'a>,
    root: &'a Key,
    /// The oldest revision that the restore reads.
    oldest: i64,
    /// The time of the revision at which the restore was planned.
    now: Timestamp,
    dry_run: bool,
    /// Whether the object named in the request is a namespace or CRD that this restore created.
    is_container_new: bool,
    /// Report notes for the current step.
    notes: Vec<String>,
    /// Describes what the current step cannot restore.
    shortfall: Option<String>,
    /// The objects created so far, including those that a dry run would have created.
    created: BTreeSet<Key>,
}

impl<'a> Writer<'a> {
    pub fn new(
        access: &'a Access,
        caller: &'a Caller,
        permissions: Permissions<'a>,
        root: &'a Key,
        oldest: i64,
        now: Timestamp,
        dry_run: bool,
    ) -> Self {
        Self {
            access,
            caller,
            permissions,
            root,
            oldest,
            now,
            dry_run,
            is_container_new: false,
            notes: Vec::new(),
            shortfall: None,
            created: BTreeSet::new(),
        }
    }

    /// Fails with `Conflict` if any object that the tasks would write has changed after revision `since`.
    pub async fn check_unchanged(&mut self, tasks: &[Task<'_>], since: i64) -> Result<(), Status> {
        let seen = self.access.registry().at(PointInTime::Revision(since)).await?;
        for Task { key, item, verb, collected, .. } in tasks {
            if *verb == Verb::Skip || self.may_read(key).await.is_err() {
                continue;
            }
            let mut is_unchanged = is_same(find(&seen, &item.row, key).await?.as_ref(), item.now.as_ref());
            for (key, item) in collected {
                let dependent = find(&seen, &item.row, key).await?;
                is_unchanged &=
                    dependent.as_ref().map(content::outline) == item.now.as_ref().map(content::outline);
            }
            if !is_unchanged {
                let why = format!("{key} was changed after revision {since}, so nothing was restored");
                return Err(Status::failure(Reason::Conflict, why));
            }
        }
        Ok(())
    }

    /// Applies the tasks and returns the steps for the report. Returns an error if the restore has a single
    /// step and it fails, or if a step that all others depend on fails.
    pub async fn apply(
        mut self,
        tasks: Vec<Task<'_>>,
        gaps: Vec<Gap>,
        deadline: Instant,
    ) -> Result<Vec<Step>, Status> {
        let (mut steps, mut refused, mut ownerless) = (Vec::new(), BTreeSet::new(), Vec::new());
        let is_alone = tasks.iter().filter(|task| task.verb != Verb::Skip).count() == 1;
        let claims =
            tasks.iter().filter(|task| task.verb == Verb::Create && content::is_claims(&task.key.resource));
        let mut missing_claims: BTreeSet<&Key> = claims.map(|task| task.key).collect();
        for task in tasks {
            let Task { key, item, verb, fields, notes, shortfall, amended, spared, collected } = task;
            if let Err(refusal) = self.may_read(key).await {
                // The requesting user may not read this object, so the report must not reveal even its name.
                if (verb != Verb::Skip || shortfall.is_some()) && refused.insert(key.resource.clone()) {
                    let kind = Key::new(key.resource.clone(), "", "");
                    steps.push(failed(&kind, &item.row, refusal.message));
                }
                continue;
            }
            (self.notes, self.shortfall) = (notes, shortfall);
            for other in spared {
                if self.may_read(other).await.is_ok() {
                    self.notes.push(format!("{}/{} is kept", other.resource, other.name));
                }
            }
            let outcome = match (verb, &item.then, &item.now) {
                (Verb::Skip, ..) => Ok(()),
                _ if Instant::now() >= deadline => {
                    Err(Status::timeout("the request timed out: repeat it to restore the remaining objects"))
                }
                _ if missing_claims.iter().any(|claim| needs_claim(key, item, claim)) => {
                    let why = "one of its claims was not restored, so a pod would get an empty volume";
                    Err(Status::failure(Reason::Conflict, why))
                }
                (Verb::Create, Some(then), _) => {
                    Box::pin(self.create(key, &item.row, amended.as_ref().unwrap_or(then))).await.map(
                        |has_owners| {
                            self.created.insert(key.clone());
                            missing_claims.remove(key);
                            if !has_owners {
                                ownerless.push((steps.len(), key, &item.row, then));
                            }
                        },
                    )
                }
                (Verb::Update, Some(then), now) => {
                    Box::pin(self.update(key, &item.row, amended.as_ref().unwrap_or(then), now.as_ref()))
                        .await
                }
                (Verb::Delete, _, Some(now)) => Box::pin(self.delete(key, &item.row, now)).await,
                _ => Ok(()),
            };
            let error = match outcome {
                Err(status)
                    if key == self.root
                        && (is_alone || (verb == Verb::Create && is_container(&key.resource))) =>
                {
                    return Err(status);
                }
                outcome => outcome.err().map(|status| status.message),
            };
            let note = Some(std::mem::take(&mut self.notes).join("; ")).filter(|note| !note.is_empty());
            let partial = error.is_none() && verb != Verb::Skip && self.shortfall.is_some();
            let error = error.or(self.shortfall.take());
            let collected = if error.is_none() { collected } else { Vec::new() };
            steps.push(Step { action: verb, object: object(key, &item.row), fields, note, error, partial });
            for (dependent, item) in collected {
                let note = format!("the garbage collector deletes it with {key}");
                steps.push(step_with_note(Verb::Delete, &self.redact(dependent).await, &item.row, note));
            }
        }
        for (at, key, row, then) in ownerless {
            if let Err(status) = Box::pin(self.adopt(key, row, then)).await {
                steps[at].partial = true;
                steps[at].error = Some(format!("restored without its owner: {}", status.message));
            }
        }
        for Gap { key, row, why, is_expected } in gaps {
            let redacted = self.redact(&key).await;
            if is_expected {
                steps.push(step_with_note(
                    Verb::Skip,
                    &redacted,
                    &row,
                    format!("objects without a controller are not restored: {why}"),
                ));
            } else if redacted == key || refused.insert(key.resource) {
                steps.push(failed(&redacted, &row, why));
            }
        }
        Ok(steps)
    }

    /// Returns the key, with the namespace and name removed if the caller may not read the object.
    async fn redact(&mut self, key: &Key) -> Key {
        if self.may_read(key).await.is_ok() { key.clone() } else { Key::new(key.resource.clone(), "", "") }
    }

    async fn may_read(&mut self, key: &Key) -> Result<(), Status> {
        let name = if key == self.root { key.name.as_str() } else { "" };
        self.permissions.read_at(&key.resource, &key.namespace, name, self.oldest).await
    }

    /// Creates the object and returns whether all of its owner references were restored.
    async fn create(&mut self, key: &Key, row: &Resource, then: &Value) -> Result<bool, Status> {
        let mut object = content::for_create(&key.resource, then);
        Box::pin(self.prepare_claim(key, &mut object)).await?;
        if is_core(&key.resource, "persistentvolumes") {
            volumes::follow_moves(self.access.registry(), meta::uid(then), &mut object).await?;
            volumes::await_claim(self.access.registry(), &mut object).await?;
        }
        let is_definition_pending = self.is_pending(&Key::new(
            selection::resource("apiextensions.k8s.io", "customresourcedefinitions"),
            "",
            &key.resource.to_string(),
        ));
        if row.is_custom() && !is_definition_pending && !self.is_served(row).await {
            let why =
                format!("its CRD no longer exists: undelete customresourcedefinition/{} first", key.resource);
            return Err(Status::failure(Reason::NotFound, why));
        }
        let namespace = Key::new(selection::resource("", "namespaces"), "", &key.namespace);
        if is_definition_pending
            || self.is_pending(&namespace)
            || prerequisite(key, then).is_some_and(|other| self.is_pending(&other))
        {
            // Check the permissions and the namespace without sending the request. Admission would reject the
            // object, because a dry run does not create its prerequisites.
            self.permissions.require("create", &key.resource, &key.namespace, "").await?;
            if row.namespaced && !self.is_pending(&namespace) {
                let target =
                    Target::new(GroupVersionResource::new("", "v1", "namespaces"), "", &key.namespace);
                let found =
                    get(self.access.registry(), target).await?.filter(|found| !meta::is_terminating(found));
                found.ok_or_else(|| Status::not_found(&namespace.resource, &namespace.name))?;
            }
            return Ok(true);
        }
        let owners = self.owners(key, then).await?;
        let has_owners = self.dry_run || owners.len() == content::owners(then).count();
        if !owners.is_empty() {
            object["metadata"]["ownerReferences"] = owners.into();
        }
        match self.write(Method::POST, &path(row, &key.namespace, ""), key, object).await {
            // A controller may already have created the ServiceAccount of the new namespace.
            Err(status)
                if status.is(Reason::AlreadyExists)
                    && self.is_container_new
                    && is_namespaces(&self.root.resource) =>
            {
                return self.update(key, row, then, None).await.map(|()| has_owners);
            }
            created => drop(created?),
        }
        if key == self.root && is_container(&key.resource) {
            self.is_container_new = true;
            if self.dry_run {
                self.notes.push(
                    "for its contents, a dry run checks only your permissions, not admission".to_owned(),
                );
            }
        }
        Ok(has_owners)
    }

    /// Returns whether this is a dry run in which an earlier step would have created the object.
    fn is_pending(&self, key: &Key) -> bool {
        self.dry_run && self.created.contains(key)
    }

    /// Reserves a claim's volume. This precedes the creation of the claim, so that the data survives if the
    /// restore is interrupted between the two writes.
    async fn prepare_claim(&mut self, key: &Key, claim: &mut Value) -> Result<(), Status> {
        let Some(name) = content::volume(&key.resource, claim).map(str::to_owned) else { return Ok(()) };
        let reservation = Reservation {
            access: self.access,
            caller: self.caller,
            claim,
            name: &name,
            dry_run: self.dry_run,
        };
        match reservation.apply(&mut self.permissions).await? {
            Reserved::Existing => self.notes.push(format!("with its volume {name}")),
            Reserved::Recreated { deleted }
                if self.now.duration_since(deleted).as_secs() <= limits::TRASH_S =>
            {
                self.notes.push(format!("with its volume {name}, unless the node has emptied its trash"));
            }
            Reserved::Recreated { .. } => {
                self.shortfall = Some(format!(
                    "its data is probably NOT restored: volume {name} was deleted more than a day ago. If \
                     its pods report FailedMount, run `kontiki volume restore {name}`, or delete the claim to \
                     start with an empty volume"
                ));
            }
            Reserved::Lost => {
                content::forget_volume(claim);
                self.shortfall = Some(format!(
                    "its data is NOT restored: volume {name} no longer exists or is bound to another \
                     claim, so it gets a new volume. To recover a local volume, run `kontiki volume \
                     recover {name}` on its node before undeleting the claim"
                ));
            }
        }
        Ok(())
    }

    /// Whether a custom resource is served. Waits if its CRD was just restored.
    async fn is_served(&self, row: &Resource) -> bool {
        let is_coming = !self.dry_run && self.is_container_new && is_definitions(&self.root.resource);
        let deadline = Instant::now() + limits::DEFINITION_WAIT_MAX;
        while self.access.registry().resource(&row.gvr()).await.is_none() {
            if !is_coming || Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(limits::DEFINITION_POLL).await;
        }
        true
    }

    /// Returns the old object's references to owners that still exist, updated to the owners' current UIDs.
    /// With a stale UID, the garbage collector would delete the object immediately.
    ///
    /// An owner's new UID is filled in only if the requesting user may read that owner. Any client can write
    /// a reference to any object, so the reference alone does not prove access.
    async fn owners(&mut self, key: &Key, then: &Value) -> Result<Vec<Value>, Status> {
        let catalog = self.access.registry().catalog();
        let (references, mut found): (Vec<Value>, _) = (content::owners(then).cloned().collect(), Vec::new());
        for mut reference in references {
            let group = reference["apiVersion"]
                .as_str()
                .and_then(|text| text.split_once('/'))
                .map_or("", |(group, _)| group);
            let row = catalog
                .rows()
                .iter()
                .find(|row| row.group == group && reference["kind"] == row.kind.as_str());
            let Some(row) = row.filter(|row| row.location.is_some()) else { continue };
            let namespace = if row.namespaced { key.namespace.as_str() } else { "" };
            let name = reference["name"].as_str().unwrap_or_default().to_owned();
            let owner = get(self.access.registry(), Target::new(row.gvr(), namespace, &name)).await?;
            let Some(owner) = owner.filter(|owner| !meta::is_terminating(owner)) else { continue };
            let resource = row.group_resource();
            if reference["uid"] == meta::uid(&owner)
                || self.permissions.require("get", &resource, namespace, &name).await.is_ok()
            {
                reference["uid"] = meta::uid(&owner).into();
                found.push(reference);
            }
        }
        Ok(found)
    }

    /// Adds the object's owner references for owners that this restore created after the object itself.
    async fn adopt(&mut self, key: &Key, row: &Resource, then: &Value) -> Result<(), Status> {
        let owners = self.owners(key, then).await?;
        if !owners.is_empty() {
            let patch = json!({"metadata": {"ownerReferences": owners}});
            self.write(Method::PATCH, &path(row, &key.namespace, &key.name), key, patch).await?;
        }
        Ok(())
    }

    /// Reads the current object. Fails with `Conflict` if it changed after the step was planned.
    async fn current(
        &self,
        key: &Key,
        row: &Resource,
        planned: Option<&Value>,
    ) -> Result<Option<Value>, Status> {
        let now = find(self.access.registry(), row, key).await?;
        if planned.is_some() && now.is_some() && !is_same(planned, now.as_ref()) {
            return Err(Status::failure(
                Reason::Conflict,
                format!("{key} was modified concurrently and was skipped"),
            ));
        }
        Ok(now)
    }

    async fn update(
        &mut self,
        key: &Key,
        row: &Resource,
        then: &Value,
        planned: Option<&Value>,
    ) -> Result<(), Status> {
        let mut attempts = 1;
        loop {
            let now = self.current(key, row, planned).await?;
            let now = now.ok_or_else(|| Status::not_found(&key.resource, &key.name))?;
            let object = content::for_update(&key.resource, then, &now);
            match self.write(Method::PUT, &path(row, &key.namespace, &key.name), key, object).await {
                Err(status) if status.is(Reason::Conflict) && attempts < limits::WRITE_ATTEMPTS_MAX => {
                    attempts += 1
                }
                outcome => return outcome.map(drop),
            }
        }
    }

    async fn delete(&self, key: &Key, row: &Resource, planned: &Value) -> Result<(), Status> {
        let (uri, mut attempts) = (path(row, &key.namespace, &key.name), 1);
        while let Some(now) = self.current(key, row, Some(planned)).await? {
            let preconditions =
                json!({"uid": meta::uid(&now), "resourceVersion": meta::resource_version(&now)});
            let mut options = json!({"propagationPolicy": "Background", "preconditions": preconditions});
            if self.dry_run {
                options["dryRun"] = json!(["All"]);
            }
            match self.access.json(self.caller, Method::DELETE, &uri, Some(&options)).await {
                Err(status) if status.is(Reason::Conflict) && attempts < limits::WRITE_ATTEMPTS_MAX => {
                    attempts += 1
                }
                Err(status) if !status.is(Reason::NotFound) => return Err(status),
                _ => break,
            }
        }
        Ok(())
    }

    /// Writes an object. For a Service, retries without any address or port that is already allocated.
    async fn write(
        &mut self,
        method: Method,
        path: &str,
        key: &Key,
        mut object: Value,
    ) -> Result<Value, Status> {
        let uri =
            format!("{path}?fieldManager={FIELD_MANAGER}{}", if self.dry_run { "&dryRun=All" } else { "" });
        let mut attempts = 1;
        loop {
            let refusal = match self.access.json(self.caller, method.clone(), &uri, Some(&object)).await {
                Err(refusal)
                    if is_core(&key.resource, "services") && attempts < limits::WRITE_ATTEMPTS_MAX =>
                {
                    refusal
                }
                outcome => return outcome,
            };
            let note = content::clear_rejected_address(&mut object, &refusal).ok_or(refusal)?;
            self.notes.push(note);
            attempts += 1;
        }
    }
}

/// Returns the object that must exist in the same namespace before admission accepts `object`.
fn prerequisite(key: &Key, object: &Value) -> Option<Key> {
    let (plural, name) = match key.resource.to_string().as_str() {
        "pods" => ("serviceaccounts", &object["spec"]["serviceAccountName"]),
        "rolebindings.rbac.authorization.k8s.io" if object["roleRef"]["kind"] == "Role" => {
            ("roles", &object["roleRef"]["name"])
        }
        _ => return None,
    };
    Some(Key::new(selection::resource(&key.resource.group, plural), &key.namespace, name.as_str()?))
}

/// Whether two states of an object are equal apart from status, which controllers update constantly.
fn is_same(a: Option<&Value>, b: Option<&Value>) -> bool {
    match (a, b) {
        (Some(a), Some(b)) => {
            fields::compare(a, b, View { with_status: false, hides_values: true }).changes.is_empty()
        }
        _ => a.is_none() && b.is_none(),
    }
}

fn path(row: &Resource, namespace: &str, name: &str) -> String {
    let mut path = format!("/{}/{}", if row.group.is_empty() { "api" } else { "apis" }, row.api_version());
    if row.namespaced {
        path += &format!("/namespaces/{}", encode(namespace));
    }
    path += &format!("/{}", row.plural);
    if !name.is_empty() {
        path += &format!("/{}", encode(name));
    }
    path
}

fn object(key: &Key, row: &Resource) -> Object {
    Object {
        group: row.group.clone(),
        version: row.version.clone(),
        resource: row.plural.clone(),
        kind: row.kind.clone(),
        namespace: key.namespace.clone(),
        name: key.name.clone(),
    }
}

fn failed(key: &Key, row: &Resource, why: String) -> Step {
    Step {
        action: Verb::Skip,
        object: object(key, row),
        fields: Fields::default(),
        note: None,
        error: Some(why),
        partial: false,
    }
}

fn step_with_note(action: Verb, key: &Key, row: &Resource, note: String) -> Step {
    Step {
        action,
        object: object(key, row),
        fields: Fields::default(),
        note: Some(note),
        error: None,
        partial: false,
    }
}
