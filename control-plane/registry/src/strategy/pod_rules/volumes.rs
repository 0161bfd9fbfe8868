//! Validates pod volume sources and their file paths.

use std::collections::{BTreeMap, BTreeSet};

use api::status::Cause;
use serde_json::Value;

use super::{
    environment::{self, Reference},
    rules::{self, dns_label, items, quantity, text},
};
use crate::strategy::{certificates::projection, claim_spec};

/// Volume sources in upstream's order, which determines the one reported when several are set.
const SOURCES: [&str; 30] = [
    "emptyDir",
    "hostPath",
    "gitRepo",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "secret",
    "nfs",
    "iscsi",
    "glusterfs",
    "flocker",
    "persistentVolumeClaim",
    "rbd",
    "cinder",
    "cephfs",
    "quobyte",
    "downwardAPI",
    "fc",
    "flexVolume",
    "configMap",
    "azureFile",
    "vsphereVolume",
    "photonPersistentDisk",
    "portworxVolume",
    "azureDisk",
    "storageos",
    "projected",
    "scaleIO",
    "csi",
    "ephemeral",
    "image",
];
const MODE: &str = "must be a number between 0 and 0777 (octal), both inclusive";
/// Minimum `expirationSeconds` of a projected service account token.
const TOKEN_SECONDS_MIN: i64 = 600;
const TOKEN_SECONDS_MAX: i64 = 1 << 32;

/// Validates the volumes and returns the valid ones by name. `pod` is the pod's name, or empty.
pub(super) fn validate<'a>(
    path: &str,
    spec: &'a Value,
    pod: &str,
    causes: &mut Vec<Cause>,
) -> BTreeMap<&'a str, &'a Value> {
    // Metadata validation rejects an oversized pod name. Ignore such a name here, to avoid copying it for
    // every volume.
    let pod = if pod.len() > crate::limits::REPEATED_NAME_BYTES_MAX { "" } else { pod };
    let all = || items(spec.get("volumes"));
    let made: BTreeSet<String> = all()
        .filter(|volume| !pod.is_empty() && volume.get("ephemeral").is_some())
        .map(|volume| format!("{pod}-{}", text(volume, "/name")))
        .collect();
    let mut known = BTreeMap::new();
    for (at, volume) in all().enumerate() {
        let (path, name, before) = (subpath!(path, "[{at}]"), text(volume, "/name"), causes.len());
        source(&path, volume, pod, causes);
        dns_label(&subpath!(path, ".name"), volume.get("name").unwrap_or(&Value::Null), causes);
        if known.contains_key(name) {
            causes.push(Cause::duplicate(format!("{path}.name"), &name.into()));
        }
        if causes.len() == before {
            known.insert(name, volume);
        }
        let claim = text(volume, "/persistentVolumeClaim/claimName");
        if made.contains(claim) {
            let why = "must not reference a PVC that gets created for an ephemeral volume";
            causes.push(Cause::invalid(
                format!("{path}.persistentVolumeClaim.claimName"),
                &claim.into(),
                why,
            ));
        }
    }
    known
}

fn source(path: &str, volume: &Value, pod: &str, causes: &mut Vec<Cause>) {
    let mut sources = SOURCES.iter().filter_map(|kind| Some((*kind, volume.get(*kind)?)));
    let Some((kind, first)) = sources.next() else {
        return causes.push(Cause::required(path, "must specify a volume type"));
    };
    of_kind(&subpath!(path, ".{kind}"), kind, first, causes);
    for (other, _) in sources {
        let why = "may not specify more than 1 volume type";
        causes.push(Cause::forbidden(format!("{path}.{other}"), why));
    }
    let name = text(volume, "/name");
    if kind == "ephemeral" && !pod.is_empty() && !name.is_empty() {
        let claim = format!("{pod}-{name}");
        for why in rules::name_faults(super::super::NameRule::Subdomain, &claim) {
            let why = format!("PVC name {claim:?}: {why}");
            causes.push(Cause::invalid(format!("{path}.name"), &name.into(), &why));
        }
    }
}

/// The required field of each volume source.
const NEEDED: [(&str, &str); 3] =
    [("secret", "secretName"), ("configMap", "name"), ("persistentVolumeClaim", "claimName")];

fn of_kind(path: &str, kind: &str, source: &Value, causes: &mut Vec<Cause>) {
    for (_, field) in NEEDED.iter().filter(|(of, field)| *of == kind && text(&source[field], "").is_empty()) {
        causes.push(Cause::required(format!("{path}.{field}"), ""));
    }
    mode(&subpath!(path, ".defaultMode"), source.get("defaultMode"), causes);
    match kind {
        "emptyDir" if source.get("sizeLimit").and_then(quantity).is_some_and(|limit| limit.is_negative()) => {
            let why = "SizeLimit field must be a valid resource quantity";
            causes.push(Cause::forbidden(format!("{path}.sizeLimit"), why));
        }
        "secret" | "configMap" => keys(path, source, causes),
        // Upstream reports errors on the volume's path, without the item's index.
        "downwardAPI" => items(source.get("items")).for_each(|item| file(path, item, causes)),
        "projected" => projected(path, source, causes),
        "ephemeral" => match source.get("volumeClaimTemplate") {
            None => causes.push(Cause::required(format!("{path}.volumeClaimTemplate"), "")),
            Some(template) => {
                let path = subpath!(path, ".volumeClaimTemplate");
                claim_spec::validate(&subpath!(path, ".spec"), template.get("spec"), causes);
            }
        },
        _ => {}
    }
}

fn mode(path: &str, mode: Option<&Value>, causes: &mut Vec<Cause>) {
    if let Some(mode) = mode.filter(|mode| mode.as_i64().is_some_and(|mode| !(0..=0o777).contains(&mode))) {
        causes.push(Cause::invalid(path, mode, MODE));
    }
}

fn keys(path: &str, source: &Value, causes: &mut Vec<Cause>) {
    for (at, item) in items(source.get("items")).enumerate() {
        let path = subpath!(path, ".items[{at}]");
        for field in ["key", "path"] {
            if text(item, &format!("/{field}")).is_empty() {
                causes.push(Cause::required(format!("{path}.{field}"), ""));
            }
        }
        relative_path(&subpath!(path, ".path"), text(item, "/path"), causes);
        mode(&subpath!(path, ".mode"), item.get("mode"), causes);
    }
}

/// Validates a downward API volume item.
fn file(path: &str, item: &Value, causes: &mut Vec<Cause>) {
    let target = text(item, "/path");
    if target.is_empty() {
        causes.push(Cause::required(format!("{path}.path"), ""));
    }
    relative_path(&subpath!(path, ".path"), target, causes);
    match (item.get("fieldRef"), item.get("resourceFieldRef")) {
        (Some(field), other) => {
            environment::field(&subpath!(path, ".fieldRef"), field, Reference::File, causes);
            if other.is_some() {
                let why = "fieldRef and resourceFieldRef can not be specified simultaneously";
                causes.push(Cause::invalid(path, &"resource".into(), why));
            }
        }
        (None, Some(resource)) => {
            environment::resource(&subpath!(path, ".resourceFieldRef"), resource, Reference::File, causes);
        }
        (None, None) => {
            causes.push(Cause::required(path, "one of fieldRef and resourceFieldRef is required"));
        }
    }
    mode(&subpath!(path, ".mode"), item.get("mode"), causes);
}

fn projected(path: &str, volume: &Value, causes: &mut Vec<Cause>) {
    const KINDS: [&str; 6] =
        ["secret", "configMap", "downwardAPI", "serviceAccountToken", "clusterTrustBundle", "podCertificate"];
    let mut taken = BTreeSet::new();
    for (at, source) in items(volume.get("sources")).enumerate() {
        let at = subpath!(path, ".sources[{at}]");
        let present: Vec<&str> = KINDS.into_iter().filter(|kind| source.get(*kind).is_some()).collect();
        for kind in &present {
            let (at, of) = (subpath!(at, ".{kind}"), &source[*kind]);
            let shown = match *kind {
                "secret" | "configMap" => {
                    if text(of, "/name").is_empty() {
                        causes.push(Cause::required(format!("{at}.name"), ""));
                    }
                    keys(&at, of, causes);
                    text(of, "/name")
                }
                "downwardAPI" => {
                    items(of.get("items")).for_each(|item| file(&at, item, causes));
                    ""
                }
                "serviceAccountToken" => {
                    token(path, &at, of, causes);
                    ""
                }
                "clusterTrustBundle" => {
                    projection::trust_bundle(&at, of, causes);
                    ""
                }
                _ => {
                    projection::pod_certificate(&at, of, causes);
                    ""
                }
            };
            // Leave `serviceAccountToken` sources out of the path conflict check. A conflict with their path
            // produces only a warning.
            let fields = std::iter::once("path").filter(|_| *kind != "serviceAccountToken");
            let own = fields.chain(projection::CERTIFICATE_PATHS).map(|field| (field, text(&of[field], "")));
            for (field, target) in own.clone().filter(|(_, target)| !target.is_empty()) {
                relative_path(&subpath!(at, ".{field}"), target, causes);
            }
            for target in
                items(of.get("items")).map(|item| text(item, "/path")).chain(own.map(|(_, target)| target))
            {
                if !target.is_empty() && !taken.insert(target) {
                    let shown = if shown.is_empty() { target } else { shown };
                    causes.push(Cause::invalid(path, &shown.into(), "conflicting duplicate paths"));
                    // Report only one conflict, because each error repeats the source's name, which may be
                    // arbitrarily long.
                    break;
                }
            }
        }
        if present.len() > 1 {
            causes.push(Cause::forbidden(at, "may not specify more than 1 volume type per source"));
        }
    }
}

/// Validates a service account token projection. As upstream, errors in the token's `path` field are reported
/// under the volume's field path, which is passed as `volume`.
fn token(volume: &str, path: &str, token: &Value, causes: &mut Vec<Cause>) {
    if let Some(seconds) = token.get("expirationSeconds") {
        let why = match seconds.as_i64() {
            Some(..TOKEN_SECONDS_MIN) => "may not specify a duration less than 10 minutes",
            Some(seconds) if seconds > TOKEN_SECONDS_MAX => {
                "may not specify a duration larger than 2^32 seconds"
            }
            _ => "",
        };
        if !why.is_empty() {
            causes.push(Cause::invalid(format!("{path}.expirationSeconds"), seconds, why));
        }
    }
    let (path, target) = (format!("{volume}.path"), text(token, "/path"));
    if target.is_empty() {
        causes.push(Cause::required(path, ""));
    } else {
        relative_path(&path, target, causes);
    }
}

/// Validates a path inside a volume. Names starting with `..` are reserved for the node agent.
pub(super) fn relative_path(path: &str, target: &str, causes: &mut Vec<Cause>) {
    descending(path, target, causes);
    if target.starts_with("..") && !target.starts_with("../") {
        causes.push(Cause::invalid(path, &target.into(), "must not start with '..'"));
    }
}

/// Validates that a path is relative and has no `..` component.
pub(in crate::strategy) fn descending(path: &str, target: &str, causes: &mut Vec<Cause>) {
    if target.starts_with('/') {
        causes.push(Cause::invalid(path, &target.into(), "must be a relative path"));
    }
    no_parent_segments(path, target, causes);
}

/// Validates that a path has no `..` component.
pub(in crate::strategy) fn no_parent_segments(path: &str, target: &str, causes: &mut Vec<Cause>) {
    if target.split('/').any(|part| part == "..") {
        causes.push(Cause::invalid(path, &target.into(), "must not contain '..'"));
    }
}
