//! Builds and inspects a ResourceClaim's `status.allocation`.

use std::time::Duration;

use k8s_openapi::{
    api::{
        core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm},
        resource::v1::{
            AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult,
            DeviceRequestAllocationResult, ResourceClaim, ResourceClaimConsumerReference,
        },
    },
    apimachinery::pkg::api::resource::Quantity as KubeQuantity,
};

use super::{
    allocator::Choice,
    pool::{NodeAccess, is_shareable},
    request::Requests,
};

/// Finalizer that keeps a claim allocated by the scheduler until its devices are released.
pub(crate) const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Maximum alternatives per request, as enforced by API validation.
const ALTERNATIVES_MAX: usize = 8;

/// Builds one allocation per claim. `share_id` generates the `shareID` of each allocation on a shared device.
pub(crate) fn build(
    requests: &Requests<'_>,
    choices: &[Choice<'_>],
    node: &str,
    share_id: &dyn Fn() -> String,
) -> Vec<AllocationResult> {
    let of_claim = |claim: usize| {
        let own: Vec<&Choice<'_>> =
            choices.iter().filter(|one| requests.requests[one.request].claim == claim).collect();
        let results = own.iter().map(|choice| result(requests, choice, share_id)).collect();
        let config = configurations(requests, claim, &own);
        let devices = DeviceAllocationResult { results: non_empty(results), config: non_empty(config) };
        AllocationResult {
            devices: Some(devices),
            node_selector: node_selector(&own, node),
            allocation_timestamp: None,
        }
    };
    (0..requests.claims.len()).map(of_claim).collect()
}

/// Scores the chosen devices, favoring earlier `firstAvailable` alternatives. Returns `None` if no request
/// has alternatives.
pub(crate) fn score(requests: &Requests<'_>, choices: &[Choice<'_>]) -> Option<i64> {
    let firsts = choices.chunk_by(|a, b| a.request == b.request).map(|of_request| &of_request[0]);
    let ranked = firsts.filter(|choice| {
        let request = &requests.requests[choice.request];
        request.alternatives[choice.alternative].name != request.name
    });
    let points =
        ranked.map(|choice| ALTERNATIVES_MAX.saturating_sub(choice.alternative)).reduce(|a, b| a + b)?;
    i64::try_from(points).ok()
}

/// Scores the `firstAvailable` alternatives of an existing allocation, on the scale of [`score`].
pub(crate) fn score_existing(claim: &ResourceClaim, allocation: &AllocationResult) -> i64 {
    let requested = claim.spec.as_ref().and_then(|spec| spec.devices.as_ref());
    let mut points = 0;
    for request in requested.into_iter().flat_map(|requested| requested.requests.iter().flatten()) {
        let chosen = request.first_available.iter().flatten().position(|alternative| {
            let name = format!("{}/{}", request.name, alternative.name);
            results(allocation).iter().any(|result| result.request == name)
        });
        points += chosen.map_or(0, |at| ALTERNATIVES_MAX.saturating_sub(at));
    }
    i64::try_from(points).unwrap_or(0)
}

fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    Some(list).filter(|list| !list.is_empty())
}

fn result(
    requests: &Requests<'_>,
    choice: &Choice<'_>,
    share_id: &dyn Fn() -> String,
) -> DeviceRequestAllocationResult {
    let (wanted, offer) =
        (&requests.requests[choice.request].alternatives[choice.alternative], &choice.offer);
    let (device, consumed) = (offer.device(), offer.consumed.iter());
    let consumed = consumed.map(|(name, amount)| (name.clone(), KubeQuantity(amount.to_string())));
    DeviceRequestAllocationResult {
        request: wanted.name.clone(),
        driver: offer.pool.id.driver.clone(),
        pool: offer.pool.id.name.clone(),
        device: device.name.clone(),
        admin_access: wanted.has_admin_access.then_some(true),
        tolerations: non_empty(wanted.tolerations.to_vec()),
        share_id: is_shareable(device).then(share_id),
        consumed_capacity: (!offer.consumed.is_empty()).then(|| consumed.collect()),
        binding_conditions: device.binding_conditions.clone(),
        binding_failure_conditions: device.binding_failure_conditions.clone(),
        skip_node_operations: None,
    }
}

/// Collects the DeviceClass configurations, followed by those of the claim, because drivers give later
/// entries precedence. Entries for unselected alternatives are omitted.
fn configurations(
    requests: &Requests<'_>,
    claim: usize,
    choices: &[&Choice<'_>],
) -> Vec<DeviceAllocationConfiguration> {
    let mut served: Vec<_> = choices.iter().map(|choice| (choice.request, choice.alternative)).collect();
    served.dedup();
    let wanted: Vec<_> =
        served.iter().map(|(request, one)| &requests.requests[*request].alternatives[*one]).collect();
    let mut all = Vec::new();
    for (at, first) in wanted.iter().enumerate() {
        if wanted[..at].iter().any(|earlier| std::ptr::eq(earlier.class, first.class)) {
            continue;
        }
        let of_class = wanted.iter().filter(|other| std::ptr::eq(other.class, first.class));
        let names: Vec<String> = of_class.map(|other| other.name.clone()).collect();
        let configs = first.class.spec.iter().flat_map(|spec| spec.config.iter().flatten());
        all.extend(configs.map(|config| DeviceAllocationConfiguration {
            source: "FromClass".to_owned(),
            requests: Some(names.clone()),
            opaque: config.opaque.clone(),
        }));
    }
    let requested = requests.claims[claim].spec.as_ref().and_then(|spec| spec.devices.as_ref());
    for config in requested.into_iter().flat_map(|requested| requested.config.iter().flatten()) {
        if config.requests.as_ref().is_none_or(Vec::is_empty)
            || served
                .iter()
                .any(|(request, one)| requests.requests[*request].is_among(*one, config.requests.as_deref()))
        {
            let (requests, opaque) = (config.requests.clone(), config.opaque.clone());
            all.push(DeviceAllocationConfiguration { source: "FromClaim".to_owned(), requests, opaque });
        }
    }
    all
}

/// Builds a selector for the nodes that can access all chosen devices, or `None` if all nodes can.
fn node_selector(choices: &[&Choice<'_>], node: &str) -> Option<NodeSelector> {
    let (mut fields, mut expressions) = (Vec::new(), Vec::new());
    for Choice { offer, .. } in choices {
        let reach = offer.pool.reach(offer.at);
        if matches!(reach, NodeAccess::Node(_)) || offer.device().binds_to_node == Some(true) {
            let (key, operator) = ("metadata.name".to_owned(), "In".to_owned());
            fields = vec![NodeSelectorRequirement { key, operator, values: Some(vec![node.to_owned()]) }];
            expressions.clear();
            break;
        }
        // API validation limits this selector to one term.
        if let NodeAccess::Selected(selector) = reach
            && let Some(term) = selector.node_selector_terms.first()
        {
            add_new(&mut fields, term.match_fields.as_deref());
            add_new(&mut expressions, term.match_expressions.as_deref());
        }
    }
    let term =
        NodeSelectorTerm { match_fields: non_empty(fields), match_expressions: non_empty(expressions) };
    (term != NodeSelectorTerm::default()).then(|| NodeSelector { node_selector_terms: vec![term] })
}

fn add_new(all: &mut Vec<NodeSelectorRequirement>, more: Option<&[NodeSelectorRequirement]>) {
    for requirement in more.unwrap_or_default() {
        if !all.contains(requirement) {
            all.push(requirement.clone());
        }
    }
}

/// Returns a claim's `status.allocation`.
pub(crate) fn of(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

/// Returns a claim's `status.reservedFor`.
pub(crate) fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default()
}

/// Returns whether a claim has the delete-protection finalizer. If the finalizer is missing, the claim's
/// allocation was not made by the scheduler.
pub(crate) fn is_protected(claim: &ResourceClaim) -> bool {
    claim.metadata.finalizers.iter().flatten().any(|name| name == FINALIZER)
}

pub(crate) fn results(allocation: &AllocationResult) -> &[DeviceRequestAllocationResult] {
    allocation.devices.as_ref().and_then(|devices| devices.results.as_deref()).unwrap_or_default()
}

/// Whether two allocations have the same devices and node selector. Quantities are ignored, because the API
/// server may reformat them.
pub(crate) fn is_same(a: &AllocationResult, b: &AllocationResult) -> bool {
    fn id(one: &DeviceRequestAllocationResult) -> (&str, &str, &str, Option<&str>) {
        (&one.driver, &one.pool, &one.device, one.share_id.as_deref())
    }
    a.node_selector == b.node_selector && results(a).iter().map(id).eq(results(b).iter().map(id))
}

/// Whether a claim was allocated more than `timeout` ago.
pub(crate) fn is_older_than(claim: &ResourceClaim, timeout: Duration) -> bool {
    let since = of(claim).and_then(|one| one.allocation_timestamp.as_ref());
    since.is_some_and(|since| {
        client::clock::now().duration_since(since.0).as_secs_f64() > timeout.as_secs_f64()
    })
}

/// Whether all binding conditions of the claim's devices are true. Returns an error if a binding failure
/// condition is true.
pub(crate) fn is_ready(claim: &ResourceClaim) -> Result<bool, String> {
    let mut is_ready = true;
    for result in of(claim).map(results).unwrap_or_default() {
        let reports = claim.status.iter().flat_map(|status| status.devices.iter().flatten());
        let own = reports.filter(|report| {
            (&report.driver, &report.pool, &report.device, &report.share_id)
                == (&result.driver, &result.pool, &result.device, &result.share_id)
        });
        let holding: Vec<_> = own
            .flat_map(|report| report.conditions.iter().flatten())
            .filter(|one| one.status == "True")
            .collect();
        let holds = |name: &String| holding.iter().find(|condition| condition.type_ == *name);
        if let Some(failure) = result.binding_failure_conditions.iter().flatten().find_map(holds) {
            let claim = client::refs::name(claim);
            return Err(format!(
                "device binding failed: claim={claim}, reason={}, message={:?}",
                failure.reason, failure.message
            ));
        }
        is_ready &= result.binding_conditions.iter().flatten().all(|name| holds(name).is_some());
    }
    Ok(is_ready)
}
