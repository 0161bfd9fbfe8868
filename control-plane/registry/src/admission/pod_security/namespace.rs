//! Validates a namespace's Pod Security labels, and warns about existing pods that violate a stricter
//! standard.

use std::collections::{BTreeMap, BTreeSet};

use api::{Status, meta};
use serde_json::Value;

use super::{
    controls::Verdict,
    has_exempt_class,
    level::{Level, PREFIX, Policy, Standard},
    pod::Pod,
};
use crate::{
    admission::Request,
    limits,
    strategy::rules::{items, text},
};

/// Rejects a namespace with invalid labels, or warns about the effect of its labels.
pub(super) async fn check(request: &Request<'_>, new: &Value) -> Result<(), Status> {
    let configuration = &request.server_options().pod_security;
    let defaults = configuration.policy();
    let (policy, causes) = Policy::read(|key| meta::label(new, key), defaults);
    let before = request.old_object().map(|old| Policy::read(|key| meta::label(old, key), defaults));
    // Existing invalid labels must not block updates to other labels.
    if !causes.is_empty() && before.as_ref().is_none_or(|(_, before)| *before != causes) {
        return Err(Status::invalid("", "Namespace", meta::name(new), causes));
    }
    if before.as_ref().is_some_and(|(before, _)| !is_stricter(before.enforce, policy.enforce)) {
        return Ok(());
    }
    let name = meta::name(new);
    let is_exempt = configuration.exemptions.namespaces.iter().any(|exempt| exempt == name);
    let warnings = match (is_exempt, before) {
        (true, _) => exemption_warning(name, &policy, &defaults, new).into_iter().collect(),
        (false, Some(_)) => violations(request, name, policy.enforce).await,
        (false, None) => Vec::new(),
    };
    warnings.into_iter().for_each(|warning| request.warn(&warning));
    Ok(())
}

/// Whether `new` could reject pods that `old` admitted.
fn is_stricter(old: Standard, new: Standard) -> bool {
    old != new && new.level != Level::Privileged && (new.version != old.version || new.level > old.level)
}

/// Returns a warning if an exempt namespace has policy labels, which have no effect.
fn exemption_warning(name: &str, policy: &Policy, defaults: &Policy, namespace: &Value) -> Option<String> {
    if policy.is_privileged() || policy.is_like(defaults) {
        return None;
    }
    let is_labelled = |mode: &str| {
        ["", "-version"].iter().any(|end| meta::label(namespace, &format!("{PREFIX}{mode}{end}")).is_some())
    };
    let requested = policy.modes().into_iter();
    let requested =
        requested.filter(|(mode, standard)| standard.level != Level::Privileged && is_labelled(mode));
    let requested: Vec<String> = requested.map(|(mode, standard)| format!("{mode}={standard}")).collect();
    let requested = requested.join(", ");
    Some(format!(
        "namespace {name:?} is exempt from Pod Security, and the policy ({requested}) will be ignored"
    ))
}

/// Returns warnings for existing pods that violate a new standard. Checks at most
/// `NAMESPACE_PODS_CHECKED_MAX` pods.
async fn violations(request: &Request<'_>, namespace: &str, enforce: Standard) -> Vec<String> {
    let (mut found, mut sample) = (ViolationsByReason::default(), Sample::default());
    let pods = request.list_cached("", "pods", namespace);
    let (mut exempt, served) = (0, enforce.limited_to(request.server_options().version.now()));
    for (at, stored) in pods.iter().enumerate() {
        // Yield periodically, because checking thousands of pods is slow.
        if at % 64 == 63 {
            tokio::task::yield_now().await;
        }
        if sample.first.len() == limits::NAMESPACE_PODS_CHECKED_MAX {
            break;
        }
        let Ok(tree) = stored.tree() else { continue };
        match Pod::of("", "pods", &tree).filter(|pod| !has_exempt_class(request, pod.spec)) {
            Some(pod) => sample.offer(&tree, || Verdict::of(served, pod)),
            None => exempt += 1,
        }
    }
    for (name, verdict) in sample.verdicts() {
        found.add(name, verdict);
    }
    found.warnings(namespace, enforce, pods.len() - exempt)
}

/// The verdicts on a namespace's pods. Replicas count last, so that a large workload cannot hide another.
#[derive(Default)]
struct Sample {
    controllers: BTreeSet<String>,
    /// Pods without a controller, and the first pod of each controller.
    first: Vec<(String, Verdict)>,
    replicas: Vec<(String, Verdict)>,
}

impl Sample {
    fn offer(&mut self, pod: &Value, check: impl FnOnce() -> Verdict) {
        let controller =
            items(pod["metadata"].get("ownerReferences")).find(|owner| owner["controller"] == true);
        let is_first = controller.is_none_or(|owner| self.controllers.insert(text(owner, "/uid").to_owned()));
        let list = if is_first { &mut self.first } else { &mut self.replicas };
        if list.len() < limits::NAMESPACE_PODS_CHECKED_MAX {
            list.push((meta::name(pod).to_owned(), check()));
        }
    }

    fn verdicts(&self) -> impl Iterator<Item = &(String, Verdict)> {
        self.first.iter().chain(&self.replicas).take(limits::NAMESPACE_PODS_CHECKED_MAX)
    }
}

/// Violating pods grouped by reason: the alphabetically first pod name and the count.
#[derive(Default)]
struct ViolationsByReason(BTreeMap<String, (String, usize)>);

impl ViolationsByReason {
    fn add(&mut self, name: &str, verdict: &Verdict) {
        if verdict.is_allowed() {
            return;
        }
        let (first, count) = self.0.entry(verdict.reasons()).or_insert_with(|| (name.to_owned(), 0));
        *count += 1;
        if name < first.as_str() {
            name.clone_into(first);
        }
    }

    fn warnings(self, namespace: &str, enforce: Standard, pods: usize) -> Vec<String> {
        const MAX: usize = limits::NAMESPACE_PODS_CHECKED_MAX;
        let mut warnings = Vec::new();
        if pods > MAX {
            warnings.push(format!(
                "new PodSecurity enforce level only checked against the first {MAX} of {pods} existing pods"
            ));
        }
        if !self.0.is_empty() {
            warnings.push(format!(
                "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \"{enforce}\""
            ));
        }
        let render = |(reasons, (name, count)): (String, (String, usize))| match count {
            1 => format!("{name}: {reasons}"),
            2 => format!("{name} (and 1 other pod): {reasons}"),
            _ => format!("{name} (and {} other pods): {reasons}", count - 1),
        };
        let mut each: Vec<String> = self.0.into_iter().map(render).collect();
        each.sort_unstable();
        warnings.extend(each);
        warnings
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::level::Version, *};

    fn standard(level: Level, minor: u64) -> Standard {
        Standard { level, version: Version::Minor(minor) }
    }

    #[test]
    fn pods_are_checked_when_the_standard_gets_stricter() {
        use Level::{Baseline, Privileged, Restricted};
        for (old, new, stricter) in [
            ((Privileged, 1), (Baseline, 1), true),
            ((Baseline, 1), (Restricted, 1), true),
            ((Restricted, 1), (Baseline, 1), false),
            ((Restricted, 1), (Baseline, 2), true),
            ((Baseline, 1), (Baseline, 1), false),
            ((Baseline, 1), (Privileged, 2), false),
        ] {
            let (before, after) = (standard(old.0, old.1), standard(new.0, new.1));
            assert_eq!(is_stricter(before, after), stricter, "{before} {after}");
        }
    }

    #[test]
    fn warnings_group_pods_by_violation() {
        let enforce = Standard { level: Level::Baseline, version: Version::Latest };
        let pod = |spec: Value| json!({ "spec": spec });
        let mut found = ViolationsByReason::default();
        for (name, spec) in [
            ("c", json!({"hostPID": true})),
            ("b", json!({"hostNetwork": true})),
            ("d", json!({"hostIPC": true})),
            ("a", json!({"securityContext": {"sysctls": [{"name": "kernel.x"}]}})),
            ("fine", json!({})),
        ] {
            let object = pod(spec);
            found.add(name, &Verdict::of(enforce, Pod::of("", "pods", &object).unwrap()));
        }
        assert_eq!(
            found.warnings("d", enforce, 5_000),
            [
                "new PodSecurity enforce level only checked against the first 3000 of 5000 existing pods",
                "existing pods in namespace \"d\" violate the new PodSecurity enforce level \"baseline:latest\"",
                "a: forbidden sysctls",
                "b (and 2 other pods): host namespaces",
            ]
        );
        assert!(ViolationsByReason::default().warnings("d", enforce, 3).is_empty());
    }

    #[test]
    fn a_large_workload_does_not_hide_another() {
        let mut sample = Sample::default();
        for name in std::iter::repeat_n("large", limits::NAMESPACE_PODS_CHECKED_MAX).chain(["small"]) {
            let owners = json!([{"uid": name, "controller": true}]);
            let pod = json!({"metadata": {"name": name, "ownerReferences": owners}, "spec": {}});
            sample.offer(&pod, || Verdict::of(Standard::default(), Pod::of("", "pods", &pod).unwrap()));
        }
        assert_eq!(sample.verdicts().count(), limits::NAMESPACE_PODS_CHECKED_MAX);
        assert!(sample.verdicts().any(|(name, _)| name == "small"));
    }

    #[test]
    fn labels_on_an_exempt_namespace_produce_a_warning() {
        let labels = json!({"metadata": {"labels": {
            "pod-security.kubernetes.io/enforce": "baseline", "pod-security.kubernetes.io/audit": "privileged"}}});
        let read = |object: &Value| Policy::read(|key| meta::label(object, key), Policy::default()).0;
        let reported = exemption_warning("n", &read(&labels), &Policy::default(), &labels).unwrap();
        assert_eq!(
            reported,
            "namespace \"n\" is exempt from Pod Security, and the policy (enforce=baseline:latest) will be ignored"
        );
        assert_eq!(exemption_warning("n", &read(&json!({})), &Policy::default(), &json!({})), None);
    }
}
