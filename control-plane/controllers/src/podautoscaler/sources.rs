//! Clients for the built-in `metrics.k8s.io` API and for the custom and external metrics APIs that adapters
//! serve.

use api::{
    Status,
    discovery::Discovery,
    objects::Objects,
    percent::encode,
    quantity::{self, Quantity},
    selector::selector_text,
};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{CrossVersionObjectReference, MetricIdentifier};
use serde_json::Value;

use super::replicas::{PodSample, Readings};
use crate::discovery::group_of;

/// Custom metrics API versions, newest first. An adapter may serve either or both.
const CUSTOM_VERSIONS: [&str; 2] = ["v1beta2", "v1beta1"];
/// The default window for samples that specify none. Matches upstream.
const WINDOW: SignedDuration = SignedDuration::from_secs(60);

/// Fetches the metrics for one target.
pub(super) struct Sources<'a> {
    pub(super) objects: &'a dyn Objects,
    pub(super) kinds: &'a Discovery,
    pub(super) namespace: &'a str,
    /// The label selector for the target's pods.
    pub(super) selector: &'a str,
}

impl Sources<'_> {
    /// Fetches each pod's resource usage for one container, or for all if `container` is empty.
    pub(super) async fn resource(&self, resource: &str, container: &str) -> Result<Readings, String> {
        let pods = format!("/apis/metrics.k8s.io/v1beta1/namespaces/{}/pods", self.namespace);
        let path = format!("{pods}?labelSelector={}", encode(self.selector));
        let list = read(self.objects, &path).await;
        let list = list
            .map_err(|why| format!("unable to fetch metrics from resource metrics API: {}", why.message))?;
        let items = items(&list, "items");
        if items.is_empty() {
            return Err("no metrics returned from resource metrics API".into());
        }
        Ok(items.iter().filter_map(|pod| parse_pod_metrics(pod, resource, container)).collect())
    }

    /// Fetches a custom metric for each pod.
    pub(super) async fn pods(&self, metric: &MetricIdentifier) -> Result<Readings, String> {
        let selector = encode(self.selector);
        let rest =
            format!("pods/*/{}?labelSelector={selector}&{}", encode(&metric.name), metric_selector(metric));
        let list = self.custom(&rest).await?;
        let items = items(&list, "items");
        if items.is_empty() {
            return Err("no metrics returned from custom metrics API".into());
        }
        Ok(items.iter().filter_map(parse_metric_value).collect())
    }

    /// Fetches a custom metric for one object, in milli-units.
    pub(super) async fn object(
        &self,
        object: &CrossVersionObjectReference,
        metric: &MetricIdentifier,
    ) -> Result<i64, String> {
        let api_version = object.api_version.as_deref().unwrap_or_default();
        let (name, selector) = (encode(&metric.name), metric_selector(metric));
        let path = if object.kind == "Namespace" && !api_version.contains('/') {
            // For a metric that describes a Namespace, always query the autoscaler's own namespace,
            // regardless of the referenced name.
            format!("metrics/{name}?{selector}")
        } else {
            let kind = self.kinds.find_kind(group_of(api_version), &object.kind);
            let kind =
                kind.ok_or_else(|| format!("no matches for kind {:?} in {api_version:?}", object.kind))?;
            format!("{}/{}/{name}?{selector}", kind.resource.group_resource(), encode(&object.name))
        };
        let list = self.custom(&path).await?;
        match items(&list, "items") {
            [one] => value(one).ok_or_else(|| "the metric has no value".into()),
            all => Err(format!(
                "the custom metrics API server returned {} results when we asked for exactly one",
                all.len()
            )),
        }
    }

    /// Fetches the sum of all series of an external metric, in milli-units.
    pub(super) async fn external(&self, metric: &MetricIdentifier) -> Result<i64, String> {
        let (name, selector) = (encode(&metric.name), encode(&selector_text(&metric.selector)));
        let metrics = format!("/apis/external.metrics.k8s.io/v1beta1/namespaces/{}/{name}", self.namespace);
        let list = read(self.objects, &format!("{metrics}?labelSelector={selector}")).await;
        let list = list
            .map_err(|why| format!("unable to fetch metrics from external metrics API: {}", why.message))?;
        let items = items(&list, "items");
        if items.is_empty() {
            return Err("no metrics returned from external metrics API".into());
        }
        Ok(items.iter().filter_map(value).fold(0, i64::saturating_add))
    }

    async fn custom(&self, rest: &str) -> Result<Value, String> {
        let mut last = Status::no_such_resource();
        for version in CUSTOM_VERSIONS {
            let path = format!("/apis/custom.metrics.k8s.io/{version}/namespaces/{}/{rest}", self.namespace);
            match read(self.objects, &path).await {
                Ok(list) => return Ok(list),
                Err(why) => {
                    let is_elsewhere = why.is(api::Reason::NotFound);
                    last = why;
                    if !is_elsewhere {
                        break;
                    }
                }
            }
        }
        Err(format!("unable to fetch metrics from custom metrics API: {}", last.message))
    }
}

async fn read(objects: &dyn Objects, path: &str) -> Result<Value, Status> {
    api::json::from_slice(&objects.read(path).await?).map_err(Status::internal)
}

fn items<'a>(value: &'a Value, field: &str) -> &'a [Value] {
    value[field].as_array().map(Vec::as_slice).unwrap_or_default()
}

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_default()
}

fn millis(value: &Value) -> Option<i64> {
    quantity::from_json(value).map(Quantity::millis)
}

fn value(item: &Value) -> Option<i64> {
    millis(&item["value"])
}

/// Parses a `PodMetricsList` item. Returns `None` if any selected container lacks the metric.
fn parse_pod_metrics(pod: &Value, resource: &str, container: &str) -> Option<(String, PodSample)> {
    let is_meant = |c: &&Value| container.is_empty() || text(c, "name") == container;
    let mut values = items(pod, "containers").iter().filter(is_meant).map(|c| millis(&c["usage"][resource]));
    let first = values.next()??;
    let value = values.try_fold(first, |sum, value| Some(sum.saturating_add(value?)))?;
    let at = text(pod, "timestamp").parse().ok()?;
    let window = go_duration::parse_nanos(text(pod, "window")).map_or(WINDOW, SignedDuration::from_nanos);
    Some((text(&pod["metadata"], "name").to_owned(), PodSample { value, at, window }))
}

/// Parses a `MetricValueList` item.
fn parse_metric_value(item: &Value) -> Option<(String, PodSample)> {
    let seconds = item["windowSeconds"].as_i64().or_else(|| item["window"].as_i64());
    let window = seconds.map_or(WINDOW, SignedDuration::from_secs);
    let at = text(item, "timestamp").parse().unwrap_or(Timestamp::UNIX_EPOCH);
    Some((text(&item["describedObject"], "name").to_owned(), PodSample { value: value(item)?, at, window }))
}

fn metric_selector(metric: &MetricIdentifier) -> String {
    format!("metricLabelSelector={}", encode(&selector_text(&metric.selector)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_usage_is_the_sum_of_container_usage() {
        let pod = json!({"metadata": {"name": "p"}, "timestamp": "2026-01-01T00:00:00Z", "window": "1m5.5s",
            "containers": [{"name": "a", "usage": {"cpu": "250m", "memory": "1Ki"}}, {"name": "b", "usage": {"cpu": "1500000n"}}]});
        let of = |resource, container| {
            parse_pod_metrics(&pod, resource, container).map(|(_, reading)| reading.value)
        };
        assert_eq!((of("cpu", ""), of("cpu", "b"), of("cpu", "c")), (Some(252), Some(2), None));
        assert_eq!((of("memory", ""), of("memory", "a")), (None, Some(1_024_000)));
        assert_eq!(parse_pod_metrics(&pod, "cpu", "").unwrap().1.window, SignedDuration::from_millis(65_500));
    }

    #[test]
    fn selectors_are_encoded_in_urls() {
        let selector = json!({"matchLabels": {"a": "b"}, "matchExpressions": [{"key": "c", "operator": "In", "values": ["d", "e"]}]});
        let text = selector_text(&selector);
        assert_eq!(
            (text.as_str(), encode(&text).as_str()),
            ("a=b,c in (d,e)", "a%3Db%2Cc%20in%20%28d%2Ce%29")
        );
    }
}
