//! Eviction: a pod deletion that respects PodDisruptionBudgets.

use api::{
    Reason, Status, meta,
    objects::Target,
    selector::LabelSelector,
    status::{Cause, CauseType, Details},
};
use serde_json::{Value, json};

use super::{Call, delete, facet::Facet, metadata, modify::Proposal, unsafe_delete, unstored_requests};
use crate::{
    Resource,
    admission::Operation,
    catalog::{Schema, decode},
    clock,
    contract::{Caller, WriteOptions, Written},
    limits,
    strategy::{
        pod,
        rules::{entries, items, text},
    },
    tree::set,
};

const VIOLATED: &str = "Cannot evict pod as it would violate the pod's disruption budget.";

/// Posts an `Eviction`.
pub(super) async fn evict(call: Call<'_>, mut body: Value) -> Result<Written, Status> {
    let Call { core, target, options, .. } = call;
    let kind = api::GroupVersionKind::new("policy", "v1", "Eviction");
    // The subresource still accepts the removed beta version, which has the same fields.
    if body["apiVersion"] == "policy/v1beta1" {
        set(&mut body, &["apiVersion"], kind.api_version());
    }
    let mut warnings =
        decode::check(&kind, Schema::builtin(&kind).as_ref(), &mut body, options.field_validation)?;
    let pod_target = Target { subresource: String::new(), ..target.clone() };
    let row = core.row(&pod_target.scope)?;
    metadata::identify_posted(&row, &pod_target, &mut body)?;
    if body["deleteOptions"][unsafe_delete::OPTION] == true {
        let field = format!("deleteOptions.{}", unsafe_delete::OPTION);
        let cause = Cause::invalid(field, &true.into(), "cannot be set for a pod eviction");
        return Err(Status::invalid(&kind.group, &kind.kind, &target.name, vec![cause]));
    }
    let mut options = options.clone();
    options.dry_run |= items(body.pointer("/deleteOptions/dryRun")).any(|stage| stage == "All");
    let call = Call { options: &options, ..call };
    let body = unstored_requests::admit(call, &row, Operation::Create, body, &mut warnings).await?;
    let mut wanted = delete::ParsedOptions::parse(body.get("deleteOptions").unwrap_or(&Value::Null))?;
    wanted.is_admitted = true;
    // Dry-run the deletion first, so that a rejected eviction neither consumes the disruption budget nor
    // modifies the pod.
    let trial = WriteOptions { dry_run: true, ..options.clone() };
    delete::delete_object(Call { target: &pod_target, options: &trial, ..call }, &row, &wanted).await?;
    let cache = core.cache(&row)?;
    for _ in 0..limits::WRITE_ATTEMPTS_MAX {
        core.storage.wait_current(&cache).await?;
        let pod = cache.get(&target.scope.namespace, &target.name);
        let pod = pod.ok_or_else(|| Status::not_found(&row.group_resource(), &target.name))?;
        let tree = pod.tree()?;
        let is_pending = is_pending(&tree);
        let costs_nothing =
            is_pending || needs_budget(&tree) && !spend_budget(call, &target.scope.namespace, &tree).await?;
        let mut parsed_options = wanted.clone();
        let is_exact = costs_nothing && parsed_options.resource_version.is_none();
        if is_exact {
            // Make the deletion conditional on the resource version, so that a pod that has just become ready
            // is not deleted without a check of its PodDisruptionBudget.
            parsed_options.resource_version = Some(pod.revision.to_string());
        }
        let deletion = async {
            if !options.dry_run {
                mark(call, &row, &mut parsed_options).await?;
            }
            delete::delete_object(Call { target: &pod_target, ..call }, &row, &parsed_options).await
        };
        match deletion.await {
            // The pending pod has changed and may now be running and subject to a PodDisruptionBudget, so
            // retry.
            Err(status) if is_exact && is_pending && status.is(Reason::Conflict) => {}
            // Eviction clients retry after a 429, but not after a conflict.
            Err(status) if is_exact && status.is(Reason::Conflict) => {
                return Err(violation(
                    Some(10),
                    "The pod changed while its disruption budget was checked.".into(),
                ));
            }
            Err(status) => return Err(status),
            Ok(_) => return unstored_requests::done(warnings),
        }
    }
    Err(Status::modified(&row.group_resource(), &target.name))
}

/// Sets the `DisruptionTarget` condition, so that Jobs need not count the eviction as a failure. Checks the
/// delete preconditions, then updates them to match the modified pod. The write uses the server's identity.
async fn mark(
    call: Call<'_>,
    row: &Resource,
    parsed_options: &mut delete::ParsedOptions,
) -> Result<(), Status> {
    let (server, wanted) = (Caller::server(), &*parsed_options);
    let modify = Call { caller: &server, ..call }.modify(row, Facet::Status);
    let written = modify
        .run(|old| {
            wanted.check(row, old)?;
            let mut object = old.clone();
            let why = json!({"reason": "EvictionByEvictionAPI", "message": "Eviction API: evicting"});
            pod::set_condition(&mut object, "DisruptionTarget", "True", &clock::now(), why);
            Ok(Proposal { object, warnings: Vec::new(), applied: true })
        })
        .await?;
    if let Some(written) = written.filter(|_| parsed_options.resource_version.is_some()) {
        let pod: Value = api::json::trusted::from_slice(&written.json).map_err(Status::internal)?;
        parsed_options.resource_version = Some(meta::resource_version(&pod).to_owned());
    }
    Ok(())
}

fn is_pending(pod: &Value) -> bool {
    text(pod, "/status/phase") == "Pending" && !meta::is_terminating(pod)
}

/// Whether evicting the pod counts as a disruption. Pending, finished and terminating pods do not.
fn needs_budget(pod: &Value) -> bool {
    !matches!(text(pod, "/status/phase"), "Pending" | "Succeeded" | "Failed") && !meta::is_terminating(pod)
}

/// Whether an unready pod can be evicted without consuming budget: the policy is `AlwaysAllow`, or enough
/// other pods are healthy.
fn can_evict_unhealthy(budget: &Value, pod: &Value) -> bool {
    let mut conditions = items(pod.pointer("/status/conditions"));
    if conditions.any(|c| text(c, "/type") == "Ready" && text(c, "/status") == "True") {
        return false;
    }
    let status = |field: &str| budget.pointer(field).and_then(Value::as_i64).unwrap_or(0);
    let (healthy, wanted) = (status("/status/currentHealthy"), status("/status/desiredHealthy"));
    text(budget, "/spec/unhealthyPodEvictionPolicy") == "AlwaysAllow" || healthy >= wanted && wanted > 0
}

/// Consumes one allowed disruption from the pod's PodDisruptionBudget, if it has one. Returns `false` if the
/// pod is not ready and can be evicted without consuming a disruption.
async fn spend_budget(call: Call<'_>, namespace: &str, pod: &Value) -> Result<bool, Status> {
    let resource = api::GroupVersionResource::new("policy", "v1", "poddisruptionbudgets");
    let scope = api::objects::Scope { resource: resource.clone(), namespace: namespace.to_owned() };
    let row = call.core.row(&scope)?;
    let cache = call.core.cache(&row)?;
    let budgets = call.core.storage.current(&cache).await?;
    let labels = pod.pointer("/metadata/labels").unwrap_or(&Value::Null);
    let mut covering = Vec::new();
    for budget in budgets.in_namespace(namespace) {
        let tree = budget.tree()?;
        // A missing selector covers no pods, whereas an empty one covers all of them.
        let selector = tree.pointer("/spec/selector").filter(|selector| !selector.is_null());
        let selector = selector.and_then(|selector| LabelSelector::from_object(selector).ok());
        if selector.is_some_and(|selector| selector.matches_value(labels)) {
            covering.push((budget.name.clone(), tree));
        }
    }
    let name = match covering.as_slice() {
        [] => return Ok(true),
        [(_, budget)] if can_evict_unhealthy(budget, pod) => return Ok(false),
        [(name, _)] => name,
        _ => {
            let message = "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
            return Err(Status::failure(Reason::InternalError, message));
        }
    };
    let target = Target::new(resource, namespace, name).subresource("status");
    // The user needs no permission for the budget, so admission must not see the user either. Webhooks
    // and policies still apply.
    let server = Caller { is_server: false, ..Caller::server() };
    let modify = Call { caller: &server, target: &target, ..call }.modify(&row, Facet::Status);
    let pod_name = meta::name(pod).to_owned();
    modify
        .run(|old| Ok(Proposal { object: spend(old, &pod_name)?, warnings: Vec::new(), applied: true }))
        .await?;
    // A concurrently deleted budget does not block the eviction.
    Ok(true)
}

fn spend(old: &Value, pod: &str) -> Result<Value, Status> {
    let allowed = old.pointer("/status/disruptionsAllowed").and_then(Value::as_i64).unwrap_or(0);
    let observed = old.pointer("/status/observedGeneration").and_then(Value::as_i64).unwrap_or(0);
    let refuse = |retry_after_seconds: Option<u32>, why: String| {
        Err(violation(retry_after_seconds, format!("The disruption budget {} {why}", meta::name(old))))
    };
    if observed < meta::generation(old) {
        return refuse(Some(10), "is still being processed by the server.".to_owned());
    }
    let forbid = |why: &str| {
        let resource = api::GroupResource { group: "policy".into(), resource: "poddisruptionbudget".into() };
        Err(Status::forbidden(&resource, meta::name(old), why))
    };
    if allowed < 0 {
        return forbid("the number of allowed disruptions is negative");
    }
    if entries(old.pointer("/status/disruptedPods")).count() > limits::DISRUPTED_PODS_MAX {
        return forbid("too many evictions are not yet confirmed by the disruption controller");
    }
    // Omit Retry-After, which would make client libraries retry on their own. The drain tool should decide
    // how long to wait.
    if allowed == 0 {
        let count = |field: &str| old.pointer(field).and_then(Value::as_i64).unwrap_or(0);
        let (wanted, healthy) = (count("/status/desiredHealthy"), count("/status/currentHealthy"));
        return refuse(None, format!("needs {wanted} healthy pods and has {healthy} currently"));
    }
    let mut new = old.clone();
    set(&mut new, &["status", "disruptionsAllowed"], allowed - 1);
    set(&mut new, &["status", "disruptedPods", pod], clock::now());
    if allowed == 1 {
        let why = json!({"reason": "InsufficientPods", "message": "", "observedGeneration": observed});
        pod::set_condition(&mut new, "DisruptionAllowed", "False", &clock::now(), why);
    }
    Ok(new)
}

/// Returns the 429 whose cause tells clients that a disruption budget, not throttling, blocks the eviction.
fn violation(retry_after_seconds: Option<u32>, message: String) -> Status {
    let cause = Cause { kind: CauseType::DisruptionBudget, message, field: String::new() };
    let details = Details { retry_after_seconds, causes: vec![cause], ..Details::default() };
    let mut status = Status::failure(Reason::TooManyRequests, VIOLATED);
    status.details = Some(Box::new(details));
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_negative_or_overfull_budget_forbids_evictions() {
        for (allowed, pods, code) in
            [(1, 2000, None), (1, 2001, Some(403)), (-1, 0, Some(403)), (0, 0, Some(429))]
        {
            let pods: Value = (0..pods).map(|number: u32| (number.to_string(), "")).collect();
            let budget = json!({"status": {"disruptionsAllowed": allowed, "disruptedPods": pods}});
            assert_eq!(spend(&budget, "p").err().map(|status| status.code), code);
        }
    }
}
