//! Pod failure policy and success policy.
//!
//! Evaluates `spec.podFailurePolicy` and `spec.successPolicy`. Performs no I/O.

use client::refs;
use k8s_openapi::api::batch::v1::{
    PodFailurePolicy, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyRule, SuccessPolicy,
    SuccessPolicyRule,
};

use super::indexes::Indexes;
use crate::pods::Pod;

/// The effect of a pod failure on its Job.
#[derive(Debug, PartialEq)]
pub(super) enum Failure {
    /// The failure counts toward the backoff limits.
    Counts,
    /// The failure does not count toward the backoff limits.
    Ignored,
    /// The pod's index fails permanently.
    FailsIndex,
    /// The whole Job has failed, with this message.
    FailsJob(String),
}

/// Classifies a failed pod by the first matching rule.
pub(super) fn classify_failure(policy: Option<&PodFailurePolicy>, pod: &Pod) -> Failure {
    for (at, rule) in policy.iter().flat_map(|p| &p.rules).enumerate() {
        let Some(what) = describe_match(rule, pod) else { continue };
        return match rule.action.as_str() {
            "Ignore" => Failure::Ignored,
            "FailIndex" => Failure::FailsIndex,
            "FailJob" => Failure::FailsJob(format!("{what} matching FailJob rule at index {at}")),
            _ => Failure::Counts,
        };
    }
    Failure::Counts
}

/// Describes the exit code or condition that matches the rule, if any.
fn describe_match(rule: &PodFailurePolicyRule, pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let (namespace, name) = (refs::namespace(pod), refs::name(pod));
    if let Some(wanted) = &rule.on_exit_codes {
        let containers = status.container_statuses.iter().flatten();
        let mut containers = containers.chain(status.init_container_statuses.iter().flatten());
        return containers.find_map(|c| {
            let code = c.state.as_ref()?.terminated.as_ref()?.exit_code;
            exit_matches(wanted, &c.name, code).then(|| {
                format!("Container {} for pod {namespace}/{name} failed with exit code {code}", c.name)
            })
        });
    }
    let wanted = rule.on_pod_conditions.as_deref().unwrap_or(&[]);
    let found = status.conditions.iter().flatten().find(|c| {
        wanted.iter().any(|w| w.type_ == c.type_ && w.status.as_deref().unwrap_or("True") == c.status)
    })?;
    Some(format!("Pod {namespace}/{name} has condition {}", found.type_))
}

fn exit_matches(wanted: &PodFailurePolicyOnExitCodesRequirement, container: &str, code: i32) -> bool {
    let listed = wanted.values.contains(&code);
    code != 0
        && wanted.container_name.as_deref().is_none_or(|name| name == container)
        && match wanted.operator.as_str() {
            "In" => listed,
            "NotIn" => !listed,
            _ => false,
        }
}

/// Returns the message for the first rule that the succeeded indexes satisfy.
pub(super) fn succeeds(
    policy: Option<&SuccessPolicy>,
    completions: i32,
    succeeded: &Indexes,
) -> Option<String> {
    let holds = |rule: &SuccessPolicyRule| match &rule.succeeded_indexes {
        Some(text) => {
            let required = Indexes::parse(text, completions);
            let common = succeeded.common(&required);
            let enough = rule.succeeded_count.is_some_and(|count| common >= count);
            !required.is_empty() && (common == required.len() || enough)
        }
        None => rule.succeeded_count.is_some_and(|count| succeeded.len() >= count),
    };
    let at = policy.filter(|_| !succeeded.is_empty())?.rules.iter().position(holds)?;
    Some(format!("Matched rules at index {at}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn the_first_matching_rule_determines_the_failure_action() {
        let policy: PodFailurePolicy = serde_json::from_value(json!({"rules": [
            {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
            {"action": "FailIndex", "onExitCodes": {"operator": "In", "values": [5]}},
            {"action": "FailJob", "onExitCodes": {"containerName": "main", "operator": "NotIn", "values": [7, 8]}}
        ]}))
        .unwrap();
        let pod = |container: &str, code: i32, condition: Value| -> Pod {
            serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "ns"}, "status": {
                "conditions": [condition],
                "containerStatuses": [{"name": container, "image": "", "imageID": "", "ready": false, "restartCount": 0,
                    "state": {"terminated": {"exitCode": code}}}]}}))
            .unwrap()
        };
        let calm = json!({"type": "Ready", "status": "False"});
        let message = "Container main for pod ns/p failed with exit code 1 matching FailJob rule at index 2";
        let cases = [
            (pod("main", 1, json!({"type": "DisruptionTarget", "status": "True"})), Failure::Ignored),
            (pod("main", 5, calm.clone()), Failure::FailsIndex),
            (pod("main", 1, calm.clone()), Failure::FailsJob(message.to_owned())),
            (pod("main", 7, calm.clone()), Failure::Counts),
            (pod("side", 1, calm.clone()), Failure::Counts),
            (pod("main", 0, calm), Failure::Counts),
        ];
        for (pod, expect) in cases {
            assert_eq!(classify_failure(Some(&policy), &pod), expect, "{pod:?}");
            assert_eq!(classify_failure(None, &pod), Failure::Counts);
        }
    }

    #[test]
    fn success_needs_the_indexes_or_the_count_that_a_rule_names() {
        let cases = [
            (json!([{"succeededIndexes": "0-2"}]), "0,1", None),
            (json!([{"succeededIndexes": "0-2"}]), "0-2,4", Some(0)),
            (json!([{"succeededIndexes": "0-2", "succeededCount": 1}]), "2", Some(0)),
            (json!([{"succeededIndexes": "0-2", "succeededCount": 1}]), "3", None),
            (json!([{"succeededIndexes": "4"}, {"succeededCount": 2}]), "0,1", Some(1)),
            (json!([{"succeededCount": 0}]), "", None),
        ];
        for (rules, succeeded, expect) in cases {
            let policy: SuccessPolicy = serde_json::from_value(json!({"rules": rules})).unwrap();
            let found = succeeds(Some(&policy), 5, &Indexes::parse(succeeded, 5));
            assert_eq!(
                found,
                expect.map(|at: i32| format!("Matched rules at index {at}")),
                "{rules} {succeeded}"
            );
        }
    }
}
