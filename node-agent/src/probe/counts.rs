//! `/metrics/probes`: probe results, with the kubelet's names and labels.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use prometheus_text::{Format, Kind, Page};

use super::{ProbeKind, check::ProbeResult};
use crate::spec;

/// The probe counters of all pods, by namespace, name and UID.
#[derive(Debug, Default)]
pub struct Counts(Mutex<BTreeMap<[String; 3], Weak<PodCounts>>>);

/// The counters of one pod, by container, probe type and result. Dropping them removes the pod's series.
#[derive(Debug, Default)]
pub(crate) struct PodCounts(Mutex<BTreeMap<(String, ProbeKind, &'static str), u64>>);

impl Counts {
    pub(crate) fn register(&self, pod: &Pod) -> Arc<PodCounts> {
        let (mut pods, counts) = (self.0.lock(), Arc::default());
        pods.retain(|_, counts| counts.strong_count() > 0);
        let key = [spec::namespace(pod), spec::name(pod), spec::uid(pod)].map(str::to_owned);
        pods.insert(key, Arc::downgrade(&counts));
        counts
    }

    pub(crate) fn render(&self) -> String {
        let mut page = Page::new(Format::Plain);
        let mut family = page.family("prober_probe_total", Kind::Counter, "Completed probes, by result.");
        for ([namespace, pod, uid], counts) in &*self.0.lock() {
            let Some(counts) = counts.upgrade() else { continue };
            for ((container, kind, result), count) in &*counts.0.lock() {
                let labels = [
                    ("container", container.as_str()),
                    ("namespace", namespace.as_str()),
                    ("pod", pod.as_str()),
                    ("pod_uid", uid.as_str()),
                    ("probe_type", kind.as_str()),
                    ("result", *result),
                ];
                family.value(&labels, *count as f64);
            }
        }
        page.end()
    }
}

impl PodCounts {
    pub(crate) fn count(&self, container: &str, kind: ProbeKind, result: &ProbeResult) {
        let result = match result {
            ProbeResult::Success | ProbeResult::Warning(_) => "successful",
            ProbeResult::Failure(_) => "failed",
            // The result is discarded.
            ProbeResult::Error(_) => return,
        };
        *self.0.lock().entry((container.to_owned(), kind, result)).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn results_are_counted_until_the_pod_is_gone() {
        let pod = json!({"metadata": {"namespace": "ns", "name": "p", "uid": "u"}});
        let all = Counts::default();
        let counts = all.register(&serde_json::from_value(pod).unwrap());
        for result in
            [ProbeResult::Success, ProbeResult::Warning("302".into()), ProbeResult::Failure("500".into())]
        {
            counts.count("web", ProbeKind::Readiness, &result);
        }
        let series =
            r#"prober_probe_total{container="web",namespace="ns",pod="p",pod_uid="u",probe_type="Readiness""#;
        let text = all.render();
        assert!(
            text.ends_with(&format!("{series},result=\"failed\"}} 1\n{series},result=\"successful\"}} 2\n")),
            "{text}"
        );
        drop(counts);
        assert!(!all.render().contains(series));
    }
}
