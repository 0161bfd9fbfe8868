//! One round: creates the corpus, changes it, checks the cluster and deletes everything.

use std::{collections::BTreeSet, io::Write as _};

use anyhow::{Context as _, ensure};
use harness::wait_for;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};

use super::{
    Arguments, Observer, Target, checks,
    corpus::{self, items, name},
    hostile::pick,
    mutate::{Mutator, type_of},
    rest::{Client, JSON, MERGE_PATCH, NAMESPACE, Resource, Response},
};

/// A method and a content type.
type Verb = (&'static str, &'static str);

const CREATE: Verb = ("POST", JSON);
const UPDATE: Verb = ("PUT", JSON);
const APPLY: Verb = ("PATCH", "application/apply-patch+yaml");
const MERGE: Verb = ("PATCH", MERGE_PATCH);
const STRATEGIC: Verb = ("PATCH", "application/strategic-merge-patch+json");

/// The client errors that kube-apiserver also reports as internal errors.
const EXPECTED_ERRORS: [&str; 2] =
    ["failed to create typed patch object", "more than one PodDisruptionBudget"];
/// Larger objects are not changed further, because they would slow down the rest of the round.
const RETAINED_BYTES_MAX: usize = 8 << 10;
/// What controllers create for the tenant outside its namespace, and would accumulate: a released volume may
/// be retained, and no driver releases an attachment.
const OUTLIVING_COLLECTIONS: [&str; 2] =
    ["/api/v1/persistentvolumes", "/apis/storage.k8s.io/v1/volumeattachments"];

pub struct Round<'a> {
    target: &'a Target,
    observer: &'a mut Observer,
    /// The paths of all stored objects.
    stored: BTreeSet<String>,
    /// Describes the current step in findings.
    position: String,
}

impl<'a> Round<'a> {
    /// Runs a round, and returns whether the cluster is fit for another one.
    pub fn run(
        target: &'a Target,
        observer: &'a mut Observer,
        arguments: &Arguments,
        seed: u64,
    ) -> anyhow::Result<bool> {
        let mut round = Self { target, observer, stored: BTreeSet::new(), position: format!("seed {seed}") };
        let result = round.play(arguments, seed);
        let can_continue = result.is_ok();
        round.check_logs()?;
        round.record(result);
        Ok(can_continue)
    }

    fn play(&mut self, arguments: &Arguments, seed: u64) -> anyhow::Result<()> {
        let Target { client, corpus, dictionary, resources } = self.target;
        self.clients().try_for_each(create_tenant)?;
        let mut objects = Vec::new();
        for mut object in corpus.iter().cloned() {
            let Some(resource) = resources.iter().find(|resource| resource.serves(&object)) else { continue };
            corpus::confine(&mut object);
            let response = wait_for("the server has noticed the preceding objects", || {
                let response = self.write(resource, CREATE, &object)?;
                let is_unknown = response.code == 404 && type_of(&object).is_none();
                ensure!(response.code != 403 && !is_unknown, "{resource}: {response}");
                Ok(response)
            })?;
            self.record(
                response.success().map(drop).with_context(|| format!("{resource} rejects its example")),
            );
            if arguments.kinds.is_empty() || arguments.kinds.contains(&resource.kind.kind) {
                objects.push((resource, object.clone(), object));
            }
        }
        ensure!(!objects.is_empty(), "no kind is selected");
        // Larger objects have more fields to try.
        let weights = objects.iter().map(|(_, example, _)| (example.to_string().len() / 150).clamp(1, 6));
        let indexes: Vec<usize> =
            weights.enumerate().flat_map(|(index, weight)| vec![index; weight]).collect();
        let mut seeds = StdRng::seed_from_u64(seed);
        for step in 0..arguments.steps {
            // Each step has its own generator, so a response that depends on timing affects only one object.
            let mut mutator = Mutator { rng: StdRng::from_rng(&mut seeds), dictionary };
            let (resource, example, object) = &mut objects[pick(&mut mutator.rng, &indexes)];
            // Start over at times, because one change can make controllers ignore all later ones.
            if mutator.rng.random_bool(if type_of(example).is_some() { 0.2 } else { 0.6 }) {
                object.clone_from(example);
            }
            self.position = format!("seed {seed}, step {step}");
            self.step(&mut mutator, resource, object)?;
            self.check_logs()?;
        }
        self.position = format!("seed {seed}, after the last step");
        let state = client.get("/metrics/state", "*/*")?;
        self.record(state.success().map(drop).context("/metrics/state"));
        self.record(checks::rolls_out(client, seed));
        self.record(self.observer.processes.become_idle(client));
        self.clean_up()
    }

    /// Sends one change. `object` is the last accepted version.
    fn step(
        &mut self,
        mutator: &mut Mutator<'_>,
        parent: &Resource,
        object: &mut Value,
    ) -> anyhow::Result<()> {
        let (Target { corpus, resources, .. }, rng) = (self.target, &mut mutator.rng);
        let parts: Vec<&Resource> = resources.iter().filter(|part| part.path == parent.path).collect();
        let resource = if rng.random_ratio(1, 3) { parent } else { pick(rng, &parts) };
        let verb = if resource.allows("create") && (rng.random() || !resource.allows("update")) {
            CREATE
        } else if !resource.allows("patch") {
            UPDATE
        } else if type_of(object).is_some() {
            pick(rng, &[MERGE, MERGE, STRATEGIC, APPLY, UPDATE])
        } else {
            pick(rng, &[MERGE, APPLY])
        };
        let mut changed = object.clone();
        if resource.kind != parent.kind {
            let example = corpus.iter().find(|example| example["kind"] == resource.kind.kind);
            changed = example.with_context(|| format!("corpus.yaml lacks {resource}"))?.clone();
            changed["metadata"]["name"] = json!(name(object));
        } else if verb == CREATE && name(object) == "x" && rng.random_ratio(1, 5) {
            // A second object competes for the same pods, hosts or devices. Controllers derive further names
            // from the long ones.
            changed["metadata"]["name"] = json!("y".repeat(pick(rng, &[1, 52, 63, 253])));
        }
        let in_status = matches!(resource.subresource.as_str(), "status" | "approval");
        let changes: Vec<String> = (0..pick(rng, if in_status { &[1, 2, 3] } else { &[1, 1, 2] }))
            .map(|_| mutator.mutate(&mut changed, in_status))
            .collect();
        corpus::confine(&mut changed);
        self.position += &format!(": {} {} {resource} {:.12}: {changes:?}", verb.0, verb.1, name(&changed));
        let mut response = self.write(resource, verb, &changed)?;
        if response.code == 404 {
            // The object was evicted, or a controller deleted it.
            self.write(parent, CREATE, object)?;
            response = self.write(resource, verb, &changed)?;
        }
        if response.code < 300
            && (&changed["kind"], name(&changed)) == (&object["kind"], name(object))
            && changed.to_string().len() < RETAINED_BYTES_MAX
        {
            *object = changed;
        }
        Ok(())
    }

    /// Sends a write and checks its outcome. If only kube-apiserver rejects it, returns that response.
    fn write(&mut self, resource: &Resource, verb: Verb, object: &Value) -> anyhow::Result<Response> {
        let response = send(&self.target.client, resource, verb, object, "Ignore")?;
        let outcome = if response.code < 300 { "accepted".to_owned() } else { response.to_string() };
        let line = format!("{:.3} {} -> {outcome}\n", jiff::Timestamp::now(), self.position);
        self.observer.journal.write_all(line.as_bytes())?;
        let (accepted, sent) = self.observer.counts.entry(resource.to_string()).or_default();
        *accepted += usize::from(response.code < 300);
        *sent += 1;
        if response.code == 500 && !EXPECTED_ERRORS.iter().any(|error| outcome.contains(error)) {
            self.record(response.success().map(drop));
        }
        if response.code >= 300 {
            return Ok(response);
        }
        if resource.allows("update") {
            self.stored.insert(format!("{}/{}", resource.path, name(object)));
            self.read(resource, name(object))?;
        }
        if let Some(upstream) = &mut self.observer.upstream {
            let Ok(response) = send(&upstream.client, resource, verb, object, "Strict") else {
                // kube-apiserver closes the connection if its handler panics.
                upstream.client.get("/readyz", "*/*").context("kube-apiserver has exited")?;
                return Ok(response);
            };
            // The corpus itself may use features that an older kube-apiserver lacks.
            if upstream.rejects(resource, &response, &self.position) && !self.target.corpus.contains(object) {
                return Ok(response);
            }
        }
        Ok(response)
    }

    fn read(&mut self, written: &Resource, name: &str) -> anyhow::Result<()> {
        let Target { client, resources, .. } = self.target;
        let is_version = |one: &&Resource| {
            one.subresource.is_empty() && (one.kind.kind == written.kind.kind || one.path == written.path)
        };
        for version in resources.iter().filter(is_version) {
            let result = checks::is_readable(client, version, name);
            let is_gone = |path: &str| anyhow::Ok(client.get(path, JSON)?.code == 404);
            // A controller may have deleted the object, and a changed CRD may no longer serve the version.
            if result.is_err() && !is_gone(&format!("{}/{name}", written.path))? && !is_gone(&version.path)? {
                self.record(result.with_context(|| format!("{version} is unreadable")));
            }
        }
        Ok(())
    }

    fn clean_up(&self) -> anyhow::Result<()> {
        let Target { client, resources, .. } = self.target;
        for path in self.stored.iter().rev() {
            self.clients().try_for_each(|client| client.remove(path))?;
        }
        let namespace = format!("/api/v1/{NAMESPACE}");
        client.send("DELETE", &namespace, &[], String::new())?.success()?;
        wait_for("the tenant's namespace is deleted", || {
            let response = client.get(&namespace, JSON)?;
            if response.code == 404 {
                return Ok(());
            }
            // Objects that controllers created from templates have arbitrary finalizers and grace periods.
            for resource in resources.iter().filter(|one| one.path.contains(NAMESPACE) && one.allows("list"))
            {
                for object in items(&client.get(&resource.path, JSON)?.json().unwrap_or_default()["items"]) {
                    if object["metadata"]["deletionTimestamp"].is_string() {
                        client.remove(&format!("{}/{}", resource.path, name(object)))?;
                    }
                }
            }
            anyhow::bail!("{}", response.json()?["status"])
        })?;
        for path in OUTLIVING_COLLECTIONS {
            for object in items(&client.get(path, JSON)?.json()?["items"]) {
                client.remove(&format!("{path}/{}", name(object)))?;
            }
        }
        Ok(())
    }

    fn clients(&self) -> impl Iterator<Item = &Client> {
        [&self.target.client]
            .into_iter()
            .chain(self.observer.upstream.iter().map(|upstream| &upstream.client))
    }

    fn check_logs(&mut self) -> anyhow::Result<()> {
        for fault in self.observer.processes.logged_faults()? {
            self.record(Err(anyhow::Error::msg(fault)));
        }
        Ok(())
    }

    fn record(&mut self, result: anyhow::Result<()>) {
        if let Err(finding) = result
            && self.observer.findings.insert(format!("{finding:#}"))
        {
            println!("FINDING: {finding:#}\n    {}", self.position);
        }
    }
}

/// Creates a namespace in which the tenant may do anything, with the quotas that keep it from legitimately
/// occupying the node.
fn create_tenant(client: &Client) -> anyhow::Result<()> {
    client.create("/api/v1/namespaces", &json!({"metadata": {"name": "fuzz"}}))?;
    let binding = json!({"metadata": {"name": "tenant"}, "subjects": [{"kind": "User", "name": "tenant"}],
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
    client.create(&format!("/apis/rbac.authorization.k8s.io/v1/{NAMESPACE}/rolebindings"), &binding)?;
    let selected =
        |scope, operator| json!({"matchExpressions": [{"scopeName": scope, "operator": operator}]});
    for (name, spec) in [
        ("objects", json!({"hard": {"count/pods": "80", "persistentvolumeclaims": "30"}})),
        // Workloads must leave room for the corpus's own pods, which have a priority class.
        (
            "workloads",
            json!({"hard": {"pods": "25"}, "scopeSelector": selected("PriorityClass", "DoesNotExist")}),
        ),
        (
            "affinity",
            json!({"hard": {"pods": "0"}, "scopeSelector": selected("CrossNamespacePodAffinity", "Exists")}),
        ),
    ] {
        client.create(
            &format!("/api/v1/{NAMESPACE}/resourcequotas"),
            &json!({"metadata": {"name": name}, "spec": spec}),
        )?;
    }
    Ok(())
}

/// Writes a namespaced object as the tenant, and any other as the administrator. A creation replaces an
/// existing object, so that immutable fields vary too.
fn send(
    client: &Client,
    resource: &Resource,
    verb: Verb,
    object: &Value,
    field_validation: &str,
) -> anyhow::Result<Response> {
    let own = format!("{}/{}", resource.path, name(object));
    let path = match resource.subresource.as_str() {
        "" if verb == CREATE => resource.path.clone(),
        "" => own.clone(),
        subresource => format!("{own}/{subresource}"),
    };
    let force = if verb == APPLY { "&force=true" } else { "" };
    let path = format!("{path}?fieldManager=fuzz&fieldValidation={field_validation}{force}");
    let mut headers = vec![("content-type", verb.1)];
    headers.extend(path.contains(NAMESPACE).then_some(("impersonate-user", "tenant")));
    let response = client.send(verb.0, &path, &headers, object.to_string())?;
    if response.code == 409 && response.status()["reason"] == "AlreadyExists" {
        client.remove(&own)?;
        return client.send(verb.0, &path, &headers, object.to_string());
    }
    Ok(response)
}
