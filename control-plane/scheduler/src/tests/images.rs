//! Tests for ImageLocality.

use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};

use super::{check, choose, cluster, node, pod, profiles::profile};
use crate::{cluster::Cluster, cycle::Scheduler, plugins::image_locality};

fn having(name: &str, images: &[(&str, i64)]) -> Node {
    let image = |(name, mebibytes): &(&str, i64)| json!({"names": [name], "sizeBytes": mebibytes << 20});
    node(name, json!({"status": {"images": images.iter().map(image).collect::<Vec<_>>()}}))
}

fn running(image: &str) -> Value {
    json!({"spec": {"containers": [{"name": "c", "image": image}]}})
}

fn scores(cluster: &Cluster, written: Value) -> Option<Vec<i64>> {
    let known: Vec<usize> = (0..cluster.nodes.len()).filter(|slot| cluster.nodes[*slot].known).collect();
    image_locality::score(&pod("p", written).requirements, &known, cluster)
}

#[test]
fn an_image_counts_by_its_size_and_by_how_many_nodes_have_it() {
    let cluster = cluster(vec![
        having(
            "a",
            &[("db:1", 1_000), ("host:5000/web:latest", 500), ("tiny:1", 20), ("huge:1", i64::MAX >> 20)],
        ),
        having("b", &[("host:5000/web:latest", 500), ("tiny:1", 20)]),
    ]);
    assert_eq!(scores(&cluster, running("db:1")), Some(vec![48, 0]));
    assert_eq!(scores(&cluster, running("host:5000/web")), Some(vec![48, 48]));
    assert_eq!(scores(&cluster, running("huge:1")), Some(vec![100, 0]));
    assert_eq!(scores(&cluster, running("tiny:1")), None);
    assert_eq!(scores(&cluster, running("db:2")), None);
    let mut several = running("db:2");
    several["spec"]["initContainers"] = json!([{"name": "i", "image": "db:1"}]);
    several["spec"]["volumes"] = json!([{"name": "v", "image": {"reference": "host:5000/web"}}]);
    assert_eq!(scores(&cluster, several), Some(vec![49, 24]));
}

#[test]
fn images_track_node_status() {
    let db = [("db:1", 1_000)];
    let mut cluster = cluster(vec![having("a", &db), having("b", &[])]);
    cluster.put_node(&having("a", &db));
    assert!(!cluster.put_node(&having("b", &db)), "no pod fits that did not before");
    assert_eq!(scores(&cluster, running("db:1")), Some(vec![100, 100]));
    cluster.put_node(&having("a", &[("db:2", 1_000)]));
    assert_eq!(scores(&cluster, running("db:1")), Some(vec![0, 48]));
    cluster.remove_node("b");
    assert!(cluster.images.get("db:1").is_none());
}

#[test]
fn a_large_image_outweighs_a_pod_unless_disabled_in_the_profile() {
    let nodes = || vec![having("a", &[("db:1", 1_000)]), having("b", &[])];
    let (other, incoming) = (pod("other", json!({})), pod("p", running("db:1")));
    check(nodes(), &[(other.clone(), "a")], &incoming, Ok("a"));
    let mut cluster = cluster(nodes());
    cluster.place(&other, "a");
    let mut without =
        Scheduler::new(profile(json!({"plugins": {"score": {"disabled": [{"name": "ImageLocality"}]}}})));
    assert_eq!(choose(&mut without, &mut cluster, &incoming).as_deref(), Ok("b"));
}
