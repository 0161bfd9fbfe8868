//! `/metrics/cadvisor`: CPU and memory of containers under the names and labels of cAdvisor, which common dashboards and alerts ask for.

use std::collections::HashMap;

use proto::prometheus::{Format, Kind, Page};

use crate::{
    cri::{self, Selector, labels, v1},
    shared::Shared,
};

/// Name, type, help and value of a figure about a container.
type Figure = (&'static str, Kind, &'static str, fn(&v1::ContainerStats) -> Option<f64>);

const FIGURES: [Figure; 4] = [
    ("container_cpu_usage_seconds_total", Kind::Counter, "CPU time that was used, in seconds.", |stats| {
        Some(stats.cpu.as_ref()?.usage_core_nano_seconds.as_ref()?.value as f64 / 1e9)
    }),
    ("container_memory_working_set_bytes", Kind::Gauge, "Memory that cannot be given back.", |stats| {
        Some(stats.memory.as_ref()?.working_set_bytes.as_ref()?.value as f64)
    }),
    ("container_memory_usage_bytes", Kind::Gauge, "All memory, with the cache of files.", |stats| {
        Some(stats.memory.as_ref()?.usage_bytes.as_ref()?.value as f64)
    }),
    ("container_memory_rss", Kind::Gauge, "Memory that is in no file, in bytes.", |stats| {
        Some(stats.memory.as_ref()?.rss_bytes.as_ref()?.value as f64)
    }),
];

/// The figures of all containers of the node.
pub async fn of_containers(shared: &Shared) -> String {
    let (stats, listed) =
        tokio::join!(shared.runtime.container_stats(), shared.runtime.list_containers(Selector::new()));
    let images =
        listed.unwrap_or_default().into_iter().filter_map(|c| Some((c.id, cri::image_name(c.image?))));
    write(&stats.unwrap_or_default(), &images.collect())
}

/// `images` are by the ids of containers. Queries tell containers from whole pods by `image!=""`.
fn write(all: &[v1::ContainerStats], images: &HashMap<String, String>) -> String {
    let mut page = Page::new(Format::Plain);
    for (name, kind, help, value) in FIGURES {
        let mut family = page.family(name, kind, help);
        for stats in all {
            let (Some(of), Some(value)) = (&stats.attributes, value(stats)) else { continue };
            let label = |key: &str| of.labels.get(key).map_or("", String::as_str);
            let labels = [
                ("container", label(labels::CONTAINER_NAME)),
                ("image", images.get(&of.id).map_or("", String::as_str)),
                ("name", of.id.as_str()),
                ("namespace", label(labels::POD_NAMESPACE)),
                ("pod", label(labels::POD_NAME)),
            ];
            family.value(&labels, value);
        }
    }
    page.end()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_has_the_labels_that_dashboards_select_by() {
        let labels =
            [(labels::POD_NAMESPACE, "ns"), (labels::POD_NAME, "p"), (labels::CONTAINER_NAME, "web")];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let stats = v1::ContainerStats {
            attributes: Some(v1::ContainerAttributes { id: "1".into(), labels, ..Default::default() }),
            memory: Some(v1::MemoryUsage {
                rss_bytes: Some(v1::UInt64Value { value: 9 }),
                ..Default::default()
            }),
            ..Default::default()
        };
        let text = write(&[stats], &[("1".to_owned(), "web:1".to_owned())].into());
        let series: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(
            series,
            [r#"container_memory_rss{container="web",image="web:1",name="1",namespace="ns",pod="p"} 9"#]
        );
    }
}
