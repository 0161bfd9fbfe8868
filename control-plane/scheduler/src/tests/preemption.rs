//! Tests for preemption victim selection.

use std::sync::Arc;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde_json::{Value, json};

use super::{cluster, node, pod};
use crate::{cluster::Cluster, cycle::Scheduler, pod::Pod, registry::Active, trial::Trial};

/// Creates a pod with a priority and a CPU request. Nodes have four CPUs.
fn ranked(name: &str, priority: i32, cpu: &str, more: Value) -> Pod {
    let mut extra = json!({
        "spec": {"priority": priority, "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]},
        "status": {"startTime": "2026-01-01T00:00:00Z"},
    });
    super::merge(&mut extra, &more);
    pod(name, extra)
}

fn budget(app: &str, allowed: i32) -> Arc<PodDisruptionBudget> {
    let budget = json!({"metadata": {"name": app, "namespace": "default"},
        "spec": {"selector": {"matchLabels": {"app": app}}}, "status": {"disruptionsAllowed": allowed}});
    Arc::new(serde_json::from_value(budget).unwrap())
}

/// Returns the selected node and victims, or the reason why preemption failed.
fn preempt(cluster: &mut Cluster, incoming: &Pod, budgets: &[Arc<PodDisruptionBudget>]) -> String {
    let mut scheduler = Scheduler::default();
    let refused = scheduler.choose(incoming, cluster).expect_err("it must not fit");
    match scheduler.post_filter(incoming, &refused, budgets, cluster).unwrap() {
        Ok(candidate) => {
            let mut names: Vec<&str> = candidate.victims.iter().map(|pod| pod.name.as_str()).collect();
            names.sort_unstable();
            format!("{}: {}", cluster.nodes[candidate.slot].name, names.join(" "))
        }
        Err(no_victims) => no_victims.why,
    }
}

fn check(
    nodes: &[&str],
    placed: &[(Pod, &str)],
    incoming: &Pod,
    budgets: &[Arc<PodDisruptionBudget>],
    expect: &str,
) {
    let mut cluster = cluster(nodes.iter().map(|name| node(name, json!({}))).collect());
    placed.iter().for_each(|(pod, node)| cluster.place(pod, node));
    assert_eq!(preempt(&mut cluster, incoming, budgets), expect);
    // The dry run must leave the cluster unchanged.
    assert_eq!(preempt(&mut cluster, incoming, budgets), expect);
}

fn plain(name: &str, priority: i32, cpu: &str) -> Pod {
    ranked(name, priority, cpu, json!({}))
}

#[test]
fn preemption_picks_the_fewest_and_least_important_victims() {
    let high = plain("high", 10, "2");
    let placed = [(plain("a", 1, "1"), "n"), (plain("b", 2, "2"), "n"), (plain("c", 3, "1"), "n")];
    // Evicting `b` frees enough CPU.
    check(&["n"], &placed, &high, &[], "n: b");
    let placed = [(plain("a", 1, "2"), "n"), (plain("b", 2, "2"), "n")];
    check(&["n"], &placed, &high, &[], "n: a");
    let young = ranked("young", 1, "2", json!({"status": {"startTime": "2026-01-02T00:00:00Z"}}));
    check(&["n"], &[(plain("old", 1, "2"), "n"), (young, "n")], &high, &[], "n: young");
}

#[test]
fn the_node_with_the_lowest_preemption_cost_is_chosen() {
    let high = plain("high", 10, "4");
    let placed = [(plain("a", 2, "4"), "x"), (plain("b", 1, "4"), "y")];
    check(&["x", "y"], &placed, &high, &[], "y: b");
    let placed = [(plain("a", 1, "2"), "x"), (plain("b", 1, "2"), "x"), (plain("c", 1, "4"), "y")];
    check(&["x", "y"], &placed, &high, &[], "y: c");
    let labelled =
        |name: &str, app: &str| ranked(name, 1, "4", json!({"metadata": {"labels": {"app": app}}}));
    let placed = [(labelled("a", "db"), "x"), (plain("b", 5, "4"), "y")];
    check(&["x", "y"], &placed, &high, &[budget("db", 0)], "y: b");
    check(&["x", "y"], &placed, &high, &[budget("db", 1)], "x: a");
}

#[test]
fn budgets_are_violated_only_as_a_last_resort() {
    let protected = ranked("db", 1, "2", json!({"metadata": {"labels": {"app": "db"}}}));
    let placed = [(protected, "n"), (plain("web", 5, "2"), "n")];
    check(&["n"], &placed, &plain("high", 10, "2"), &[budget("db", 0)], "n: web");
    check(&["n"], &placed, &plain("high", 10, "4"), &[budget("db", 0)], "n: db web");
}

#[test]
fn no_pod_is_preempted_needlessly() {
    let placed = [(plain("a", 5, "4"), "n")];
    let no_victims = "0/1 nodes are available: 1 No preemption victims found for incoming pod.";
    check(&["n"], &placed, &plain("equal", 5, "1"), &[], no_victims);
    let preemption_failure = "0/1 nodes are available: 1 Preemption is not helpful for scheduling.";
    check(&["n"], &placed, &plain("huge", 10, "5"), &[], preemption_failure);
    let selective = ranked("picky", 10, "1", json!({"spec": {"nodeSelector": {"disk": "ssd"}}}));
    check(&["n"], &placed, &selective, &[], preemption_failure);
    let polite = ranked("polite", 10, "1", json!({"spec": {"preemptionPolicy": "Never"}}));
    check(&["n"], &placed, &polite, &[], "not eligible due to preemptionPolicy=Never.");
}

#[test]
fn a_nomination_reserves_resources_for_the_preemptor() {
    let mut cluster = cluster(vec![node("n", json!({}))]);
    let (victim, high) = (plain("victim", 1, "4"), plain("high", 10, "4"));
    cluster.place(&victim, "n");
    assert_eq!(preempt(&mut cluster, &high, &[]), "n: victim");
    cluster.mark_victim("victim");
    let slot = cluster.slot_of("n").unwrap();
    cluster.nominate(&high, slot);
    assert_eq!(
        preempt(&mut cluster, &high, &[]),
        "not eligible due to a terminating pod on the nominated node."
    );

    cluster.displace("victim");
    let mut scheduler = Scheduler::default();
    let refused = scheduler.choose(&plain("low", 1, "1"), &mut cluster).unwrap_err();
    assert_eq!(refused.to_string(), "0/1 nodes are available: 1 Insufficient cpu.");
    assert_eq!(scheduler.choose(&plain("higher", 11, "4"), &mut cluster), Ok(slot));
    assert_eq!(scheduler.choose(&high, &mut cluster), Ok(slot));
    assert_eq!(cluster.nodes[slot].requested.cpu_m, 0);
}

#[test]
fn a_dry_run_matches_a_real_placement() {
    let term = json!([{"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "x"}}}]);
    let rule =
        |kind: &str| json!({"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": term}}});
    let spread = json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone",
        "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "x"}}}]});
    let labelled = |name: &str, spec: Value| {
        Arc::new(ranked(name, 1, "1", json!({"metadata": {"labels": {"app": "x"}}, "spec": spec})))
    };
    let zone = |name: &str| node(name, json!({"metadata": {"labels": {"zone": name}}}));
    let others = [labelled("plain", json!({})), labelled("lonely", rule("podAntiAffinity"))];
    for spec in [rule("podAffinity"), rule("podAntiAffinity"), spread, json!({})] {
        let incoming = labelled("incoming", spec.clone());
        let mut cluster = cluster(vec![zone("a"), zone("b")]);
        cluster.place(&labelled("first", rule("podAntiAffinity")), "a");
        let mut global = Scheduler::default().prepare(&incoming, &cluster);
        let rejection = |cluster: &Cluster, global: &[Active]| -> Vec<_> {
            let rejection = |node| global.iter().find_map(|plugin| plugin.filter(node, cluster));
            cluster.nodes.iter().map(rejection).collect()
        };
        let before = rejection(&cluster, &global);
        for other in &others {
            let mut trial = Trial::new(&incoming, 1, &mut cluster, &mut global);
            trial.place(other);
            let shifted = trial.refusal();
            drop(trial);
            assert_eq!(rejection(&cluster, &global), before, "{spec}");
            cluster.place(other, "b");
            let fresh = rejection(&cluster, &Scheduler::default().prepare(&incoming, &cluster));
            assert_eq!(shifted, fresh[1], "{spec} {}", other.name);
            cluster.displace(&other.uid);
        }
    }
}

#[test]
fn preemption_satisfies_spread_constraints() {
    // As in the e2e tests: one victim would free enough CPU, but the spread constraint requires two.
    let spread = json!([{"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": "x"}}}]);
    let of = |name: &str, priority: i32, cpu: &str, more: Value| {
        let mut all = json!({"metadata": {"labels": {"app": "x"}}});
        super::merge(&mut all, &more);
        ranked(name, priority, cpu, all)
    };
    let low = |name: &str| of(name, 1, "1200m", json!({}));
    let placed =
        [(of("high", 10, "3600m", json!({})), "a"), (low("l1"), "b"), (low("l2"), "b"), (low("l3"), "b")];
    let medium = of("medium", 5, "1200m", json!({"spec": {"topologySpreadConstraints": spread}}));
    check(&["a", "b"], &placed, &medium, &[], "b: l2 l3");
}
