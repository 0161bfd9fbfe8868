//! `profiles[].pluginConfig`: the settings of plugins.

use k8s_openapi::api::core::v1::{NodeAffinity, TopologySpreadConstraint};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tracing::warn;

use crate::{
    framework::SCORE_MAX,
    plugins::{default_spread::Defaults, resources_fit::Strategy},
    profile::Profile,
};

/// Maximum configurable score of a `RequestedToCapacityRatio` shape point.
const SHAPE_SCORE_MAX: u8 = 10;
/// The optional fields of a configuration for which an empty string means unset.
const UNSET_IF_EMPTY: [&str; 8] =
    ["caData", "caFile", "certData", "certFile", "defaultingType", "keyData", "keyFile", "serverName"];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Fit {
    ignored_resources: Vec<String>,
    ignored_resource_groups: Vec<String>,
    scoring_strategy: Scoring,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Scoring {
    r#type: Option<String>,
    resources: Vec<Resource>,
    requested_to_capacity_ratio: Ratio,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Resource {
    name: String,
    #[serde(default)]
    weight: u8,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Ratio {
    shape: Vec<Point>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Point {
    utilization: u8,
    score: u8,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Balance {
    resources: Vec<Resource>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Affinity {
    added_affinity: Option<NodeAffinity>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct PodAffinity {
    hard_pod_affinity_weight: Option<u8>,
    ignore_preferred_terms_of_existing_pods: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Spread {
    defaulting_type: Option<String>,
    default_constraints: Vec<Value>,
}

/// Applies one plugin's arguments to a profile.
pub(crate) fn apply(plugin: &str, args: Value, profile: &mut Profile) -> Result<(), String> {
    match plugin {
        "NodeResourcesFit" => fit(parse_arguments(args)?, profile)?,
        "NodeResourcesBalancedAllocation" => {
            let Balance { resources } = parse_arguments(args)?;
            if !resources.is_empty() {
                profile.balance.resources = resources.into_iter().map(|one| one.name).collect();
            }
        }
        "NodeAffinity" => profile.node_affinity.added = parse_arguments::<Affinity>(args)?.added_affinity,
        "InterPodAffinity" => {
            let written: PodAffinity = parse_arguments(args)?;
            if written.ignore_preferred_terms_of_existing_pods {
                return Err("ignorePreferredTermsOfExistingPods is not supported".to_owned());
            }
            profile.hard_pod_affinity_weight = written.hard_pod_affinity_weight.map_or(1, i64::from);
        }
        "PodTopologySpread" => profile.default_spread = spread(parse_arguments(args)?)?,
        // Other plugins' arguments do not affect which nodes fit a pod, so they are safe to ignore.
        _ => warn!(plugin, profile = profile.name, "the settings of this scheduler plugin have no effect"),
    }
    Ok(())
}

/// Removes the null and empty fields that templates render for unset values. Skips `args`, which a plugin
/// gets as written.
pub(crate) fn remove_unset(tree: &mut Value) {
    if let Some(items) = tree.as_array_mut() {
        items.iter_mut().for_each(remove_unset);
    } else if let Some(fields) = tree.as_object_mut() {
        fields.retain(|name, value| {
            if name != "args" {
                remove_unset(value);
            }
            let is_empty = value.as_str() == Some("") && UNSET_IF_EMPTY.contains(&name.as_str());
            !value.is_null() && !is_empty
        });
    }
}

fn parse_arguments<T: DeserializeOwned>(args: Value) -> Result<T, String> {
    let mut args = if args.is_null() { json!({}) } else { args };
    if let Some(fields) = args.as_object_mut() {
        fields.retain(|name, _| name != "apiVersion" && name != "kind");
    }
    remove_unset(&mut args);
    api::json::from_value(args).map_err(|why| why.to_string())
}

fn fit(written: Fit, profile: &mut Profile) -> Result<(), String> {
    let Scoring { r#type, resources, requested_to_capacity_ratio: Ratio { shape } } =
        written.scoring_strategy;
    if !shape.is_empty() && r#type.as_deref() != Some("RequestedToCapacityRatio") {
        return Err("requestedToCapacityRatio requires the type RequestedToCapacityRatio".to_owned());
    }
    profile.fit.strategy = match r#type.as_deref() {
        None | Some("LeastAllocated") => Strategy::LeastAllocated,
        Some("MostAllocated") => Strategy::MostAllocated,
        Some("RequestedToCapacityRatio") => {
            let is_rising = shape.is_sorted_by(|a, b| a.utilization < b.utilization);
            let is_in_range =
                shape.iter().all(|point| point.utilization <= 100 && point.score <= SHAPE_SCORE_MAX);
            if shape.is_empty() || !is_rising || !is_in_range {
                return Err(
                    "shape must have points with increasing utilization up to 100 and scores up to 10"
                        .to_owned(),
                );
            }
            let scale = SCORE_MAX / i64::from(SHAPE_SCORE_MAX);
            let points =
                shape.iter().map(|point| (i64::from(point.utilization), i64::from(point.score) * scale));
            Strategy::RequestedToCapacityRatio(points.collect())
        }
        Some(other) => return Err(format!("unknown scoringStrategy.type {other:?}")),
    };
    if !resources.is_empty() {
        profile.fit.resources =
            resources.into_iter().map(|one| (one.name, i64::from(one.weight.max(1)))).collect();
    }
    profile.fit.ignored = written.ignored_resources;
    profile.fit.ignored_groups = written.ignored_resource_groups;
    Ok(())
}

fn spread(written: Spread) -> Result<Defaults, String> {
    match written.defaulting_type.as_deref() {
        None | Some("System") if written.default_constraints.is_empty() => return Ok(Defaults::System),
        None | Some("System") => return Err("defaultConstraints requires defaultingType List".to_owned()),
        Some("List") => {}
        Some(other) => return Err(format!("unknown defaultingType {other:?}")),
    }
    let mut list = Vec::new();
    for (at, one) in written.default_constraints.iter().enumerate() {
        list.push(constraint(one, &list).map_err(|why| format!("defaultConstraints[{at}]: {why}"))?);
    }
    Ok(Defaults::List(list))
}

fn constraint(
    written: &Value,
    earlier: &[TopologySpreadConstraint],
) -> Result<TopologySpreadConstraint, String> {
    let one = api::json::from_tree::<TopologySpreadConstraint>(written).map_err(|why| why.to_string())?;
    // The API type silently drops unknown fields, so detect them with a round trip.
    let kept = json!(one);
    let mut fields = written.as_object().into_iter().flatten();
    if let Some((name, _)) = fields.find(|(name, value)| !value.is_null() && kept.get(name).is_none()) {
        return Err(format!("unknown field `{name}`"));
    }
    let is_same = |other: &TopologySpreadConstraint| {
        other.topology_key == one.topology_key && other.when_unsatisfiable == one.when_unsatisfiable
    };
    let faults = [
        (one.max_skew <= 0, "maxSkew must be greater than 0"),
        (one.topology_key.is_empty(), "topologyKey is required"),
        (
            !matches!(one.when_unsatisfiable.as_str(), "DoNotSchedule" | "ScheduleAnyway"),
            "whenUnsatisfiable must be DoNotSchedule or ScheduleAnyway",
        ),
        (one.label_selector.is_some(), "labelSelector is forbidden: it is derived from each pod's workload"),
        (earlier.iter().any(is_same), "another constraint has the same topologyKey and whenUnsatisfiable"),
    ];
    match faults.into_iter().find(|(holds, _)| *holds) {
        Some((_, why)) => Err(why.to_owned()),
        None => Ok(one),
    }
}
