//! Checks that pod validation errors match upstream's messages.

use serde_json::{Value, json};

use crate::strategy::{Strategy as _, pod::Pod};

/// Overrides fields in the spec and the container of a valid pod, and returns the validation errors.
fn faults(spec: Value, container: Value) -> Vec<String> {
    let mut one = json!({"name": "c", "image": "i"});
    one.as_object_mut().unwrap().extend(container.as_object().unwrap().clone());
    let mut pod =
        json!({"metadata": {"name": "p"}, "spec": {"serviceAccountName": "default", "containers": [one]}});
    pod["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    Pod.defaults(&mut pod);
    let mut causes = Vec::new();
    Pod.validate(&pod, &mut causes);
    causes.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
}

#[test]
fn pod_spec_errors_match_upstream() {
    let affinity = |terms: Value| json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}});
    let volume = |source: Value| {
        let mut volume = json!({"name": "v"});
        volume.as_object_mut().unwrap().extend(source.as_object().unwrap().clone());
        json!({ "volumes": [volume] })
    };
    let cases = [
        (json!({}), ""),
        (
            json!({"restartPolicy": "Sometimes"}),
            "spec.restartPolicy: Unsupported value: \"Sometimes\": supported values: \"Always\", \"OnFailure\", \"Never\"",
        ),
        (
            json!({"dnsPolicy": "None"}),
            "spec.dnsConfig: Required value: must provide `dnsConfig` when `dnsPolicy` is None",
        ),
        (json!({"hostname": "a.b"}), "spec.hostname: Invalid value: \"a.b\": must not contain dots"),
        (
            json!({"activeDeadlineSeconds": 0}),
            "spec.activeDeadlineSeconds: Invalid value: 0: must be between 1 and 2147483647, inclusive",
        ),
        (
            affinity(json!([])),
            "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms: Required value: must have at least one node selector term",
        ),
        (
            json!({"tolerations": [{"operator": "Exists", "value": "x"}]}),
            "spec.tolerations[0].operator: Invalid value: \"x\": value must be empty when `operator` is 'Exists'",
        ),
        (
            json!({"topologySpreadConstraints": [{"maxSkew": 0, "topologyKey": "k", "whenUnsatisfiable": "DoNotSchedule"}]}),
            "spec.topologySpreadConstraints[0].maxSkew: Invalid value: 0: must be greater than zero",
        ),
        (json!({"hostUsers": false, "hostPID": true}), "spec.HostPID: Forbidden: when `hostUsers` is false"),
        (
            json!({"securityContext": {"runAsUser": -1}}),
            "spec.securityContext.runAsUser: Invalid value: -1: must be between 0 and 2147483647, inclusive",
        ),
        (
            json!({"securityContext": {"seccompProfile": {"type": "Localhost"}}}),
            "spec.securityContext.seccompProfile.localhostProfile: Required value: must be set when seccomp type is Localhost",
        ),
        (
            volume(json!({"secret": {"secretName": "s", "items": [{"key": "k", "path": "../x"}]}})),
            "spec.volumes[0].secret.items[0].path: Invalid value: \"../x\": must not contain '..'",
        ),
        (
            volume(json!({"configMap": {"name": "s", "defaultMode": 512}})),
            "spec.volumes[0].configMap.defaultMode: Invalid value: 512: must be a number between 0 and 0777 (octal), both inclusive",
        ),
        (
            volume(json!({"emptyDir": {}, "hostPath": {"path": "/"}})),
            "spec.volumes[0].hostPath: Forbidden: may not specify more than 1 volume type",
        ),
        (json!({"resources": {"requests": {"cpu": "1"}}}), ""),
    ];
    for (spec, fault) in cases {
        assert_eq!(faults(spec.clone(), json!({})).join("; "), fault, "{spec}");
    }
}

#[test]
fn a_bad_claim_reference_does_not_repeat_long_names() {
    let claims = ["a", "b", &"c".repeat(1000)].map(|name| json!({"name": name, "resourceClaimName": "c"}));
    let found = faults(json!({"resourceClaims": claims}), json!({"resources": {"claims": [{"name": "x"}]}}));
    assert!(found.iter().any(|fault| fault.ends_with("pod.spec.resourceClaims: a, b, ...")), "{found:?}");
}

#[test]
fn container_errors_match_upstream() {
    let at = "spec.containers[0]";
    let cases = [
        (json!({"name": "A"}), "name: Invalid value: \"A\": a lowercase RFC 1123 label"),
        (
            json!({"image": " i"}),
            "image: Invalid value: \" i\": must not have leading or trailing whitespace",
        ),
        (json!({"ports": [{"containerPort": 0}]}), "ports[0].containerPort: Required value"),
        (
            json!({"env": [{"name": "a", "valueFrom": {"fieldRef": {"fieldPath": "spec.nope"}}}]}),
            "env[0].valueFrom.fieldRef.fieldPath: Invalid value: \"spec.nope\": error converting fieldPath: field label not supported: spec.nope",
        ),
        (
            json!({"env": [{"name": "a", "valueFrom": {"secretKeyRef": {"name": "s", "key": "a/b"}}}]}),
            "env[0].valueFrom.secretKeyRef.key: Invalid value: \"a/b\": a valid config key",
        ),
        (
            json!({"envFrom": [{}]}),
            "envFrom: Invalid value: \"\": must specify one of: `configMapRef` or `secretRef`",
        ),
        (
            json!({"volumeMounts": [{"name": "v", "mountPath": "/a"}]}),
            "volumeMounts[0].name: Not found: \"v\"",
        ),
        (json!({"livenessProbe": {"exec": {}}}), "livenessProbe.exec.command: Required value"),
        (
            json!({"livenessProbe": {"httpGet": {"port": 0}}}),
            "livenessProbe.httpGet.port: Invalid value: 0: must be between 1 and 65535, inclusive",
        ),
        (
            json!({"lifecycle": {"preStop": {"sleep": {"seconds": 31}}}}),
            "lifecycle.preStop.sleep: Invalid value: 31: must be non-negative and less than terminationGracePeriodSeconds (30)",
        ),
        (
            json!({"resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "1"}}}),
            "resources.requests: Invalid value: \"2\": must be less than or equal to cpu limit of 1",
        ),
        (
            json!({"resources": {"limits": {"disk": "2"}}}),
            "resources.limits[disk]: Invalid value: \"disk\": must be a standard resource type or fully qualified",
        ),
        (
            json!({"securityContext": {"procMount": "Unmasked"}}),
            "securityContext.procMount: Invalid value: \"Unmasked\": `hostUsers` must be false to use `Unmasked`",
        ),
    ];
    for (container, fault) in cases {
        let found = faults(json!({}), container.clone());
        assert!(
            found.first().is_some_and(|first| first.starts_with(&format!("{at}.{fault}"))),
            "{container}: {found:?}"
        );
    }
}

#[test]
fn only_sidecar_init_containers_may_have_probes() {
    let init = |policy: Option<&str>| {
        let mut init = json!({"name": "i", "image": "i", "livenessProbe": {"exec": {"command": ["x"]}}});
        if let Some(policy) = policy {
            init["restartPolicy"] = policy.into();
        }
        faults(json!({ "initContainers": [init] }), json!({}))
    };
    assert_eq!(init(Some("Always")), [""; 0]);
    assert_eq!(
        init(None),
        [
            "spec.initContainers[0].livenessProbe: Forbidden: may not be set for init containers without restartPolicy=Always"
        ]
    );
}

#[test]
fn variables_are_read_from_files_of_empty_dirs_only() {
    let volumes =
        json!({"volumes": [{"name": "own", "emptyDir": {}}, {"name": "host", "hostPath": {"path": "/etc"}}]});
    let from = |volume: &str| {
        let selector = json!({"volumeName": volume, "path": "env", "key": "K"});
        faults(volumes.clone(), json!({"env": [{"name": "V", "valueFrom": {"fileKeyRef": selector}}]}))
    };
    let at = "spec.containers[0].env[0].valueFrom.fileKeyRef.volumeName";
    assert_eq!(from("own"), [""; 0]);
    assert_eq!(from("none"), [format!("{at}: Not found: \"none\"")]);
    assert_eq!(
        from("host"),
        [format!("{at}: Invalid value: \"host\": referenced volume must be of type emptyDir")]
    );
}

#[test]
fn a_long_name_is_not_repeated_for_every_file_or_volume() {
    let long = "a".repeat(10_000);
    let source = json!({"configMap": {"name": long, "items": vec![json!({"key": "k", "path": "p"}); 100]}});
    let mut volumes = vec![json!({"name": "v", "projected": {"sources": [source]}})];
    volumes.extend((0..20).map(|at| json!({"name": format!("e{at}"), "ephemeral": {}})));
    let pod = json!({"metadata": {"name": long}, "spec": {"volumes": volumes}});
    let mut causes = Vec::new();
    Pod.validate(&pod, &mut causes);
    assert_eq!(causes.iter().filter(|cause| cause.message.contains(&long[..500])).count(), 1);
}
