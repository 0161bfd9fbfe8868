//! Decides which pods to create or delete next. Performs no I/O.
//!
//! Unless the pod management policy is `Parallel`, pods are handled in order, one at a time. A pod is created
//! only when all lower ordinals are available. Pods are deleted or updated from the highest ordinal down, and
//! only when all other pods are healthy.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use client::refs;
use jiff::Timestamp;
use k8s_openapi::{
    api::apps::v1::{StatefulSet, StatefulSetStatus},
    apimachinery::pkg::util::intstr::IntOrString,
};

use crate::{
    history, limits,
    pods::{self, Pod, number},
};

/// The actions for one reconcile of a StatefulSet.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The pods to create, as (ordinal, revision name).
    pub(super) create: Vec<(i32, String)>,
    pub(super) delete: Vec<Arc<Pod>>,
    pub(super) status: StatefulSetStatus,
}

/// Parses the ordinal from a pod name. Returns `None` if the name does not belong to the StatefulSet.
pub(super) fn ordinal(set: &str, pod: &str) -> Option<i32> {
    let digits = pod.strip_prefix(set)?.strip_prefix('-')?;
    let canonical = digits == "0" || !digits.starts_with('0') && digits.bytes().all(|b| b.is_ascii_digit());
    digits.parse().ok().filter(|_| canonical)
}

/// Returns the range of pod ordinals that the StatefulSet should have.
fn range(set: &StatefulSet) -> std::ops::Range<i32> {
    let spec = &set.spec;
    let start = spec.ordinals.as_ref().and_then(|o| o.start).unwrap_or(0);
    start..start.saturating_add(spec.replicas.unwrap_or(1))
}

/// Whether the StatefulSet should have a pod with this name.
pub(super) fn is_wanted(set: &StatefulSet, pod: &str) -> bool {
    ordinal(refs::name(set), pod).is_some_and(|ordinal| range(set).contains(&ordinal))
}

/// Returns the number of the ordinal's batch. Batches double in size, and a failed creation stops only the
/// later ones.
pub(super) fn batch(set: &StatefulSet, ordinal: i32) -> u32 {
    (ordinal.abs_diff(range(set).start) + 1).ilog2()
}

fn revision(pod: &Pod) -> &str {
    pod.labels().and_then(|l| l.get(history::HASH_LABEL)).map_or("", String::as_str)
}

fn is_running_and_ready(pod: &Pod) -> bool {
    pods::phase(pod) == "Running" && pods::is_ready(pod)
}

/// Plans one reconcile. `update` is the name of the update revision.
pub(super) fn plan(set: &StatefulSet, all: &[Arc<Pod>], update: &str, now: Timestamp) -> Plan {
    let before = set.status.clone().unwrap_or_default();
    let current =
        before.current_revision.clone().filter(|r| !r.is_empty()).unwrap_or_else(|| update.to_owned());
    let mut draft = Draft::new(set, all, current, update, now);
    let moved_on = draft.sizes() && draft.delete_condemned();
    if moved_on {
        draft.update();
    }
    draft.plan.delete.truncate(limits::BURST_PODS);
    draft.plan.status = draft.status(&before);
    draft.plan
}

struct Draft<'a> {
    set: &'a StatefulSet,
    by_ordinal: BTreeMap<i32, Arc<Pod>>,
    current: String,
    update: &'a str,
    in_order: bool,
    min_ready: i32,
    now: Timestamp,
    /// The number of pods that the plan deletes to update them.
    replaced: i32,
    plan: Plan,
}

impl<'a> Draft<'a> {
    fn new(set: &'a StatefulSet, all: &[Arc<Pod>], current: String, update: &'a str, now: Timestamp) -> Self {
        let spec = &set.spec;
        let numbered =
            all.iter().filter_map(|p| Some((ordinal(refs::name(set), refs::name(&**p))?, p.clone())));
        Self {
            set,
            by_ordinal: numbered.collect(),
            current,
            update,
            in_order: spec.pod_management_policy.as_deref() != Some("Parallel"),
            min_ready: spec.min_ready_seconds.unwrap_or(0),
            now,
            replaced: 0,
            plan: Plan::default(),
        }
    }

    fn is_available(&self, pod: &Pod) -> bool {
        is_running_and_ready(pod) && pods::is_available(pod, self.min_ready, self.now)
    }

    /// Plans the creation of missing pods. Returns `false` if later steps must wait.
    fn sizes(&mut self) -> bool {
        let mut complete = true;
        for ordinal in self.ordinals() {
            let go_on = match self.by_ordinal.get(&ordinal).cloned() {
                None => {
                    let revision = self.revision_for(ordinal);
                    self.plan.create.push((ordinal, revision));
                    false
                }
                // A terminated pod is deleted, and replaced once it is gone.
                Some(pod) if pods::is_terminal(&pod) => {
                    if !refs::is_terminating(&*pod) {
                        self.plan.delete.push(pod);
                    }
                    false
                }
                Some(pod) => !refs::is_terminating(&*pod) && self.is_available(&pod),
            };
            complete &= go_on;
            if !go_on && self.in_order {
                return false;
            }
        }
        complete || !self.in_order
    }

    /// Returns the desired ordinals that have a pod, plus as many missing ordinals as one reconcile can
    /// create. The result is limited because the desired range can contain billions of ordinals.
    fn ordinals(&self) -> BTreeSet<i32> {
        let range = range(self.set);
        let claims = self.set.spec.volume_claim_templates.as_ref().map_or(0, Vec::len);
        let missing = range.clone().filter(|ordinal| !self.by_ordinal.contains_key(ordinal));
        let present = self.by_ordinal.keys().copied().filter(|ordinal| range.contains(ordinal));
        present.chain(missing.take((limits::BURST_PODS / (1 + claims)).max(1))).collect()
    }

    /// Plans the deletion of excess pods, highest ordinal first. Returns `false` if later steps must wait.
    fn delete_condemned(&mut self) -> bool {
        let range = range(self.set);
        let is_well = |pod: &Arc<Pod>| !refs::is_terminating(&**pod) && self.is_available(pod);
        let beyond = self.by_ordinal.iter().filter(|(ordinal, _)| !range.contains(ordinal));
        let condemned: Vec<(Arc<Pod>, bool)> = beyond.map(|(_, pod)| (pod.clone(), is_well(pod))).collect();
        // With ordered management, delete an unhealthy pod only if all its predecessors are healthy, so that
        // two replicas are never lost at once.
        let first_unwell = condemned.iter().position(|(_, well)| !well);
        for (at, (pod, well)) in condemned.iter().enumerate().rev() {
            let may_go = *well || first_unwell == Some(at) || !self.in_order;
            if may_go && !refs::is_terminating(&**pod) {
                self.plan.delete.push(pod.clone());
            }
            if self.in_order {
                return false;
            }
        }
        condemned.is_empty() || !self.in_order
    }

    /// Replaces pods of older revisions, from the highest ordinal down to the partition.
    fn update(&mut self) {
        if self.is_on_delete() {
            return;
        }
        let mut allowed = self.unavailable_max();
        // By default, only higher ordinals hold up a pod's update. A larger limit covers all ordinals.
        let mut spare = if allowed > 1 { allowed - self.unavailable() } else { allowed };
        let from = range(self.set).start.saturating_add(self.partition());
        let updated = from..range(self.set).end;
        let mut above = updated.end;
        for (ordinal, pod) in self.by_ordinal.iter().rev().filter(|(ordinal, _)| updated.contains(ordinal)) {
            // Skipped ordinals have no pod, so they also count as unavailable.
            allowed -= above - ordinal - 1;
            above = *ordinal;
            if allowed <= 0 {
                return;
            }
            let is_ending = refs::is_terminating(&**pod);
            let is_available = !is_ending && self.is_available(pod);
            let goes = revision(pod) != self.update && !is_ending && (spare > 0 || !is_available);
            if goes {
                self.plan.delete.push(pod.clone());
                self.replaced += 1;
                spare -= i32::from(is_available);
            }
            allowed -= i32::from(goes || !is_available);
        }
    }

    /// Counts the desired ordinals that have no available pod.
    fn unavailable(&self) -> i32 {
        let range = range(self.set);
        let available = self.by_ordinal.iter().filter(|(ordinal, pod)| {
            range.contains(ordinal) && !refs::is_terminating(&***pod) && self.is_available(pod)
        });
        number(range.len() - available.count())
    }

    fn is_on_delete(&self) -> bool {
        let strategy = self.set.spec.update_strategy.as_ref();
        strategy.and_then(|s| s.type_.as_deref()) == Some("OnDelete")
    }

    fn partition(&self) -> i32 {
        let strategy = self.set.spec.update_strategy.as_ref();
        strategy.and_then(|s| s.rolling_update.as_ref()).and_then(|r| r.partition).unwrap_or(0)
    }

    fn unavailable_max(&self) -> i32 {
        let strategy = self.set.spec.update_strategy.as_ref();
        let value = strategy.and_then(|s| s.rolling_update.as_ref()).and_then(|r| r.max_unavailable.clone());
        let replicas = range(self.set).len();
        let count = match value {
            None => 1,
            Some(IntOrString::Int(n)) => n,
            Some(IntOrString::String(text)) => {
                let percent = text.strip_suffix('%').and_then(|p| p.parse::<usize>().ok()).unwrap_or(0);
                number(percent.saturating_mul(replicas) / 100)
            }
        };
        count.max(1)
    }

    /// Returns the revision for a new pod with this ordinal. In a rolling update, ordinals below the
    /// partition get the current revision. Without `rollingUpdate`, so do those that the update has not
    /// reached. All other pods get the update revision.
    fn revision_for(&self, ordinal: i32) -> String {
        let strategy = self.set.spec.update_strategy.as_ref();
        let partition = if strategy.is_some_and(|s| s.rolling_update.is_none()) {
            self.set.status.as_ref().and_then(|status| status.current_replicas).unwrap_or(0)
        } else {
            self.partition()
        };
        let below = ordinal < range(self.set).start.saturating_add(partition);
        if below && !self.is_on_delete() { self.current.clone() } else { self.update.to_owned() }
    }

    fn status(&self, before: &StatefulSetStatus) -> StatefulSetStatus {
        let count =
            |test: &dyn Fn(&Pod) -> bool| number(self.by_ordinal.values().filter(|p| test(p)).count());
        let here = |p: &Pod| !refs::is_terminating(p);
        let updated = count(&|p| here(p) && revision(p) == self.update);
        let ready = count(&|p| is_running_and_ready(p));
        let replicas = count(&|_| true);
        let wanted = number(range(self.set).len());
        // Once the update is complete, the update revision becomes the current revision.
        let complete = !self.is_on_delete() && updated == wanted && ready == wanted && replicas == wanted;
        let current = if complete { self.update.to_owned() } else { self.current.clone() };
        let nonzero = |n: i32| Some(n).filter(|n| *n > 0);
        StatefulSetStatus {
            replicas,
            ready_replicas: nonzero(ready),
            available_replicas: Some(count(&|p| self.is_available(p))),
            current_replicas: nonzero(count(&|p| here(p) && revision(p) == current) - self.replaced),
            updated_replicas: nonzero(updated),
            current_revision: Some(current.clone()),
            update_revision: Some(self.update.to_owned()),
            observed_generation: self.set.metadata.generation,
            collision_count: Some(before.collision_count.unwrap_or(0)),
            conditions: before.conditions.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn set(replicas: i32, extra: Value) -> StatefulSet {
        let mut spec = json!({"replicas": replicas, "selector": {}, "serviceName": "s", "template": {}});
        spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        let status = json!({"replicas": 0, "currentRevision": "old"});
        serde_json::from_value(json!({"metadata": {"name": "db"}, "spec": spec, "status": status})).unwrap()
    }

    /// Parses pods from shorthand: ordinal, revision (`o` old, `n` new) and state (`r` ready, `p` pending,
    /// `f` failed, `t` terminating).
    fn pods(text: &str) -> Vec<Arc<Pod>> {
        let pod = |word: &str| {
            let (ordinal, revision, state) = (&word[..1], &word[1..2], &word[2..]);
            let phase = match state {
                "r" | "t" => "Running",
                "f" => "Failed",
                _ => "Pending",
            };
            let ready = if state == "r" { "True" } else { "False" };
            let deleted = (state == "t").then_some("2026-01-01T00:00:00Z");
            let label = if revision == "n" { "new" } else { "old" };
            let pod = json!({
                "metadata": {"name": format!("db-{ordinal}"), "deletionTimestamp": deleted, "labels": {"controller-revision-hash": label}},
                "status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]}
            });
            Arc::new(serde_json::from_value(pod).unwrap())
        };
        text.split_whitespace().map(pod).collect()
    }

    fn check(set: &StatefulSet, text: &str) -> String {
        let plan = plan(set, &pods(text), "new", Timestamp::UNIX_EPOCH);
        let create = plan.create.iter().map(|(i, revision)| format!("+{i}{}", &revision[..1]));
        let delete = plan.delete.iter().map(|p| format!("-{}", &p.metadata.name.as_ref().unwrap()[3..]));
        create.chain(delete).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn pods_are_created_and_deleted_in_order() {
        let three = set(3, json!({}));
        let cases = [
            ("", "+0n"),
            ("0np", ""),
            ("0nr", "+1n"),
            ("0nr 1nt", ""),
            ("0nr 1nf", "-1"),
            ("0nr 1nr 2nr 3nr 4nr", "-4"),
            ("0nr 1nr 2nr 3nr 4nt", ""),
            ("0nr 1np 2nr 3nr", ""),
            ("0nr 1nr 2or", "-2"),
            ("0or 1or 2np", ""),
            ("0or 1or 2nr", "-1"),
            ("0nr 1nr 2nr", ""),
        ];
        for (text, expect) in cases {
            assert_eq!(check(&three, text), expect, "{text}");
        }
    }

    #[test]
    fn scaling_down_waits_for_unhealthy_pods() {
        let none = set(0, json!({}));
        let cases = [
            ("0nr 1nr 2nr", "-2"),
            ("0np 1np 2np", ""),
            ("0nr 1np 2np", ""),
            ("0nr 1nr 2np", "-2"),
            ("0np 1nr 2nr", "-2"),
            ("0nr 1nr 2nt", ""),
        ];
        for (text, expect) in cases {
            assert_eq!(check(&none, text), expect, "{text}");
        }
        let parallel = set(0, json!({"podManagementPolicy": "Parallel"}));
        assert_eq!(check(&parallel, "0np 1np 2nt"), "-1 -0");
    }

    #[test]
    fn policies_change_the_order() {
        let parallel = set(3, json!({"podManagementPolicy": "Parallel"}));
        assert_eq!(check(&parallel, "1np"), "+0n +2n");
        assert_eq!(check(&parallel, "0nr 1nr 2nr 3nr 4nr"), "-4 -3");
        let partition =
            set(3, json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 2}}}));
        assert_eq!(check(&partition, "0or 1or 2or"), "-2");
        assert_eq!(check(&partition, "0or 2nr"), "+1o");
        assert_eq!(check(&partition, "0or 1or 2nr"), "");
        let manual = set(2, json!({"updateStrategy": {"type": "OnDelete"}}));
        assert_eq!(check(&manual, "0or 1or"), "");
        let shifted = set(1, json!({"ordinals": {"start": 5}}));
        assert_eq!(check(&shifted, ""), "+5n");
    }

    #[test]
    fn names_have_one_form() {
        let cases = [
            ("db-0", Some(0)),
            ("db-12", Some(12)),
            ("db-01", None),
            ("db-x", None),
            ("dbx-1", None),
            ("db-", None),
        ];
        for (name, expect) in cases {
            assert_eq!(ordinal("db", name), expect, "{name}");
        }
    }

    #[test]
    fn planning_cost_is_independent_of_desired_replicas() {
        let parallel = |unavailable: i32| {
            let strategy = json!({"rollingUpdate": {"maxUnavailable": unavailable}});
            set(i32::MAX, json!({"podManagementPolicy": "Parallel", "updateStrategy": strategy}))
        };
        let steps = check(&parallel(i32::MAX), "0or 2nf");
        assert!(steps.starts_with("+1n +3n") && steps.ends_with("+501n -2 -0"), "{steps}");
        assert!(check(&parallel(i32::MAX - 1), "0or").ends_with("+500n"));
        let late =
            set(i32::MAX, json!({"podManagementPolicy": "Parallel", "ordinals": {"start": i32::MAX - 1}}));
        assert_eq!(check(&late, ""), format!("+{}n", i32::MAX - 1));
    }

    #[test]
    fn max_unavailable_is_rounded_down_and_covers_all_ordinals() {
        for (limit, text, expect) in [
            (json!("30%"), "0or 1or 2or 3or", "-3"),
            (json!(2), "0or 1or 2or 3or", "-3 -2"),
            (json!(2), "0np 1or 2or 3or", "-3"),
            (json!(2), "0op 1op 2or 3or", "-1 -0"),
        ] {
            let strategy = json!({"rollingUpdate": {"maxUnavailable": limit}});
            let parallel = set(4, json!({"podManagementPolicy": "Parallel", "updateStrategy": strategy}));
            assert_eq!(check(&parallel, text), expect, "{limit} {text}");
        }
    }

    #[test]
    fn without_a_partition_a_lost_pod_keeps_its_revision_until_its_turn() {
        let mut bare = set(3, json!({"updateStrategy": {"type": "RollingUpdate"}}));
        bare.status = Some(plan(&bare, &pods("0or 1or 2or"), "new", Timestamp::UNIX_EPOCH).status);
        assert_eq!(check(&bare, "0or 1or"), "+2n");
        assert_eq!(check(&bare, "1or 2np"), "+0o");
    }
}
