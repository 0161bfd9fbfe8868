//! Workloads with a pod template. They share one strategy, parameterized by kind.

use api::{meta::generation, pointer::Pointer as _, selector::LabelSelector, status::Cause};
use serde_json::{Value, json};

use super::{
    Context, NameRule, Selectable, Strategy, claim_spec, job, pod_rules, pod_spec,
    rules::{self, immutable, items, non_negative, one_of, text},
    warnings,
};
use crate::tree::{set, set_default, take};

/// A kind that owns a pod template.
pub(crate) struct Workload {
    pub(crate) kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    ReplicationController,
    ReplicaSet,
    Deployment,
    StatefulSet,
    DaemonSet,
    Job,
}

const REPLICAS: &[Selectable] = &[Selectable::or("status.replicas", &["status", "replicas"], "0")];
const SUCCESSFUL: &[Selectable] = &[Selectable::or("status.successful", &["status", "succeeded"], "0")];

impl Strategy for Workload {
    fn name_rule(&self) -> NameRule {
        if self.kind == Kind::StatefulSet { NameRule::Label } else { NameRule::Subdomain }
    }

    fn selectable(&self) -> &'static [Selectable] {
        match self.kind {
            Kind::ReplicationController | Kind::ReplicaSet => REPLICAS,
            Kind::Job => SUCCESSFUL,
            Kind::Deployment | Kind::StatefulSet | Kind::DaemonSet => &[],
        }
    }

    fn orphans_by_default(&self) -> bool {
        matches!(self.kind, Kind::ReplicationController | Kind::Job)
    }

    fn propagation_warning(&self) -> Option<&'static str> {
        (self.kind == Kind::Job).then_some("child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress this warning")
    }

    fn defaults(&self, object: &mut Value) {
        if let Some(template) = object.pointer_mut("/spec/template").filter(|t| t.is_object()) {
            pod_spec::template_defaults(template);
        }
        if self.kind == Kind::ReplicationController {
            let labels = object.at("/spec/template/metadata/labels").cloned();
            if let Some(labels) = labels.filter(|l| l.as_object().is_some_and(|l| !l.is_empty())) {
                set_default(object, &["spec", "selector"], labels.clone());
                set_default(object, &["metadata", "labels"], labels);
            }
        }
        match self.kind {
            Kind::ReplicationController | Kind::ReplicaSet => set_default(object, &["spec", "replicas"], 1),
            Kind::Deployment => deployment_defaults(object),
            Kind::StatefulSet => stateful_set_defaults(object),
            Kind::DaemonSet => daemon_set_defaults(object),
            Kind::Job => job::defaults(object),
        }
    }

    fn default_labels<'a>(&self, object: &'a Value) -> Option<&'a Value> {
        object.at("/spec/template/metadata/labels").filter(|_| self.kind == Kind::Job)
    }

    fn prepare_create(&self, _: Context<'_>, object: &mut Value) {
        match self.kind {
            Kind::Job => job::generate_selector(object),
            Kind::DaemonSet => set_template_generation(object, template_generation(object).max(1)),
            Kind::ReplicationController | Kind::ReplicaSet | Kind::Deployment | Kind::StatefulSet => {}
        }
    }

    fn prepare_update(&self, _: Context<'_>, old: &Value, new: &mut Value) {
        if self.kind == Kind::DaemonSet {
            // The server maintains the template generation and ignores the client's value.
            let is_changed = old.at("/spec/template") != new.at("/spec/template");
            set_template_generation(new, template_generation(old).max(1).saturating_add(is_changed.into()));
        }
    }

    fn status_defaults(&self, object: &mut Value) {
        if self.kind == Kind::ReplicationController
            && object.at("/metadata/labels").is_none()
            && let Some(labels) = object.at("/spec/template/metadata/labels").cloned()
        {
            set(object, &["metadata", "labels"], labels);
        }
    }

    fn spec_fields_unused_by_status(&self) -> &'static [&'static str] {
        // A Job's template provides its default labels.
        if self.kind == Kind::Job { &[] } else { &["template", "volumeClaimTemplates"] }
    }

    fn prepare_status(&self, _: Context<'_>, old: &Value, new: &mut Value) {
        if self.kind == Kind::DaemonSet {
            set_template_generation(new, template_generation(old).max(1));
        }
    }

    fn warnings(&self, old: Option<&Value>, new: &Value) -> Vec<String> {
        if self.kind == Kind::DaemonSet
            && old.is_some_and(|old| template_generation(old) == template_generation(new))
        {
            return Vec::new();
        }
        let mut messages = match self.kind {
            Kind::Job => warnings_of_job(old, new, "spec"),
            _ => warnings_of_template(old, new, "spec.template."),
        };
        match self.kind {
            Kind::StatefulSet => {
                for (at, claim) in items(new.at("/spec/volumeClaimTemplates")).enumerate() {
                    warnings::of_claim(
                        &format!("spec.volumeClaimTemplates[{at}]"),
                        &claim["spec"],
                        &mut messages,
                    );
                }
                if new["spec"]["revisionHistoryLimit"].as_i64().is_some_and(|limit| limit < 0) {
                    messages.push("spec.revisionHistoryLimit: a negative value retains all historical revisions; a value >= 0 is recommended".to_owned());
                }
            }
            Kind::DaemonSet => {}
            Kind::ReplicationController | Kind::ReplicaSet | Kind::Deployment | Kind::Job => {
                messages.extend(warning_of_name(old, new));
            }
        }
        messages
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        non_negative("spec.replicas", object.at("/spec/replicas"), causes);
        non_negative("spec.minReadySeconds", object.at("/spec/minReadySeconds"), causes);
        if self.kind != Kind::StatefulSet {
            non_negative("spec.revisionHistoryLimit", object.at("/spec/revisionHistoryLimit"), causes);
        }
        self.validate_selector(object, causes);
        match self.kind {
            // Validate the template as the controller will complete it, with claim volumes and generated
            // hostnames.
            Kind::StatefulSet => {
                template(self.kind, "spec.template", Some(&effective_template(object)), causes)
            }
            _ => template(self.kind, "spec.template", object.at("/spec/template"), causes),
        }
        match self.kind {
            Kind::Deployment => deployment(object, causes),
            Kind::DaemonSet => daemon_set(object, causes),
            Kind::StatefulSet => stateful_set(object, causes),
            Kind::Job => {
                job::validate_names(object, causes);
                job::validate("spec", &object["spec"], causes);
            }
            Kind::ReplicationController | Kind::ReplicaSet => {}
        }
    }

    fn validate_create(&self, object: &Value, causes: &mut Vec<Cause>) {
        // These fields are immutable, so they are validated only on create.
        for (at, claim) in items(object.at("/spec/volumeClaimTemplates")).enumerate() {
            let path = format!("spec.volumeClaimTemplates[{at}].spec");
            claim_spec::validate(&path, claim.get("spec"), causes);
        }
        let service = text(object, "/spec/serviceName");
        if !service.is_empty() {
            rules::dns_label("spec.serviceName", &service.into(), causes);
        }
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        // Skip StatefulSets here, because a separate immutability check of their whole spec already covers
        // the selector.
        if self.kind != Kind::ReplicationController && self.kind != Kind::StatefulSet {
            immutable("spec.selector", "/spec/selector", old, new, causes);
        }
        match self.kind {
            Kind::StatefulSet => stateful_set_change(old, new, causes),
            Kind::Job => job::validate_change(old, new, causes),
            Kind::ReplicationController => non_convertible_fields(old, new, causes),
            Kind::ReplicaSet | Kind::Deployment | Kind::DaemonSet => {}
        }
    }
}

impl Workload {
    fn validate_selector(&self, object: &Value, causes: &mut Vec<Cause>) {
        const LABELS: &str = "spec.template.metadata.labels";
        const DIFFERENT: &str = "`selector` does not match template `labels`";
        let labels = object.at("/spec/template/metadata/labels").unwrap_or(&Value::Null);
        let Some(selector) = object.at("/spec/selector").filter(|selector| selector.is_object()) else {
            if self.kind != Kind::DaemonSet {
                causes.push(Cause::required("spec.selector", ""));
            }
            // An absent selector matches nothing, so it does not match the template's labels either.
            if self.kind != Kind::ReplicationController {
                causes.push(Cause::invalid(LABELS, labels, DIFFERENT));
            }
            return;
        };
        let parsed = if self.kind == Kind::ReplicationController {
            let pairs = rules::entries(Some(selector)).filter_map(|(k, v)| Some((k.as_str(), v.as_str()?)));
            Ok(LabelSelector::from_map(pairs))
        } else {
            rules::selector("spec.selector", Some(selector), causes);
            LabelSelector::from_object(selector)
        };
        match parsed {
            Err(_) => causes.push(Cause::invalid("spec.selector", selector, "invalid label selector")),
            Ok(parsed) if parsed.is_empty() && self.kind == Kind::ReplicationController => {
                causes.push(Cause::required("spec.selector", ""));
            }
            Ok(parsed) if parsed.is_empty() && self.kind != Kind::Job => {
                let name = match self.kind {
                    Kind::Deployment => "deployment",
                    Kind::StatefulSet => "statefulset",
                    Kind::DaemonSet => "daemonset",
                    Kind::ReplicaSet | Kind::Job | Kind::ReplicationController => "replicaset",
                };
                let why = format!("empty selector is invalid for {name}");
                causes.push(Cause::invalid("spec.selector", selector, &why));
            }
            Ok(parsed) if parsed.matches_value(labels) => {}
            Ok(_) => causes.push(Cause::invalid(LABELS, labels, DIFFERENT)),
        }
    }
}

/// Returns a StatefulSet's template with a volume for each claim template, and without the controller-set
/// `hostname` and `subdomain`.
fn effective_template(object: &Value) -> Value {
    let mut template = object.at("/spec/template").cloned().unwrap_or_default();
    let claims: std::collections::BTreeSet<&str> =
        items(object.at("/spec/volumeClaimTemplates")).map(|claim| text(claim, "/metadata/name")).collect();
    if !template.get("spec").is_some_and(Value::is_object) {
        return template;
    }
    take(&mut template, &["spec", "hostname"]);
    take(&mut template, &["spec", "subdomain"]);
    let own = items(template.at("/spec/volumes")).filter(|own| !claims.contains(text(own, "/name")));
    let volume = |name: &&str| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
    // Append the volumes for `volumeClaimTemplates` last, so that the user's own volumes keep their indexes
    // in error paths.
    let volumes: Vec<Value> = own.cloned().chain(claims.iter().map(volume)).collect();
    set(&mut template, &["spec", "volumes"], volumes);
    template
}

/// The annotation that counts changes to a DaemonSet's template. No served API version has a field for it.
pub(crate) const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

fn template_generation(object: &Value) -> i64 {
    api::meta::annotation(object, TEMPLATE_GENERATION).and_then(|count| count.parse().ok()).unwrap_or(0)
}

fn set_template_generation(object: &mut Value, count: i64) {
    set(object, &["metadata", "annotations", TEMPLATE_GENERATION], count.to_string());
}

fn deployment_defaults(object: &mut Value) {
    set_default(object, &["spec", "replicas"], 1);
    set_default(object, &["spec", "revisionHistoryLimit"], 10);
    set_default(object, &["spec", "progressDeadlineSeconds"], 600);
    set_default(object, &["spec", "strategy", "type"], "RollingUpdate");
    if text(object, "/spec/strategy/type") == "RollingUpdate" {
        set_default(object, &["spec", "strategy", "rollingUpdate", "maxUnavailable"], "25%");
        set_default(object, &["spec", "strategy", "rollingUpdate", "maxSurge"], "25%");
    }
}

fn stateful_set_defaults(object: &mut Value) {
    set_default(object, &["spec", "replicas"], 1);
    set_default(object, &["spec", "revisionHistoryLimit"], 10);
    set_default(object, &["spec", "podManagementPolicy"], "OrderedReady");
    if object.at("/spec/ordinals").is_some() {
        set_default(object, &["spec", "ordinals", "start"], 0);
    }
    // If the client sets the type without `rollingUpdate`, that block is not defaulted.
    let kind = text(object, "/spec/updateStrategy/type");
    if kind.is_empty() || kind == "RollingUpdate" && object.at("/spec/updateStrategy/rollingUpdate").is_some()
    {
        set_default(object, &["spec", "updateStrategy", "type"], "RollingUpdate");
        set_default(object, &["spec", "updateStrategy", "rollingUpdate", "partition"], 0);
        set_default(object, &["spec", "updateStrategy", "rollingUpdate", "maxUnavailable"], 1);
    }
    set_default(object, &["spec", "persistentVolumeClaimRetentionPolicy", "whenDeleted"], "Retain");
    set_default(object, &["spec", "persistentVolumeClaimRetentionPolicy", "whenScaled"], "Retain");
    for claim in crate::tree::items_mut(object, "/spec/volumeClaimTemplates") {
        set(claim, &["apiVersion"], "v1");
        set(claim, &["kind"], "PersistentVolumeClaim");
        set_default(claim, &["spec", "volumeMode"], "Filesystem");
        set_default(claim, &["status", "phase"], "Pending");
        super::claim_spec::round_up_claim(claim);
    }
}

fn daemon_set_defaults(object: &mut Value) {
    // As upstream, the annotation exists before admission, so the creator owns it.
    set_default(object, &["metadata", "annotations", TEMPLATE_GENERATION], "0");
    set_default(object, &["spec", "revisionHistoryLimit"], 10);
    set_default(object, &["spec", "updateStrategy", "type"], "RollingUpdate");
    if text(object, "/spec/updateStrategy/type") == "RollingUpdate" {
        set_default(object, &["spec", "updateStrategy", "rollingUpdate", "maxUnavailable"], 1);
        set_default(object, &["spec", "updateStrategy", "rollingUpdate", "maxSurge"], 0);
    } else if object.at("/spec/updateStrategy/rollingUpdate").is_some() {
        set_default(object, &["spec", "updateStrategy", "rollingUpdate", "maxUnavailable"], 0);
    }
}

pub(super) fn template(kind: Kind, path: &str, template: Option<&Value>, causes: &mut Vec<Cause>) {
    let Some(template) = template.filter(|t| t.is_object()) else {
        causes.push(Cause::required(path, ""));
        return;
    };
    pod_rules::validate_template(path, template, causes);
    let name = match kind {
        // Jobs have their own rules for `restartPolicy` and `activeDeadlineSeconds`.
        Kind::Job => return,
        Kind::ReplicationController => "ReplicationController",
        Kind::ReplicaSet | Kind::Deployment => "ReplicaSet",
        Kind::StatefulSet => "StatefulSet",
        Kind::DaemonSet => "DaemonSet",
    };
    let policy = template.at("/spec/restartPolicy");
    one_of(&format!("{path}.spec.restartPolicy"), policy, &["Always"], causes);
    if template.at("/spec/activeDeadlineSeconds").is_some() {
        let why = format!("activeDeadlineSeconds in {name} is not Supported");
        causes.push(Cause::forbidden(format!("{path}.spec.activeDeadlineSeconds"), &why));
    }
}

fn strategy_type(object: &Value, field: &str, words: &[&str], causes: &mut Vec<Cause>) {
    one_of(&format!("spec.{field}"), object.at(&format!("/spec/{field}/type")), words, causes);
}

/// Protects the fields that a removed API version could store only in a ReplicationController's annotations.
fn non_convertible_fields(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    for (key, value) in rules::entries(old.at("/metadata/annotations")) {
        match key.strip_prefix("non-convertible.kubernetes.io/") {
            Some(field) if field.contains("selector") => {
                immutable("spec.selector", "/spec/selector", old, new, causes)
            }
            Some(field) => causes.push(Cause::not_found(field, value)),
            None => {}
        }
    }
}

fn deployment(object: &Value, causes: &mut Vec<Cause>) {
    let rollback = api::meta::annotation(object, "deprecated.deployment.rollback.to");
    if let Some(revision) = rollback.and_then(|revision| revision.parse::<i64>().ok()) {
        non_negative("spec.rollback.version", Some(&revision.into()), causes);
    }
    let deadline = object.at("/spec/progressDeadlineSeconds").and_then(Value::as_i64).unwrap_or(600);
    if deadline <= object.at("/spec/minReadySeconds").and_then(Value::as_i64).unwrap_or(0) {
        causes.push(Cause::invalid(
            "spec.progressDeadlineSeconds",
            &deadline.into(),
            "must be greater than minReadySeconds",
        ));
    }
    strategy_type(object, "strategy", &["Recreate", "RollingUpdate"], causes);
    let rolling = object.at("/spec/strategy/rollingUpdate");
    if text(object, "/spec/strategy/type") == "Recreate" {
        if rolling.is_some() {
            let why = "may not be specified when strategy `type` is 'Recreate'";
            causes.push(Cause::forbidden("spec.strategy.rollingUpdate", why));
        }
        return;
    }
    let unavailable = rolling.and_then(|r| r.get("maxUnavailable"));
    let surge = rolling.and_then(|r| r.get("maxSurge"));
    for (field, value) in [("maxUnavailable", unavailable), ("maxSurge", surge)] {
        int_or_percent(&format!("spec.strategy.rollingUpdate.{field}"), value, causes);
    }
    at_most_100_percent("spec.strategy.rollingUpdate.maxUnavailable", unavailable, causes);
    if is_zero(unavailable) && is_zero(surge) {
        let why = "may not be 0 when `maxSurge` is 0";
        causes.push(Cause::invalid(
            "spec.strategy.rollingUpdate.maxUnavailable",
            unavailable.unwrap_or(&Value::Null),
            why,
        ));
    }
}

/// Validates a non-negative integer or a percentage string.
pub(super) fn int_or_percent(path: &str, value: Option<&Value>, causes: &mut Vec<Cause>) {
    match value {
        Some(Value::Number(_)) => non_negative(path, value, causes),
        Some(Value::String(text)) => {
            let number =
                text.strip_suffix('%').filter(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()));
            if number.is_none() {
                let why = "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')";
                causes.push(Cause::invalid(path, &text.as_str().into(), why));
            }
        }
        _ => {}
    }
}

/// Rejects a percentage above 100%.
pub(super) fn at_most_100_percent(path: &str, value: Option<&Value>, causes: &mut Vec<Cause>) {
    let percent = value.and_then(Value::as_str).and_then(|text| text.strip_suffix('%'));
    if percent
        .is_some_and(|n| n.bytes().all(|b| b.is_ascii_digit()) && n.parse::<f64>().is_ok_and(|n| n > 100.0))
    {
        causes.push(Cause::invalid(path, value.unwrap_or(&Value::Null), "must not be greater than 100%"));
    }
}

fn is_zero(value: Option<&Value>) -> bool {
    value.is_some_and(|value| {
        value.as_i64() == Some(0)
            || value.as_str().and_then(|text| text.strip_suffix('%')?.parse::<u32>().ok()) == Some(0)
    })
}

fn daemon_set(object: &Value, causes: &mut Vec<Cause>) {
    const PATH: &str = "spec.updateStrategy.rollingUpdate";
    strategy_type(object, "updateStrategy", &["RollingUpdate", "OnDelete"], causes);
    if text(object, "/spec/updateStrategy/type") != "RollingUpdate" {
        return;
    }
    let at = |field: &str| object.at(&format!("/spec/updateStrategy/rollingUpdate/{field}"));
    let (unavailable, surge) = (at("maxUnavailable"), at("maxSurge"));
    for (field, value) in [("maxUnavailable", unavailable), ("maxSurge", surge)] {
        int_or_percent(&format!("{PATH}.{field}"), value, causes);
        at_most_100_percent(&format!("{PATH}.{field}"), value, causes);
    }
    match (is_zero(unavailable), is_zero(surge)) {
        (false, false) => {
            let why = "may not be set when maxUnavailable is non-zero";
            causes.push(Cause::invalid(format!("{PATH}.maxSurge"), surge.unwrap_or(&Value::Null), why));
        }
        (true, true) => {
            causes.push(Cause::required(format!("{PATH}.maxUnavailable"), "cannot be 0 when maxSurge is 0"));
        }
        _ => {}
    }
}

fn stateful_set(object: &Value, causes: &mut Vec<Cause>) {
    const ROLLING: &str = "spec.updateStrategy.rollingUpdate";
    let policy = object.at("/spec/podManagementPolicy").unwrap_or(&Value::Null);
    if !matches!(policy.as_str(), Some("OrderedReady" | "Parallel")) {
        let why = "must be 'OrderedReady' or 'Parallel'";
        causes.push(Cause::invalid("spec.podManagementPolicy", policy, why));
    }
    let rolling = object.at("/spec/updateStrategy/rollingUpdate");
    match text(object, "/spec/updateStrategy/type") {
        "RollingUpdate" => {
            non_negative(&format!("{ROLLING}.partition"), rolling.and_then(|r| r.get("partition")), causes);
            let unavailable = rolling.and_then(|rolling| rolling.get("maxUnavailable"));
            let path = format!("{ROLLING}.maxUnavailable");
            int_or_percent(&path, unavailable, causes);
            if let Some(value) = unavailable.filter(|value| is_zero(Some(value))) {
                causes.push(Cause::invalid(path.as_str(), value, "cannot be 0"));
            }
            at_most_100_percent(&path, unavailable, causes);
        }
        "OnDelete" => {
            if let Some(rolling) = rolling {
                let why = "only allowed for updateStrategy 'RollingUpdate'";
                causes.push(Cause::invalid(ROLLING, rolling, why));
            }
        }
        _ => {
            let bad_value = object.at("/spec/updateStrategy").unwrap_or(&Value::Null);
            causes.push(Cause::invalid(
                "spec.updateStrategy",
                bad_value,
                "must be 'RollingUpdate' or 'OnDelete'",
            ));
        }
    }
    for field in ["whenDeleted", "whenScaled"] {
        let path = format!("spec.persistentVolumeClaimRetentionPolicy.{field}");
        let value = object.at(&format!("/{}", path.replace('.', "/")));
        if value.is_some_and(|value| !matches!(value.as_str(), Some("Retain" | "Delete"))) {
            causes.push(Cause::not_supported(path, value.unwrap_or(&Value::Null), &["Retain", "Delete"]));
        }
    }
    non_negative("spec.ordinals.start", object.at("/spec/ordinals/start"), causes);
}

fn stateful_set_change(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    const MUTABLE: [&str; 7] = [
        "replicas",
        "ordinals",
        "template",
        "updateStrategy",
        "revisionHistoryLimit",
        "persistentVolumeClaimRetentionPolicy",
        "minReadySeconds",
    ];
    let kept = |object: &Value| {
        let mut spec = object.get("spec").cloned().unwrap_or_default();
        MUTABLE.iter().for_each(|field| _ = take(&mut spec, &[field]));
        spec
    };
    if kept(old) != kept(new) {
        causes.push(Cause::forbidden("spec", "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden"));
    }
}

/// Returns warnings for the template at path `at`, but only if the generation changed, so that controllers'
/// metadata updates do not trigger them.
fn warnings_of_template(old: Option<&Value>, new: &Value, at: &str) -> Vec<String> {
    if old.is_some_and(|old| generation(old) == generation(new)) {
        return Vec::new();
    }
    let pointer = format!("/{}", at.trim_end_matches('.').replace('.', "/"));
    new.at(&pointer).map(|template| warnings::of_pod(at, template)).unwrap_or_default()
}

/// Returns warnings for the Job spec at `path`, if the generation changed.
pub(super) fn warnings_of_job(old: Option<&Value>, new: &Value, path: &str) -> Vec<String> {
    let mut messages = warnings_of_template(old, new, &format!("{path}.template."));
    let spec = path.split('.').fold(new, |at, key| &at[key]);
    let is_large =
        spec["completions"].as_i64() > Some(100_000) && spec["parallelism"].as_i64() > Some(10_000);
    if is_large
        && spec["completionMode"] == "Indexed"
        && old.is_none_or(|old| generation(old) != generation(new))
    {
        messages.push(format!("{path}: with over 10^5 completions and a parallelism over 10^4, completedIndexes may not be trackable if many indexes fail"));
    }
    messages
}

/// Warns if a new workload's name is not a DNS label, because it becomes part of pod names.
pub(super) fn warning_of_name(old: Option<&Value>, new: &Value) -> Option<String> {
    warnings::of_name("Pod names and hostnames", new).filter(|_| old.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Caller, Options};

    fn with_context(test: impl FnOnce(Context<'_>)) {
        let (options, caller) = (Options::default(), Caller::default());
        test(Context { options: &options, now: "2026-01-01T00:00:00Z", caller: &caller, subresource: "" });
    }

    #[test]
    fn the_server_counts_the_changes_of_a_daemon_sets_template() {
        with_context(|context| {
            let count = |object: &Value| object["metadata"]["annotations"][TEMPLATE_GENERATION].clone();
            let mut first = json!({"spec": {"template": {"a": 1}}});
            Workload { kind: Kind::DaemonSet }.prepare_create(context, &mut first);
            assert_eq!(count(&first), "1");
            let mut same = json!({"metadata": {"annotations": {TEMPLATE_GENERATION: "7"}}, "spec": {"template": {"a": 1}}});
            Workload { kind: Kind::DaemonSet }.prepare_update(context, &first, &mut same);
            assert_eq!(count(&same), "1");
            let mut changed = json!({"spec": {"template": {"a": 2}}});
            Workload { kind: Kind::DaemonSet }.prepare_update(context, &first, &mut changed);
            assert_eq!(count(&changed), "2");
        });
    }
}
