//! Keeps disruption budgets and autoscalers working when a Deployment's replicas are divided. Performs no
//! I/O.

use std::collections::BTreeMap;

use api::{pointer::items, selector::LabelSelector};
use serde_json::{Value, json};

use super::{
    kinds::{Manifest, Resource},
    plan::PlacedDeployment,
};

/// Reduces `minAvailable` in a member's copy of a PodDisruptionBudget to that member's part. The hub's
/// disruption controller does the same for the hub. `is_copied` tells whether the member has a StatefulSet.
pub(super) fn divide_budget(
    copy: &mut Manifest,
    cluster: &str,
    sources: &[Manifest],
    deployments: &BTreeMap<String, PlacedDeployment>,
    is_copied: impl Fn(&Manifest) -> bool,
) {
    if copy.of != Resource::parse("poddisruptionbudgets.policy") {
        return;
    }
    let spec = &copy.object["spec"];
    let Ok(selector) = LabelSelector::from_object(&spec["selector"]) else { return };
    let (mut local, mut total) = (0_i32, 0_i32);
    let stateful_sets = Resource::parse("statefulsets.apps");
    for source in sources {
        let share = match deployments.get(source.name()).filter(|_| source.of.is_deployments()) {
            Some(placed) => placed.shares.get(cluster).copied().unwrap_or(0),
            None if source.of != stateful_sets => continue,
            None if is_copied(source) => source.replicas(),
            None => 0,
        };
        if selector.matches_value(&source.object["spec"]["template"]["metadata"]["labels"]) {
            local = local.saturating_add(share.min(source.replicas()));
            total = total.saturating_add(source.replicas());
        }
    }
    let Ok(whole) = api::json::from_value(spec["minAvailable"].clone()) else { return };
    if let Some(part) = client::placement::local_min_available(&whole, local, total) {
        copy.object["spec"]["minAvailable"] = json!(part);
    }
}

/// Returns the name of the Deployment that a HorizontalPodAutoscaler scales, if it needs one of its pods on
/// the hub. Only an `AverageValue` target of an object or external metric can be evaluated without pods.
pub(super) fn sampled_deployment(autoscaler: &Value) -> Option<&str> {
    let needs_pods = |metric: &Value| {
        ["object", "external"].into_iter().all(|source| metric[source]["target"]["type"] != "AverageValue")
    };
    let target = &autoscaler["spec"]["scaleTargetRef"];
    target["name"]
        .as_str()
        .filter(|_| target["kind"] == "Deployment" && items(autoscaler, "/spec/metrics").any(needs_pods))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_gets_its_part_of_a_budget() {
        let web = json!({"metadata": {"name": "web"},
            "spec": {"replicas": 6, "template": {"metadata": {"labels": {"app": "web"}}}}});
        let sources = [Manifest::new(Resource::parse("deployments.apps"), web)];
        // Each case is (selected app, `minAvailable`, the member's share, expected `minAvailable`).
        for (app, whole, share, expected) in [
            ("web", json!(5), 2, json!(1)),
            ("web", json!("80%"), 2, json!(1)),
            ("web", json!(6), 2, json!(2)),
            ("web", json!("80%"), 6, json!("80%")),
            ("web", Value::Null, 2, Value::Null),
            ("db", json!(5), 2, json!(5)),
        ] {
            let budget = json!({"spec": {"minAvailable": whole, "selector": {"matchLabels": {"app": app}}}});
            let mut copy = Manifest::new(Resource::parse("poddisruptionbudgets.policy"), budget);
            let placed =
                PlacedDeployment { shares: [("b".to_owned(), share)].into(), ..PlacedDeployment::default() };
            divide_budget(&mut copy, "b", &sources, &[("web".to_owned(), placed)].into(), |_| true);
            assert_eq!(copy.object["spec"]["minAvailable"], expected, "{app} {whole} {share}");
        }
    }

    #[test]
    fn a_stateful_set_counts_in_full_in_the_members_that_have_it() {
        let sources = [("deployments.apps", 6), ("statefulsets.apps", 3)].map(|(resource, replicas)| {
            let object = json!({"metadata": {"name": "web"},
                "spec": {"replicas": replicas, "template": {"metadata": {"labels": {"app": "web"}}}}});
            Manifest::new(Resource::parse(resource), object)
        });
        for (is_copied, expected) in [(true, 4), (false, 1)] {
            let budget = json!({"spec": {"minAvailable": 8, "selector": {"matchLabels": {"app": "web"}}}});
            let mut copy = Manifest::new(Resource::parse("poddisruptionbudgets.policy"), budget);
            let placed =
                PlacedDeployment { shares: [("b".to_owned(), 2)].into(), ..PlacedDeployment::default() };
            divide_budget(&mut copy, "b", &sources, &[("web".to_owned(), placed)].into(), |_| is_copied);
            assert_eq!(copy.object["spec"]["minAvailable"], expected);
        }
    }

    #[test]
    fn an_autoscaler_needs_a_pod_unless_it_divides_a_total() {
        for (source, target, expected) in [
            ("resource", "AverageValue", Some("web")),
            ("external", "Value", Some("web")),
            ("external", "AverageValue", None),
        ] {
            let autoscaler = json!({"spec": {"scaleTargetRef": {"kind": "Deployment", "name": "web"},
                "metrics": [{source: {"target": {"type": target}}}]}});
            assert_eq!(sampled_deployment(&autoscaler), expected, "{source} {target}");
        }
    }
}
