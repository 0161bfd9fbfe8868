//! Allowed and forbidden cases for each control. Each case patches a compliant pod and checks the resulting
//! message.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::*;

/// Returns a pod that complies with every version of `restricted`.
fn compliant() -> Value {
    let container = |name: &str| {
        json!({"name": name, "image": "i", "securityContext": {
            "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}})
    };
    json!({"metadata": {"name": "p", "annotations": {}}, "spec": {
        "initContainers": [container("i")], "containers": [container("c")],
        "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}}}})
}

/// Merge-patches the compliant pod and its container `c`, and returns the violations of `standard`.
fn details(standard: &str, pod: &Value, container: &Value) -> String {
    let mut object = api::patch::merge(&compliant(), pod).unwrap();
    let changed = api::patch::merge(&object["spec"]["containers"][0], container).unwrap();
    object["spec"]["containers"][0] = changed;
    let (level, version) = standard.split_once(':').unwrap();
    let standard = Standard { level: level.parse().unwrap(), version: version.parse().unwrap() };
    Verdict::of(standard, Pod::of("", "pods", &object).unwrap()).details()
}

/// Control ID, standard, pod patch, container patch and expected message.
type Case = (&'static str, &'static str, Value, Value, &'static str);

fn context(context: Value) -> Value {
    json!({ "securityContext": context })
}

fn pod_context(value: Value) -> Value {
    json!({ "spec": context(value) })
}

fn annotated(key: &str, value: &str) -> Value {
    json!({"metadata": {"annotations": {key: value}}})
}

fn baseline_cases() -> Vec<Case> {
    let none = || json!({});
    let seccomp = |kind: &str| json!({"seccompProfile": {"type": kind}});
    let selinux = |options: Value| pod_context(json!({ "seLinuxOptions": options }));
    let sysctl = |name: &str| pod_context(json!({"sysctls": [{"name": name, "value": "1"}]}));
    let app_armor = |kind: &str| context(json!({"appArmorProfile": {"type": kind}}));
    let proc_mount = || context(json!({"procMount": "Unmasked"}));
    let added = |capability: &str| context(json!({"capabilities": {"add": [capability]}}));
    let probe = |host: &str| json!({"livenessProbe": {"httpGet": {"port": 1, "host": host}}});
    let old_seccomp = "container.seccomp.security.alpha.kubernetes.io/c";
    vec![
        ("appArmorProfile", "baseline:latest", none(), app_armor("Localhost"), ""),
        (
            "appArmorProfile",
            "baseline:latest",
            none(),
            app_armor("Unconfined"),
            "forbidden AppArmor profile (container \"c\" must not set AppArmor profile type to \"Unconfined\")",
        ),
        (
            "appArmorProfile",
            "baseline:v1.0",
            annotated("container.apparmor.security.beta.kubernetes.io/c", "localhost/x"),
            none(),
            "",
        ),
        (
            "appArmorProfile",
            "baseline:v1.0",
            annotated("container.apparmor.security.beta.kubernetes.io/c", "unconfined"),
            app_armor("Unconfined"),
            "forbidden AppArmor profiles (container \"c\" and annotation must not set AppArmor profile type to \"Unconfined\", \"container.apparmor.security.beta.kubernetes.io/c=\"unconfined\"\")",
        ),
        ("capabilities_baseline", "baseline:latest", none(), added("CHOWN"), ""),
        (
            "capabilities_baseline",
            "baseline:latest",
            none(),
            added("NET_RAW"),
            "non-default capabilities (container \"c\" must not include \"NET_RAW\" in securityContext.capabilities.add)",
        ),
        ("hostNamespaces", "baseline:latest", json!({"spec": {"hostPID": false}}), none(), ""),
        (
            "hostNamespaces",
            "baseline:v1.0",
            json!({"spec": {"hostIPC": true, "hostNetwork": true}}),
            none(),
            "host namespaces (hostNetwork=true, hostIPC=true)",
        ),
        (
            "hostPathVolumes",
            "baseline:latest",
            json!({"spec": {"volumes": [{"name": "v", "nfs": {}}]}}),
            none(),
            "",
        ),
        (
            "hostPathVolumes",
            "baseline:latest",
            json!({"spec": {"volumes": [{"name": "v", "hostPath": {}}, {"name": "w", "hostPath": {}}]}}),
            none(),
            "hostPath volumes (volumes \"v\", \"w\")",
        ),
        (
            "hostPorts",
            "baseline:latest",
            none(),
            json!({"ports": [{"containerPort": 80, "hostPort": 0}]}),
            "",
        ),
        (
            "hostPorts",
            "baseline:latest",
            none(),
            json!({"ports": [{"hostPort": 80}, {"hostPort": 443}]}),
            "hostPort (container \"c\" uses hostPorts 443, 80)",
        ),
        ("hostProbesAndHostLifecycle", "baseline:v1.33", none(), probe("a"), ""),
        ("hostProbesAndHostLifecycle", "baseline:v1.34", none(), probe(""), ""),
        (
            "hostProbesAndHostLifecycle",
            "baseline:v1.34",
            none(),
            probe("a"),
            "probe or lifecycle host (container \"c\" uses probe or lifecycle host \"a\")",
        ),
        ("privileged", "baseline:latest", none(), context(json!({"privileged": false})), ""),
        (
            "privileged",
            "baseline:v1.0",
            none(),
            context(json!({"privileged": true})),
            "privileged (container \"c\" must not set securityContext.privileged=true)",
        ),
        ("procMount", "baseline:v1.35", json!({"spec": {"hostUsers": false}}), proc_mount(), ""),
        (
            "procMount",
            "baseline:v1.34",
            json!({"spec": {"hostUsers": false}}),
            proc_mount(),
            "procMount (container \"c\" must not set securityContext.procMount to \"Unmasked\")",
        ),
        ("seLinuxOptions", "baseline:v1.31", selinux(json!({"type": "container_engine_t"})), none(), ""),
        (
            "seLinuxOptions",
            "baseline:v1.30",
            selinux(json!({"type": "container_engine_t"})),
            none(),
            "seLinuxOptions (pod set forbidden securityContext.seLinuxOptions: type \"container_engine_t\")",
        ),
        (
            "seLinuxOptions",
            "baseline:latest",
            selinux(json!({"user": "u"})),
            context(json!({"seLinuxOptions": {"role": "r"}})),
            "seLinuxOptions (pod and container \"c\" set forbidden securityContext.seLinuxOptions: user may not be set; role may not be set)",
        ),
        (
            "seccompProfile_baseline",
            "baseline:v1.18",
            annotated(old_seccomp, "docker/default"),
            context(seccomp("Unconfined")),
            "",
        ),
        (
            "seccompProfile_baseline",
            "baseline:v1.18",
            annotated(old_seccomp, "unconfined"),
            none(),
            "seccompProfile (forbidden annotation container.seccomp.security.alpha.kubernetes.io/c=\"unconfined\")",
        ),
        ("seccompProfile_baseline", "baseline:v1.19", annotated(old_seccomp, "unconfined"), none(), ""),
        (
            "seccompProfile_baseline",
            "baseline:v1.19",
            none(),
            context(seccomp("Unconfined")),
            "seccompProfile (container \"c\" must not set securityContext.seccompProfile.type to \"Unconfined\")",
        ),
        ("sysctls", "baseline:v1.32", sysctl("net.ipv4.tcp_rmem"), none(), ""),
        ("sysctls", "baseline:v1.37", sysctl("net.ipv4.tcp_notsent_lowat"), none(), ""),
        (
            "sysctls",
            "baseline:v1.31",
            sysctl("net.ipv4.tcp_rmem"),
            none(),
            "forbidden sysctls (net.ipv4.tcp_rmem)",
        ),
        (
            "windowsHostProcess",
            "baseline:latest",
            pod_context(json!({"windowsOptions": {"hostProcess": false}})),
            none(),
            "",
        ),
        (
            "windowsHostProcess",
            "baseline:latest",
            pod_context(json!({"windowsOptions": {"hostProcess": true}})),
            none(),
            "hostProcess (pod must not set securityContext.windowsOptions.hostProcess=true)",
        ),
    ]
}

fn restricted_cases() -> Vec<Case> {
    let none = || json!({});
    let unset = |field: &str| context(json!({ field: null }));
    let windows = || json!({"spec": {"os": {"name": "windows"}}});
    let user_namespace = |context: Value| json!({"spec": {"hostUsers": false, "securityContext": context}});
    let volume = |kind: &str| json!({"spec": {"volumes": [{"name": "v", kind: {}}]}});
    let proc_mount = "procMount (container \"c\" must not set securityContext.procMount to \"Unmasked\")";
    vec![
        ("allowPrivilegeEscalation", "restricted:v1.7", none(), unset("allowPrivilegeEscalation"), ""),
        (
            "allowPrivilegeEscalation",
            "restricted:v1.8",
            none(),
            unset("allowPrivilegeEscalation"),
            "allowPrivilegeEscalation != false (container \"c\" must set securityContext.allowPrivilegeEscalation=false)",
        ),
        ("allowPrivilegeEscalation", "restricted:v1.25", windows(), unset("allowPrivilegeEscalation"), ""),
        (
            "capabilities_restricted",
            "restricted:latest",
            none(),
            context(json!({"capabilities": {"add": ["NET_BIND_SERVICE"]}})),
            "",
        ),
        (
            "capabilities_restricted",
            "restricted:v1.21",
            none(),
            context(json!({"capabilities": {"add": ["CHOWN"], "drop": []}})),
            "",
        ),
        (
            "capabilities_restricted",
            "restricted:v1.22",
            none(),
            context(json!({"capabilities": {"add": ["CHOWN"], "drop": []}})),
            "unrestricted capabilities (container \"c\" must set securityContext.capabilities.drop=[\"ALL\"]; container \"c\" must not include \"CHOWN\" in securityContext.capabilities.add)",
        ),
        ("capabilities_restricted", "restricted:v1.25", windows(), unset("capabilities"), ""),
        ("procMount_restricted", "restricted:latest", none(), context(json!({"procMount": "Default"})), ""),
        (
            "procMount_restricted",
            "restricted:v1.35",
            json!({"spec": {"hostUsers": false}}),
            context(json!({"procMount": "Unmasked"})),
            proc_mount,
        ),
        ("restrictedVolumes", "restricted:latest", volume("image"), none(), ""),
        (
            "restrictedVolumes",
            "restricted:v1.0",
            volume("hostPath"),
            none(),
            "restricted volume types (volume \"v\" uses restricted volume type \"hostPath\")",
        ),
        (
            "restrictedVolumes",
            "restricted:latest",
            volume("new"),
            none(),
            "restricted volume types (volume \"v\" uses restricted volume type \"unknown\")",
        ),
        ("runAsNonRoot", "restricted:latest", none(), context(json!({"runAsNonRoot": true})), ""),
        (
            "runAsNonRoot",
            "restricted:latest",
            none(),
            context(json!({"runAsNonRoot": false})),
            "runAsNonRoot != true (container \"c\" must not set securityContext.runAsNonRoot=false)",
        ),
        (
            "runAsNonRoot",
            "restricted:v1.34",
            user_namespace(json!({"runAsNonRoot": null})),
            none(),
            "runAsNonRoot != true (pod or containers \"i\", \"c\" must set securityContext.runAsNonRoot=true)",
        ),
        ("runAsNonRoot", "restricted:v1.35", user_namespace(json!({"runAsNonRoot": null})), none(), ""),
        ("runAsUser", "restricted:v1.22", pod_context(json!({"runAsUser": 0})), none(), ""),
        (
            "runAsUser",
            "restricted:v1.23",
            pod_context(json!({"runAsUser": 0})),
            none(),
            "runAsUser=0 (pod must not set runAsUser=0)",
        ),
        ("runAsUser", "restricted:latest", user_namespace(json!({"runAsUser": 0})), none(), ""),
        (
            "seccompProfile_restricted",
            "restricted:v1.18",
            pod_context(json!({"seccompProfile": null})),
            none(),
            "",
        ),
        (
            "seccompProfile_restricted",
            "restricted:v1.19",
            pod_context(json!({"seccompProfile": null})),
            context(json!({"seccompProfile": {"type": "Localhost"}})),
            "seccompProfile (pod or container \"i\" must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\")",
        ),
        (
            "seccompProfile_restricted",
            "restricted:latest",
            pod_context(json!({"seccompProfile": {"type": "Unconfined"}})),
            none(),
            "seccompProfile (pod must not set securityContext.seccompProfile.type to \"Unconfined\")",
        ),
    ]
}

#[test]
fn each_control_forbids_only_its_own_violations() {
    let cases: Vec<Case> = baseline_cases().into_iter().chain(restricted_cases()).collect();
    for (control, standard, pod, container, expected) in &cases {
        assert_eq!(details(standard, pod, container), *expected, "{control} {standard} {pod} {container}");
    }
    for control in &CONTROLS {
        let of =
            |allowed: bool| cases.iter().any(|case| case.0 == control.id && case.4.is_empty() == allowed);
        assert!(of(true) && of(false), "{} has no case", control.id);
    }
}

#[test]
fn a_compliant_pod_is_allowed_in_every_version() {
    for minor in 0..40 {
        assert_eq!(details(&format!("restricted:v1.{minor}"), &json!({}), &json!({})), "", "v1.{minor}");
    }
}

#[test]
fn all_violations_of_a_default_pod_are_reported() {
    let pod = json!({"spec": {"initContainers": null, "securityContext": null}});
    let container = json!({ "securityContext": null });
    assert_eq!(details("baseline:latest", &pod, &container), "");
    assert_eq!(
        details("restricted:latest", &pod, &container),
        "allowPrivilegeEscalation != false (container \"c\" must set securityContext.allowPrivilegeEscalation=false), \
         unrestricted capabilities (container \"c\" must set securityContext.capabilities.drop=[\"ALL\"]), \
         runAsNonRoot != true (pod or container \"c\" must set securityContext.runAsNonRoot=true), \
         seccompProfile (pod or container \"c\" must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\")"
    );
}

#[test]
fn messages_come_in_upstreams_order() {
    let ids =
        |level: Level| CONTROLS.iter().filter(move |c| c.level == level).map(|c| c.id).collect::<Vec<_>>();
    for level in [Baseline, Restricted] {
        assert!(ids(level).is_sorted(), "{level:?}");
    }
    let all: BTreeSet<&str> = CONTROLS.iter().map(|control| control.id).collect();
    assert_eq!(all.len(), CONTROLS.len());
    for control in CONTROLS.iter().filter(|control| !control.replaces.is_empty()) {
        assert!(ids(Baseline).contains(&control.replaces), "{}", control.id);
    }
}
