//! Field validators used by the rule table, in addition to those in `rules`.

use std::collections::BTreeSet;

use api::{pointer::Pointer as _, status::Cause};
use serde_json::Value;

use crate::strategy::{
    NameRule, pod_rules,
    rules::{self, entries, items, one_of, quantity, text, validate_name},
};

/// Accepts any value.
pub(super) fn any(_: &str, _: &Value, _: &mut Vec<Cause>) {}

pub(super) fn label(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    validate_name(NameRule::Label, path, value, causes);
}

pub(super) fn segment(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    validate_name(NameRule::Path, path, value, causes);
}

pub(super) fn qualified(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    rules::qualified_name(path, text(value, ""), causes);
}

pub(super) fn port(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    rules::port(path, Some(value), causes);
}

pub(super) fn protocol(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    one_of(path, Some(value), &["SCTP", "TCP", "UDP"], causes);
}

pub(super) fn labels(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    rules::labels(path, Some(value), causes);
}

pub(super) fn selector(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    rules::selector(path, Some(value), causes);
}

pub(super) fn between<const MIN: i64, const MAX: i64>(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    rules::within(path, value, MIN, MAX, causes);
}

/// Rejects a negative number or quantity.
pub(super) fn non_negative(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    if quantity(value).is_some_and(|amount| amount.is_negative()) {
        causes.push(Cause::invalid(path, value, "must be greater than or equal to 0"));
    }
}

pub(super) fn items_max<const MAX: usize>(path: &str, list: &Value, causes: &mut Vec<Cause>) {
    let count = items(Some(list)).count();
    if count > MAX {
        causes.push(Cause::too_many(path, count, MAX));
    }
}

pub(in crate::strategy) fn bytes_max<const MAX: usize>(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    if text(value, "").len() > MAX {
        causes.push(Cause::too_long(path, MAX));
    }
}

/// Requires list items to be unique by the value at `pointer`. An empty pointer compares whole items.
pub(in crate::strategy) fn unique_by(pointer: &str, path: &str, list: &Value, causes: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for (at, item) in items(Some(list)).enumerate() {
        let value = item.at(pointer).unwrap_or(&Value::Null);
        if !seen.insert(api::json::canonical(value)) {
            causes.push(Cause::duplicate(format!("{path}[{at}]{}", pointer.replace('/', ".")), value));
        }
    }
}

pub(in crate::strategy) fn unique(path: &str, list: &Value, causes: &mut Vec<Cause>) {
    unique_by("", path, list, causes);
}

pub(super) fn unique_names(path: &str, list: &Value, causes: &mut Vec<Cause>) {
    unique_by("/name", path, list, causes);
}

/// Validates a CSI driver name, which may contain uppercase letters.
pub(super) fn driver(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    bytes_max::<63>(path, value, causes);
    let faults = rules::name_faults(NameRule::Subdomain, &text(value, "").to_lowercase());
    causes.extend(faults.into_iter().map(|why| Cause::invalid(path, value, why)));
}

/// Validates a Secret reference with a name and namespace.
pub(super) fn secret(path: &str, reference: &Value, causes: &mut Vec<Cause>) {
    rules::dns_subdomain(&format!("{path}.name"), &reference["name"], causes);
    rules::dns_label(&format!("{path}.namespace"), &reference["namespace"], causes);
}

/// Validates an iSCSI target or initiator name (RFC 3720 and RFC 3980).
pub(super) fn iscsi_name(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    let is_id = |id: &str, length| id.len() == length && id.bytes().all(|b| b.is_ascii_alphanumeric());
    let is_dated = |rest: &str| {
        let ((date, domain), own) = rest.split_once(':').and_then(|(a, b)| Some((a.split_once('.')?, b)))?;
        let (year, month) = date.split_once('-')?;
        let is_number = |part: &str, length| part.len() == length && part.bytes().all(|b| b.is_ascii_digit());
        let is_domain = domain.bytes().all(|b| b.is_ascii_alphanumeric() || b"-.".contains(&b));
        let is_plain = !own.contains(|c: char| c.is_whitespace() || ",;*&$|".contains(c));
        let is_filled = !domain.is_empty() && !own.is_empty();
        Some(is_number(year, 4) && is_number(month, 2) && is_domain && is_plain && is_filled)
    };
    let is_valid = match text(value, "").split_once('.') {
        Some(("iqn", rest)) => is_dated(rest) == Some(true),
        Some(("eui", id)) => is_id(id, 16),
        Some(("naa", id)) => is_id(id, 32),
        _ => false,
    };
    if !is_valid {
        causes.push(Cause::invalid(path, value, "must be valid format starting with iqn, eui, or naa"));
    }
}

pub(super) fn iscsi_authentication(path: &str, source: &Value, causes: &mut Vec<Cause>) {
    let uses_chap = source["chapAuthDiscovery"] == true || source["chapAuthSession"] == true;
    if uses_chap && source.get("secretRef").is_none() {
        causes.push(Cause::required(format!("{path}.secretRef"), ""));
    }
}

pub(super) fn fibre_channel(path: &str, source: &Value, causes: &mut Vec<Cause>) {
    let (at, lun) = (format!("{path}.targetWWNs"), format!("{path}.lun"));
    match (source.get("targetWWNs"), source.get("wwids"), source.get("lun")) {
        (None, None, _) => {
            causes.push(Cause::required(at, "must specify either targetWWNs or wwids, but not both"));
        }
        (Some(names), Some(_), _) => {
            causes.push(Cause::invalid(
                at,
                names,
                "targetWWNs and wwids can not be specified simultaneously",
            ));
        }
        (Some(_), None, None) => {
            causes.push(Cause::required(lun, "lun is required if targetWWNs is specified"))
        }
        (Some(_), None, Some(number)) => between::<0, 255>(&lun, number, causes),
        (None, Some(_), _) => {}
    }
}

pub(super) fn flocker(path: &str, source: &Value, causes: &mut Vec<Cause>) {
    if source.get("datasetName").is_some() == source.get("datasetUUID").is_some() {
        causes.push(Cause::required(path, "one of datasetName and datasetUUID is required"));
    }
    if text(source, "/datasetName").contains('/') {
        causes.push(Cause::invalid(
            format!("{path}.datasetName"),
            &source["datasetName"],
            "must not contain '/'",
        ));
    }
}

pub(super) fn flex_options(path: &str, options: &Value, causes: &mut Vec<Cause>) {
    for (key, _) in entries(Some(options)) {
        let domain = format!(".{}", key.split('/').next().unwrap_or_default().to_lowercase());
        if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
            let why = "kubernetes.io and k8s.io namespaces are reserved";
            causes.push(Cause::invalid(format!("{path}[{key}]"), &key.as_str().into(), why));
        }
    }
}

/// Validates a comma-separated list of `host:port` pairs.
pub(super) fn host_ports(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    let is_host = |host: &str| !host.contains(':') || host.starts_with('[') && host.ends_with(']');
    if !text(value, "").split(',').all(|pair| pair.rsplit_once(':').is_some_and(|(host, _)| is_host(host))) {
        let why = "must be a host:port pair or multiple pairs separated by commas";
        causes.push(Cause::invalid(path, value, why));
    }
}

/// Validates a Windows user name, which may be preceded by a NetBIOS or DNS domain and a backslash.
pub(super) fn windows_user(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    let name = text(value, "");
    let (domain, user) = name.split_once('\\').map_or((None, name), |(domain, user)| (Some(domain), user));
    let is_domain = |domain: &str| {
        let is_netbios = (1..=15).contains(&domain.chars().count())
            && !domain.starts_with('.')
            && !domain.contains(|c: char| "/:*?\"<>|".contains(c));
        let is_label = |label: &str| rules::name_faults(NameRule::Label, label).is_empty();
        is_netbios || domain.len() < 256 && domain.to_ascii_lowercase().split('.').all(is_label)
    };
    let why = if name.contains(|c: char| c.is_ascii_control()) {
        "cannot contain control characters"
    } else if !domain.is_none_or(is_domain) {
        "the domain must be a NetBIOS name or a DNS name"
    } else if user.trim_matches(['.', ' ']).is_empty() {
        "the user cannot be empty, or contain only periods and spaces"
    } else if user.len() > 104 {
        "the user must not be longer than 104 characters"
    } else if user.contains(|c: char| "\"/\\:;|=,+*?<>@[]".contains(c)) {
        "the user cannot contain any of \"/\\:;|=,+*?<>@[]"
    } else {
        return;
    };
    causes.push(Cause::invalid(path, value, why));
}

/// Requires topology terms to be unique, ignoring the order of their keys and values.
pub(super) fn topologies(path: &str, list: &Value, causes: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for (at, term) in items(Some(list)).enumerate() {
        let pairs = items(term.get("matchLabelExpressions"))
            .flat_map(|one| items(one.get("values")).map(move |value| (text(one, "/key"), text(value, ""))));
        if !seen.insert(pairs.collect::<BTreeSet<_>>()) {
            causes.push(Cause::duplicate(format!("{path}[{at}].matchLabelExpressions"), &"".into()));
        }
    }
}

pub(super) fn absolute(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    if !text(value, "").starts_with('/') {
        causes.push(Cause::invalid(path, value, "must be an absolute path"));
    }
}

/// Validates template metadata, which may contain only labels and annotations.
pub(super) fn template_metadata(path: &str, metadata: &Value, causes: &mut Vec<Cause>) {
    rules::annotations(&format!("{path}.annotations"), metadata.get("annotations"), causes);
    rules::labels(&format!("{path}.labels"), metadata.get("labels"), causes);
    for (field, _) in
        entries(Some(metadata)).filter(|(field, _)| *field != "labels" && *field != "annotations")
    {
        causes.push(Cause::forbidden(format!("{path}.{field}"), "cannot be set"));
    }
}

/// Requires the `data` of a ControllerRevision to be an object, which may be empty.
pub(super) fn revision_data(_: &str, revision: &Value, causes: &mut Vec<Cause>) {
    if !revision["data"].is_object() {
        causes.push(Cause::required("data", "data must be a valid JSON object"));
    }
}

pub(super) fn subset(path: &str, subset: &Value, causes: &mut Vec<Cause>) {
    if subset.get("addresses").is_none() && subset.get("notReadyAddresses").is_none() {
        causes.push(Cause::required(path, "must specify `addresses` or `notReadyAddresses`"));
    }
    let has_several = subset.at("/ports/1").is_some();
    for (at, port) in items(subset.get("ports")).enumerate() {
        if has_several && text(port, "/name").is_empty() {
            causes.push(Cause::required(format!("{path}.ports[{at}].name"), ""));
        }
    }
}

pub(super) fn label_or_empty(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    if value != "" {
        label(path, value, causes);
    }
}

pub(super) fn pod_cidrs(path: &str, list: &Value, causes: &mut Vec<Cause>) {
    let mut families = BTreeSet::new();
    for (at, range) in items(Some(list)).enumerate() {
        rules::network(&format!("{path}[{at}]"), range, causes);
        families.insert(text(range, "").contains(':'));
    }
    if families.len() < items(Some(list)).count() {
        causes.push(Cause::invalid(path, list, "may specify no more than one CIDR for each IP family"));
    }
}

pub(super) fn class_parameters(path: &str, parameters: &Value, causes: &mut Vec<Cause>) {
    let at = format!("{path}.namespace");
    match (text(parameters, "/scope"), parameters.get("namespace")) {
        ("Namespace", Some(name)) => label(&at, name, causes),
        ("Namespace", None) => causes.push(Cause::required(at, "`parameters.scope` is set to 'Namespace'")),
        ("Cluster", Some(_)) => causes.push(Cause::forbidden(at, "`parameters.scope` is set to 'Cluster'")),
        _ => one_of(&format!("{path}.scope"), parameters.get("scope"), &["Cluster", "Namespace"], causes),
    }
}

pub(super) fn tolerations(path: &str, list: &Value, causes: &mut Vec<Cause>) {
    pod_rules::tolerations(path, Some(list), causes);
    let mut seen = BTreeSet::new();
    for (at, one) in items(Some(list)).enumerate() {
        if !seen.insert(["/key", "/operator", "/value", "/effect"].map(|field| text(one, field))) {
            causes.push(Cause::duplicate(format!("{path}[{at}]"), one));
        }
    }
}

pub(super) fn overhead(path: &str, overhead: &Value, causes: &mut Vec<Cause>) {
    pod_rules::overhead(path, overhead.get("podFixed"), causes);
}

pub(super) fn lease(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    let at = format!("{path}.strategy");
    match spec.get("strategy") {
        Some(strategy) if text(strategy, "").contains('/') => qualified(&at, strategy, causes),
        None if !text(spec, "/preferredHolder").is_empty() => {
            let why = "may only be specified if `strategy` is defined";
            causes.push(Cause::forbidden(format!("{path}.preferredHolder"), why));
        }
        strategy => one_of(&at, strategy, &["OldestEmulationVersion"], causes),
    }
}

pub(super) fn api_service(_: &str, object: &Value, causes: &mut Vec<Cause>) {
    let spec = &object["spec"];
    let (group, version) = (text(spec, "/group"), text(spec, "/version"));
    let name = format!("{version}.{group}");
    if api::meta::name(object) != name {
        let why = format!("must be `spec.version+\".\"+spec.group`: {name:?}");
        causes.push(Cause::invalid("metadata.name", &api::meta::name(object).into(), &why));
    }
    if group.is_empty() && version != "v1" {
        causes.push(Cause::required("spec.group", "only v1 may have an empty group"));
    }
    validate_name(NameRule::Label1035, "spec.version", &version.into(), causes);
    let (is_local, has_bundle) = (spec.get("service").is_none(), spec.get("caBundle").is_some());
    if is_local && has_bundle {
        causes.push(Cause::forbidden("spec.caBundle", "local APIServices may not have a caBundle"));
    }
    if spec["insecureSkipTLSVerify"] == true && (is_local || has_bundle) {
        let why = "may not be true for a local APIService, or if caBundle is present";
        causes.push(Cause::invalid("spec.insecureSkipTLSVerify", &true.into(), why));
    }
}

pub(super) fn non_empty(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    if value == "" {
        causes.push(Cause::invalid(path, value, "cannot be an empty string"));
    }
}

/// Checks every item of a list.
pub(in crate::strategy) fn each(path: &str, list: &Value, check: super::Check, causes: &mut Vec<Cause>) {
    for (at, item) in items(Some(list)).enumerate() {
        check(&format!("{path}[{at}]"), item, causes);
    }
}

pub(super) fn api_version(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    let (group, version) = text(value, "").split_once('/').unwrap_or(("", text(value, "")));
    if !group.is_empty() {
        rules::subdomain(path, &group.into(), causes);
    }
    validate_name(NameRule::Label1035, path, &version.into(), causes);
}

/// Validates a CEL identifier.
pub(super) fn identifier(path: &str, value: &Value, causes: &mut Vec<Cause>) {
    let name = text(value, "");
    if name.starts_with(|c: char| c.is_ascii_digit())
        || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
    {
        causes.push(Cause::invalid(path, value, "must be a valid CEL identifier"));
    }
}
