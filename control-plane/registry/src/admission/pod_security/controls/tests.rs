//! Allowed and forbidden cases for each control. Each case patches a compliant pod and checks the resulting
//! message.

use std::{cell::RefCell, collections::BTreeSet};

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

/// The control ID of each checked case, and whether its pod was allowed.
type Covered = RefCell<BTreeSet<(&'static str, bool)>>;

/// Returns the assertion for one control. It takes a version, two patches and the expected message.
fn checker(covered: &Covered, level: &'static str, id: &'static str) -> impl Fn(&str, Value, Value, &str) {
    move |version, pod, container, expected| {
        let standard = format!("{level}:{version}");
        assert_eq!(details(&standard, &pod, &container), expected, "{id} {standard} {pod} {container}");
        covered.borrow_mut().insert((id, expected.is_empty()));
    }
}

fn context(context: Value) -> Value {
    json!({ "securityContext": context })
}

fn pod_context(value: Value) -> Value {
    json!({ "spec": context(value) })
}

fn annotated(key: &str, value: &str) -> Value {
    json!({"metadata": {"annotations": {key: value}}})
}

fn check_baseline(covered: &Covered) {
    let none = || json!({});
    let seccomp = |kind: &str| json!({"seccompProfile": {"type": kind}});
    let selinux = |options: Value| pod_context(json!({ "seLinuxOptions": options }));
    let sysctl = |name: &str| pod_context(json!({"sysctls": [{"name": name, "value": "1"}]}));
    let app_armor = |kind: &str| context(json!({"appArmorProfile": {"type": kind}}));
    let proc_mount = || context(json!({"procMount": "Unmasked"}));
    let added = |capability: &str| context(json!({"capabilities": {"add": [capability]}}));
    let probe = |host: &str| json!({"livenessProbe": {"httpGet": {"port": 1, "host": host}}});
    let old_seccomp = "container.seccomp.security.alpha.kubernetes.io/c";

    let check = checker(covered, "baseline", "appArmorProfile");
    check("latest", none(), app_armor("Localhost"), "");
    check(
        "latest",
        none(),
        app_armor("Unconfined"),
        "forbidden AppArmor profile (container \"c\" must not set AppArmor profile type to \"Unconfined\")",
    );
    check("v1.0", annotated("container.apparmor.security.beta.kubernetes.io/c", "localhost/x"), none(), "");
    check(
        "v1.0",
        annotated("container.apparmor.security.beta.kubernetes.io/c", "unconfined"),
        app_armor("Unconfined"),
        "forbidden AppArmor profiles (container \"c\" and annotation must not set AppArmor profile type to \"Unconfined\", \"container.apparmor.security.beta.kubernetes.io/c=\"unconfined\"\")",
    );

    let check = checker(covered, "baseline", "capabilities_baseline");
    check("latest", none(), added("CHOWN"), "");
    check(
        "latest",
        none(),
        added("NET_RAW"),
        "non-default capabilities (container \"c\" must not include \"NET_RAW\" in securityContext.capabilities.add)",
    );

    let check = checker(covered, "baseline", "hostNamespaces");
    check("latest", json!({"spec": {"hostPID": false}}), none(), "");
    check(
        "v1.0",
        json!({"spec": {"hostIPC": true, "hostNetwork": true}}),
        none(),
        "host namespaces (hostNetwork=true, hostIPC=true)",
    );

    let check = checker(covered, "baseline", "hostPathVolumes");
    check("latest", json!({"spec": {"volumes": [{"name": "v", "nfs": {}}]}}), none(), "");
    check(
        "latest",
        json!({"spec": {"volumes": [{"name": "v", "hostPath": {}}, {"name": "w", "hostPath": {}}]}}),
        none(),
        "hostPath volumes (volumes \"v\", \"w\")",
    );

    let check = checker(covered, "baseline", "hostPorts");
    check("latest", none(), json!({"ports": [{"containerPort": 80, "hostPort": 0}]}), "");
    check(
        "latest",
        none(),
        json!({"ports": [{"hostPort": 80}, {"hostPort": 443}]}),
        "hostPort (container \"c\" uses hostPorts 443, 80)",
    );

    let check = checker(covered, "baseline", "hostProbesAndHostLifecycle");
    check("v1.33", none(), probe("a"), "");
    check("v1.34", none(), probe(""), "");
    check(
        "v1.34",
        none(),
        probe("a"),
        "probe or lifecycle host (container \"c\" uses probe or lifecycle host \"a\")",
    );

    let check = checker(covered, "baseline", "privileged");
    check("latest", none(), context(json!({"privileged": false})), "");
    check(
        "v1.0",
        none(),
        context(json!({"privileged": true})),
        "privileged (container \"c\" must not set securityContext.privileged=true)",
    );

    let check = checker(covered, "baseline", "procMount");
    check("v1.35", json!({"spec": {"hostUsers": false}}), proc_mount(), "");
    check(
        "v1.34",
        json!({"spec": {"hostUsers": false}}),
        proc_mount(),
        "procMount (container \"c\" must not set securityContext.procMount to \"Unmasked\")",
    );

    let check = checker(covered, "baseline", "seLinuxOptions");
    check("v1.31", selinux(json!({"type": "container_engine_t"})), none(), "");
    check(
        "v1.30",
        selinux(json!({"type": "container_engine_t"})),
        none(),
        "seLinuxOptions (pod set forbidden securityContext.seLinuxOptions: type \"container_engine_t\")",
    );
    check(
        "latest",
        selinux(json!({"user": "u"})),
        context(json!({"seLinuxOptions": {"role": "r"}})),
        "seLinuxOptions (pod and container \"c\" set forbidden securityContext.seLinuxOptions: user may not be set; role may not be set)",
    );

    let check = checker(covered, "baseline", "seccompProfile_baseline");
    check("v1.18", annotated(old_seccomp, "docker/default"), context(seccomp("Unconfined")), "");
    check(
        "v1.18",
        annotated(old_seccomp, "unconfined"),
        none(),
        "seccompProfile (forbidden annotation container.seccomp.security.alpha.kubernetes.io/c=\"unconfined\")",
    );
    check("v1.19", annotated(old_seccomp, "unconfined"), none(), "");
    check(
        "v1.19",
        none(),
        context(seccomp("Unconfined")),
        "seccompProfile (container \"c\" must not set securityContext.seccompProfile.type to \"Unconfined\")",
    );

    let check = checker(covered, "baseline", "sysctls");
    check("v1.32", sysctl("net.ipv4.tcp_rmem"), none(), "");
    check("v1.37", sysctl("net.ipv4.tcp_notsent_lowat"), none(), "");
    check("v1.31", sysctl("net.ipv4.tcp_rmem"), none(), "forbidden sysctls (net.ipv4.tcp_rmem)");

    let check = checker(covered, "baseline", "windowsHostProcess");
    check("latest", pod_context(json!({"windowsOptions": {"hostProcess": false}})), none(), "");
    check(
        "latest",
        pod_context(json!({"windowsOptions": {"hostProcess": true}})),
        none(),
        "hostProcess (pod must not set securityContext.windowsOptions.hostProcess=true)",
    );
}

fn check_restricted(covered: &Covered) {
    let none = || json!({});
    let unset = |field: &str| context(json!({ field: null }));
    let windows = || json!({"spec": {"os": {"name": "windows"}}});
    let user_namespace = |context: Value| json!({"spec": {"hostUsers": false, "securityContext": context}});
    let volume = |kind: &str| json!({"spec": {"volumes": [{"name": "v", kind: {}}]}});
    let proc_mount = "procMount (container \"c\" must not set securityContext.procMount to \"Unmasked\")";

    let check = checker(covered, "restricted", "allowPrivilegeEscalation");
    check("v1.7", none(), unset("allowPrivilegeEscalation"), "");
    check(
        "v1.8",
        none(),
        unset("allowPrivilegeEscalation"),
        "allowPrivilegeEscalation != false (container \"c\" must set securityContext.allowPrivilegeEscalation=false)",
    );
    check("v1.25", windows(), unset("allowPrivilegeEscalation"), "");

    let check = checker(covered, "restricted", "capabilities_restricted");
    check("latest", none(), context(json!({"capabilities": {"add": ["NET_BIND_SERVICE"]}})), "");
    check("v1.21", none(), context(json!({"capabilities": {"add": ["CHOWN"], "drop": []}})), "");
    check(
        "v1.22",
        none(),
        context(json!({"capabilities": {"add": ["CHOWN"], "drop": []}})),
        "unrestricted capabilities (container \"c\" must set securityContext.capabilities.drop=[\"ALL\"]; container \"c\" must not include \"CHOWN\" in securityContext.capabilities.add)",
    );
    check("v1.25", windows(), unset("capabilities"), "");

    let check = checker(covered, "restricted", "procMount_restricted");
    check("latest", none(), context(json!({"procMount": "Default"})), "");
    check(
        "v1.35",
        json!({"spec": {"hostUsers": false}}),
        context(json!({"procMount": "Unmasked"})),
        proc_mount,
    );

    let check = checker(covered, "restricted", "restrictedVolumes");
    check("latest", volume("image"), none(), "");
    check(
        "v1.0",
        volume("hostPath"),
        none(),
        "restricted volume types (volume \"v\" uses restricted volume type \"hostPath\")",
    );
    check(
        "latest",
        volume("new"),
        none(),
        "restricted volume types (volume \"v\" uses restricted volume type \"unknown\")",
    );

    let check = checker(covered, "restricted", "runAsNonRoot");
    check("latest", none(), context(json!({"runAsNonRoot": true})), "");
    check(
        "latest",
        none(),
        context(json!({"runAsNonRoot": false})),
        "runAsNonRoot != true (container \"c\" must not set securityContext.runAsNonRoot=false)",
    );
    check(
        "v1.34",
        user_namespace(json!({"runAsNonRoot": null})),
        none(),
        "runAsNonRoot != true (pod or containers \"i\", \"c\" must set securityContext.runAsNonRoot=true)",
    );
    check("v1.35", user_namespace(json!({"runAsNonRoot": null})), none(), "");

    let check = checker(covered, "restricted", "runAsUser");
    check("v1.22", pod_context(json!({"runAsUser": 0})), none(), "");
    check(
        "v1.23",
        pod_context(json!({"runAsUser": 0})),
        none(),
        "runAsUser=0 (pod must not set runAsUser=0)",
    );
    check("latest", user_namespace(json!({"runAsUser": 0})), none(), "");

    let check = checker(covered, "restricted", "seccompProfile_restricted");
    check("v1.18", pod_context(json!({"seccompProfile": null})), none(), "");
    check(
        "v1.19",
        pod_context(json!({"seccompProfile": null})),
        context(json!({"seccompProfile": {"type": "Localhost"}})),
        "seccompProfile (pod or container \"i\" must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\")",
    );
    check(
        "latest",
        pod_context(json!({"seccompProfile": {"type": "Unconfined"}})),
        none(),
        "seccompProfile (pod must not set securityContext.seccompProfile.type to \"Unconfined\")",
    );
}

#[test]
fn each_control_forbids_only_its_own_violations() {
    let covered = Covered::default();
    check_baseline(&covered);
    check_restricted(&covered);
    for control in &CONTROLS {
        let of = |allowed: bool| covered.borrow().contains(&(control.id, allowed));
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
