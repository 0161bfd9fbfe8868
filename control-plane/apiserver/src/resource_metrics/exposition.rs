//! Parses `/metrics/resource` from a node agent or kubelet: lines such as
//! `name{container="c",namespace="n",pod="p"} 1.5 1700000000000`.

use std::collections::{BTreeMap, HashMap};

/// One usage measurement of a node or container.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Point {
    /// The measurement time in Unix milliseconds, by the node's clock.
    pub(super) at_ms: i64,
    /// The container's start time in Unix milliseconds, or 0 for nodes.
    pub(super) started_ms: i64,
    /// Cumulative CPU time.
    pub(super) cpu_seconds: f64,
    /// The memory working set.
    pub(super) memory_bytes: f64,
}

/// The result of one scrape of a node.
#[derive(Clone, Debug, Default)]
pub(super) struct Sample {
    /// The usage of the whole node.
    pub(super) node: Point,
    /// Container usage, keyed by pod namespace and name, then by container name.
    pub(super) pods: HashMap<(String, String), BTreeMap<String, Point>>,
}

/// Parses a scrape response, skipping unknown lines.
pub(super) fn parse(text: &str) -> Sample {
    let mut sample = Sample::default();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let Some((name, labels, number, at_ms)) = split(line) else { continue };
        if let Some(name) = name.strip_prefix("node_") {
            fill(&mut sample.node, name, number, at_ms);
        } else if let Some(name) = name.strip_prefix("container_")
            && let (Some(namespace), Some(pod), Some(container)) =
                (label(labels, "namespace"), label(labels, "pod"), label(labels, "container"))
        {
            let pod = sample.pods.entry((namespace.to_owned(), pod.to_owned())).or_default();
            fill(pod.entry(container.to_owned()).or_default(), name, number, at_ms);
        }
    }
    for containers in sample.pods.values_mut() {
        // Drop terminated containers, which report no memory.
        containers.retain(|_, point| point.memory_bytes > 0.0);
    }
    sample
}

fn fill(point: &mut Point, name: &str, number: f64, at_ms: i64) {
    match name {
        "cpu_usage_seconds_total" => (point.cpu_seconds, point.at_ms) = (number, at_ms),
        "memory_working_set_bytes" => point.memory_bytes = number,
        "start_time_seconds" => point.started_ms = (number * 1000.0) as i64,
        _ => {}
    }
}

/// Splits a line into metric name, labels, value and timestamp.
fn split(line: &str) -> Option<(&str, &str, f64, i64)> {
    let (series, rest) = line.rsplit_once('}').or_else(|| line.split_once(' '))?;
    let (name, labels) = series.split_once('{').unwrap_or((series, ""));
    let mut numbers = rest.split_whitespace();
    let number = numbers.next()?.parse().ok()?;
    let at_ms = numbers.next().and_then(|time| time.parse().ok()).unwrap_or(0);
    Some((name, labels, number, at_ms))
}

/// Returns the value of a label. No unescaping is needed: namespace, pod and container names contain no
/// quotes or commas.
fn label<'a>(labels: &'a str, wanted: &str) -> Option<&'a str> {
    let pairs = labels.split(',').filter_map(|pair| pair.split_once('='));
    pairs.into_iter().find(|(key, _)| key.trim() == wanted).map(|(_, value)| value.trim().trim_matches('"'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_and_kubelets_are_understood() {
        let text = "# HELP node_cpu_usage_seconds_total Cumulative cpu time\n\
            node_cpu_usage_seconds_total 12.5 9000\n\
            node_memory_working_set_bytes 4.096e+03 9000\n\
            container_start_time_seconds{container=\"a\",namespace=\"ns\",pod=\"p\"} 2.5\n\
            container_cpu_usage_seconds_total{container=\"a\",namespace=\"ns\",pod=\"p\"} 1.5 7000\n\
            container_memory_working_set_bytes{container=\"a\",namespace=\"ns\",pod=\"p\"} 8192 7100\n\
            container_cpu_usage_seconds_total{container=\"ended\",namespace=\"ns\",pod=\"p\"} 1 7000\n\
            pod_cpu_usage_seconds_total{namespace=\"ns\",pod=\"p\"} 1.5 7000\n\
            resource_scrape_error 0\nnonsense\n";
        let sample = parse(text);
        let node = Point { at_ms: 9000, started_ms: 0, cpu_seconds: 12.5, memory_bytes: 4096.0 };
        assert_eq!(sample.node, node);
        let a = Point { at_ms: 7000, started_ms: 2500, cpu_seconds: 1.5, memory_bytes: 8192.0 };
        let containers = BTreeMap::from([("a".to_owned(), a)]);
        assert_eq!(sample.pods, HashMap::from([(("ns".to_owned(), "p".to_owned()), containers)]));
    }
}
