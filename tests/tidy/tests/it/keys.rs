//! Invariant C13: every label and annotation in the product's source is declared with its writers.

use tidy::{Source, sources_without_tests, tokens::tokens};

const TABLE: &str = "control-plane/api/src/protected/key_table.rs";
const PRODUCT: [&str; 3] = ["bins/kontiki", "control-plane/", "node-agent/"];

/// Qualified names that are not the keys of labels or annotations.
const NOT_KEYS: &[&str] = &[
    // Finalizers.
    "kontiki.io/volume-operation",
    "kontiki.io/local-volume kubernetes.io/pv-protection kubernetes.io/pvc-protection",
    "kubernetes.io/vac-protection networking.k8s.io/service-cidr-finalizer snapshot.storage.kubernetes.io/*",
    // Classes, controllers, conditions and taints.
    "kontiki.io/gateway kontiki.io/ingress kontiki.io/load-balancer kontiki.io/local kontiki.io/Announced",
    "kontiki.io/NodeAddresses kubernetes.io/job-controller kubernetes.io/no-provisioner",
    "node.cloudprovider.kubernetes.io/uninitialized",
    // Secret types and signers.
    "bootstrap.kubernetes.io/token kubernetes.io/basic-auth kubernetes.io/docker* kubernetes.io/ssh-auth",
    "kubernetes.io/service-account-token kubernetes.io/tls multicluster.kontiki.io/join-request",
    "kubernetes.io/kube-apiserver-* kubernetes.io/kubelet-serving kubernetes.io/legacy-unknown",
    // Volume plugins and CSI parameters.
    "kubernetes.io/configmap kubernetes.io/csi kubernetes.io/downward-api kubernetes.io/empty-dir",
    "kubernetes.io/host-path kubernetes.io/image kubernetes.io/nfs kubernetes.io/persistent-volume-claim",
    "kubernetes.io/projected kubernetes.io/secret csi.storage.k8s.io/*",
    // Attributes of users and audit events.
    "authentication.kubernetes.io/* kontiki.io/source-address audit.k8s.io/* authorization.k8s.io/*",
    "mutation.webhook.admission.k8s.io/* patch.webhook.admission.k8s.io/* apiserver.k8s.io/*",
    "validating.webhook.admission.k8s.io/* validation.policy.admission.k8s.io/*",
    "authentication.k8s.io/legacy-token* authentication.k8s.io/stale-token apiserver.latency.k8s.io/*",
    // Protocols, watch filters, objects and images.
    "kubernetes.io/h2c watch.kontiki.io/* upgrades.kontiki.io/cluster docker.io/* quay.io/* registry.k8s.io/*",
    // Quota resources, and the example in validation messages.
    ".deviceclass.resource.k8s.io/devices acme.io/foo",
];

/// Returns the lines of the string literals outside tests, each with the code that precedes its literal.
fn literals(source: &Source) -> Vec<(&str, &str)> {
    let offset = |part: &str| part.as_ptr().addr() - source.text.as_ptr().addr();
    let mut found = Vec::new();
    for pair in source.tokens().0.windows(2) {
        let (before, gap) =
            source.text[..offset(pair[1].text)].split_at(offset(pair[0].text) + pair[0].text.len());
        // A gap that contains code is a test item.
        if gap.contains('"') && tokens(gap).is_empty() {
            let lines = gap.lines().map(str::trim).filter(|line| !line.starts_with("//"));
            found.extend(lines.map(|line| (before, line)));
        }
    }
    found
}

/// Returns all names of the form `DOMAIN.io/NAME`, and other literals that are directly used as a key.
fn keys(source: &Source) -> Vec<String> {
    let mut found = Vec::new();
    for (before, literal) in literals(source) {
        let call = before.rsplit_once('(').filter(|(_, rest)| rest.ends_with(',') && !rest.contains(')'));
        let is_key = ["[\"labels\"][", "[\"annotations\"]["].iter().any(|index| before.ends_with(index))
            || call.is_some_and(|(name, _)| name.ends_with("annotation") || name.ends_with("meta::label"));
        for word in literal.split(|c: char| !c.is_ascii_alphanumeric() && !"./-_~".contains(c)) {
            let pointer =
                ["/metadata/labels/", "/metadata/annotations/"].iter().find_map(|to| word.split_once(to));
            let word = pointer.map_or(word, |(_, key)| key).trim_end_matches('.').replace("~1", "/");
            if !word.is_empty() && (is_key || pointer.is_some() || is_qualified(&word)) {
                found.push(word);
            }
        }
    }
    found
}

fn is_qualified(word: &str) -> bool {
    let Some((domain, name)) = word.split_once('/') else { return false };
    let is_version = matches!(name.as_bytes(), [b'v', b'0'..=b'9', ..]);
    domain.ends_with(".io")
        && !is_version
        && !name.contains('/')
        && (!name.is_empty() || domain.ends_with("kontiki.io"))
}

fn declares(pattern: &str, key: &str) -> bool {
    // The Ingress settings have the pattern `kontiki.io/*`, which must not declare every key of that domain.
    let prefix = pattern.strip_suffix('*').filter(|prefix| *prefix != "kontiki.io/");
    prefix.map_or(pattern == key, |prefix| key.starts_with(prefix))
        || key.ends_with('/') && pattern.starts_with(key)
}

#[test]
fn every_label_and_annotation_is_declared() {
    let sources = sources_without_tests().unwrap();
    let table = literals(sources.iter().find(|source| source.path == TABLE).unwrap());
    let declared = table.iter().map(|(_, literal)| literal.trim_matches('"')).filter(|key| *key != "*");
    let known: Vec<&str> = declared.chain(NOT_KEYS.iter().flat_map(|line| line.split(' '))).collect();
    let product = sources.iter().filter(|source| PRODUCT.iter().any(|at| source.path.starts_with(at)));
    let mut faults = Vec::new();
    for source in product.filter(|source| source.path != TABLE) {
        let unknown = keys(source).into_iter().filter(|key| !known.iter().any(|known| declares(known, key)));
        faults.extend(unknown.map(|key| format!("{}: {key}", source.path)));
    }
    assert!(faults.is_empty(), "declare these in {TABLE}, or in NOT_KEYS:\n{}", faults.join("\n"));
}

#[test]
fn an_undeclared_key_is_found() {
    let text = r#"
        const A: &str = "kontiki.io/a"; // "kontiki.io/comment"
        #[cfg(test)] mod tests { const T: &str = "kontiki.io/test"; }
        fn f() { annotation(&o, "b"); o["labels"]["c"]; at("/metadata/labels/d~1e"); g("kontiki.io/v1", "h"); }"#;
    assert_eq!(keys(&Source { path: "a.rs".into(), text: text.into() }), ["kontiki.io/a", "b", "c", "d/e"]);
    assert!(!declares("kontiki.io/*", "kontiki.io/a") && !declares("kontiki.io/ab", "kontiki.io/a"));
}
