//! The `/configz` endpoint, which shows the agent's options as a `KubeletConfiguration`.

use serde_json::{Map, Value, json};

use crate::{Options, limits, resources::POD_PROCESSES_MAX};

/// Returns the response body.
pub(super) fn of(options: &Options) -> Value {
    let parts = [server(options), node(options), pods(options), images(options)];
    let fields = parts.iter().filter_map(Value::as_object).flatten().filter(|(_, value)| !value.is_null());
    let fields: Map<String, Value> = fields.map(|(key, value)| (key.clone(), value.clone())).collect();
    json!({ "kubeletconfig": fields })
}

/// Includes the fixed settings that compliance scanners check.
fn server(options: &Options) -> Value {
    let client_ca = options.server_tls.as_ref().map(|tls| &tls.client_ca);
    json!({
        "kind": "KubeletConfiguration",
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "port": options.server_addr.port(),
        "readOnlyPort": 0,
        "authentication": {
            "anonymous": {"enabled": false},
            "webhook": {"enabled": true},
            "x509": {"clientCAFile": client_ca},
        },
        "authorization": {"mode": "Webhook"},
        "containerRuntimeEndpoint": options.runtime_endpoint,
    })
}

fn node(options: &Options) -> Value {
    json!({
        "providerID": options.provider_id,
        "registerWithTaints": options.register_with_taints,
        "nodeStatusUpdateFrequency": go_duration::format(options.status_interval),
        "nodeStatusReportFrequency": go_duration::format(options.status_report_interval),
        "nodeStatusMaxImages": i32::try_from(options.status_images_max).unwrap_or(-1),
        "nodeLeaseDurationSeconds": options.lease_duration.as_secs(),
        "systemReserved": options.system_reserved,
        "kubeReserved": options.kube_reserved,
        "reservedSystemCPUs": options.reserved_system_cpus,
        "evictionHard": options.eviction_hard,
        "evictionSoft": options.eviction_soft,
        "evictionSoftGracePeriod": options.eviction_soft_grace_period,
        "evictionMaxPodGracePeriod": options.eviction_max_pod_grace_period,
        "evictionMinimumReclaim": options.eviction_minimum_reclaim,
        "evictionPressureTransitionPeriod": go_duration::format(options.eviction_pressure_transition_period),
        "shutdownGracePeriod": go_duration::format(options.shutdown_grace_period),
        "shutdownGracePeriodCriticalPods": go_duration::format(options.shutdown_grace_period_critical_pods),
        "shutdownGracePeriodByPodPriority": options.shutdown_grace_period_by_pod_priority,
    })
}

fn pods(options: &Options) -> Value {
    let restart_delay = options.restart_delay_max.unwrap_or(limits::RESTART_BACKOFF.max());
    json!({
        "clusterDomain": options.cluster_domain,
        "clusterDNS": options.cluster_dns,
        "resolvConf": options.resolv_conf,
        "staticPodPath": options.manifests_dir(),
        "maxPods": options.pods_max,
        "podsPerCore": options.pods_per_core,
        "podPidsLimit": options.pod_pids_limit.unwrap_or(POD_PROCESSES_MAX.into()),
        "cpuCFSQuota": options.cpu_cfs_quota,
        "cpuManagerPolicy": options.cpu_manager_policy,
        "memorySwap": options.memory_swap,
        "singleProcessOOMKill": options.single_process_oom_kill,
        "seccompDefault": options.seccomp_default,
        "allowedUnsafeSysctls": options.allowed_unsafe_sysctls,
        "crashLoopBackOff": {"maxContainerRestartPeriod": go_duration::format(restart_delay)},
    })
}

fn images(options: &Options) -> Value {
    let log_size = options.log_rotation.bytes_max.and_then(|bytes| i64::try_from(bytes).ok());
    let log_size = api::quantity::Quantity::from_bytes(log_size.unwrap_or(-1));
    json!({
        "containerLogMaxSize": log_size.to_string(),
        "containerLogMaxFiles": options.log_rotation.files_max,
        "imageGCHighThresholdPercent": options.image_gc.high_percent,
        "imageGCLowThresholdPercent": options.image_gc.low_percent,
        "imageMinimumGCAge": go_duration::format(options.image_gc.age_min.unwrap_or(limits::IMAGE_AGE_MIN)),
        "imageMaximumGCAge": go_duration::format(options.image_gc.age_max.unwrap_or_default()),
        "serializeImagePulls": options.image_pulls.parallel_max == Some(1),
        "maxParallelImagePulls": options.image_pulls.parallel_max.filter(|max| *max != u32::MAX),
        "registryPullQPS": options.image_pulls.per_second,
        "registryBurst": options.image_pulls.burst,
        "imagePullCredentialsVerificationPolicy": options.image_pulls.verification,
        "preloadedImagesVerificationAllowlist": options.image_pulls.allowlist,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Options, of};

    #[test]
    fn options_have_the_kubelets_names_and_formats() {
        let body = of(&Options::default());
        for (path, expected) in [
            ("authentication/anonymous/enabled", Some(json!(false))),
            ("evictionHard/memory.available", Some(json!("100Mi"))),
            ("nodeStatusReportFrequency", Some(json!("5m0s"))),
            ("maxPods", Some(json!(110))),
            ("podPidsLimit", Some(json!(16_384))),
            ("shutdownGracePeriodByPodPriority", Some(json!([]))),
            ("preloadedImagesVerificationAllowlist", Some(json!([]))),
            ("providerID", None),
        ] {
            assert_eq!(body.pointer(&format!("/kubeletconfig/{path}")), expected.as_ref(), "{path}");
        }
    }
}
