//! What the kubelet would give the operator's container: its arguments, environment and files.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use api::{Invalid, meta, quantity};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use super::manifests::{items, namespace, text};

/// The contents of files by path. `None` is a directory.
pub(super) type Files = BTreeMap<PathBuf, Option<Vec<u8>>>;
pub(super) type Environment = BTreeMap<String, String>;
/// The entries of a ConfigMap or Secret.
pub(super) type Entries = BTreeMap<String, Vec<u8>>;

/// The container that the program replaces.
#[derive(Clone, Debug)]
pub(super) struct Container {
    /// The Deployment or StatefulSet.
    pub(super) workload: Value,
    pub(super) spec: Value,
}

/// One replica of a container.
pub(super) struct Pod<'a> {
    pub(super) container: &'a Container,
    pub(super) index: usize,
    /// The objects among which ConfigMaps and Secrets are found.
    pub(super) objects: &'a [&'a Value],
}

impl Container {
    /// The container of a program that has no install manifest.
    pub(super) fn without_manifest(namespace: &str) -> Self {
        Self {
            workload: json!({"metadata": {"name": "operator", "namespace": namespace}}),
            spec: Value::Null,
        }
    }

    pub(super) fn template(&self) -> &Value {
        &self.workload["spec"]["template"]
    }

    pub(super) fn service_account(&self) -> &str {
        let spec = &self.template()["spec"];
        let names = [text(&spec["serviceAccountName"]), text(&spec["serviceAccount"])];
        names.into_iter().find(|name| !name.is_empty()).unwrap_or("default")
    }
}

impl Pod<'_> {
    /// The pod's name and hostname, which is the same in every run.
    pub(super) fn name(&self) -> String {
        format!("{:.61}-{}", meta::name(&self.container.workload), self.index)
    }

    pub(super) fn namespace(&self) -> &str {
        namespace(&self.container.workload)
    }

    /// Merges the user's command line with the container's. Up to the first `--flag`, the user's words
    /// replace the container's `command`, so either may name an interpreter. The user's flags come last.
    pub(super) fn arguments(&self, program: &[String], environment: &Environment) -> Vec<String> {
        let flags = program.iter().position(|word| word.starts_with("--")).unwrap_or(program.len());
        let command = items(&self.container.spec["command"]).skip_while(|word| !text(word).starts_with("--"));
        let own =
            command.chain(items(&self.container.spec["args"])).map(|word| expand(text(word), environment));
        program[..flags].iter().cloned().chain(own).chain(program[flags..].iter().cloned()).collect()
    }

    pub(super) fn environment(&self) -> Result<Environment, Invalid> {
        let mut environment = Environment::new();
        let string = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        for source in items(&self.container.spec["envFrom"]) {
            for (field, kind) in [("configMapRef", "ConfigMap"), ("secretRef", "Secret")] {
                let Some(reference) = source.get(field) else { continue };
                for (key, value) in self.entries(kind, reference)? {
                    environment.insert(format!("{}{key}", text(&source["prefix"])), string(&value));
                }
            }
        }
        for variable in items(&self.container.spec["env"]) {
            let (name, source) = (text(&variable["name"]), &variable["valueFrom"]);
            let mut value = match source {
                Value::Null => Some(expand(text(&variable["value"]), &environment)),
                _ => self.downward(source),
            };
            for (field, kind) in [("configMapKeyRef", "ConfigMap"), ("secretKeyRef", "Secret")] {
                let Some(reference) = source.get(field) else { continue };
                value =
                    self.entries(kind, reference)?.get(text(&reference["key"])).map(|value| string(value));
                if value.is_none() && reference["optional"] != true {
                    return Err(Invalid(format!(
                        "the {kind} {} has no key {}",
                        reference["name"], reference["key"]
                    )));
                }
            }
            environment.extend(value.map(|value| (name.to_owned(), value)));
        }
        // The directories of the image do not exist on this machine.
        environment.remove("PATH");
        Ok(environment)
    }

    /// The contents of the volume mounts. A Secret that no manifest defines is taken to be a serving
    /// certificate, such as cert-manager issues, and has the entries of `certificate`.
    pub(super) fn files(&self, certificate: &Entries) -> Result<Files, Invalid> {
        let mut files = Files::new();
        for mount in items(&self.container.spec["volumeMounts"]) {
            let mut volumes = items(&self.container.template()["spec"]["volumes"]);
            let volume = volumes.find(|volume| volume["name"] == mount["name"]).unwrap_or(&Value::Null);
            let path = Path::new(text(&mount["mountPath"]));
            files.insert(path.into(), None);
            for source in items(&volume["projected"]["sources"]).chain([volume]) {
                for (name, content) in self.project(source, certificate)? {
                    let Ok(name) = Path::new(&name).strip_prefix(text(&mount["subPath"])) else { continue };
                    files.insert(path.iter().chain(name).collect(), Some(content));
                }
            }
        }
        Ok(files)
    }

    /// The files of a volume, or of one source of a projected volume.
    fn project(&self, source: &Value, certificate: &Entries) -> Result<Entries, Invalid> {
        let (reference, entries) = match (&source["configMap"], &source["secret"]) {
            (Value::Null, Value::Null) => {
                let file = |item: &Value| Some((text(&item["path"]).to_owned(), self.downward(item)?.into()));
                return Ok(items(&source["downwardAPI"]["items"]).filter_map(file).collect());
            }
            // Pods project it to replace the service account's files, which every instance has.
            (map, _) if map["name"] == "kube-root-ca.crt" => return Ok(Entries::new()),
            (map, Value::Null) => (map, self.entries("ConfigMap", map)?),
            (_, secret) => {
                let name = secret.get("secretName").unwrap_or(&secret["name"]);
                (
                    secret,
                    self.entries("Secret", &json!({"name": name})).unwrap_or_else(|_| certificate.clone()),
                )
            }
        };
        let file =
            |item: &Value| Some((text(&item["path"]).to_owned(), entries.get(text(&item["key"]))?.clone()));
        Ok(match items(&reference["items"]).next() {
            Some(_) => items(&reference["items"]).filter_map(file).collect(),
            None => entries,
        })
    }

    fn entries(&self, kind: &str, reference: &Value) -> Result<Entries, Invalid> {
        let name = text(&reference["name"]);
        let is_wanted = |object: &Value| {
            object["kind"] == kind && meta::name(object) == name && namespace(object) == self.namespace()
        };
        let Some(object) = self.objects.iter().rfind(|object| is_wanted(object)) else {
            let missing =
                format!("no manifest defines the {kind} {}/{name}; add it with --apply", self.namespace());
            return if reference["optional"] == true { Ok(Entries::new()) } else { Err(Invalid(missing)) };
        };
        let mut entries = Entries::new();
        for (field, is_encoded) in [("data", kind == "Secret"), ("binaryData", true), ("stringData", false)] {
            for (key, value) in object[field].as_object().into_iter().flatten() {
                // The API server rejects invalid base64 when the object is applied.
                let decode = || STANDARD.decode(text(value).replace(['\r', '\n'], "")).unwrap_or_default();
                entries.insert(key.clone(), if is_encoded { decode() } else { text(value).into() });
            }
        }
        Ok(entries)
    }

    /// The value of a `fieldRef` or a `resourceFieldRef`. A limit that is not set has none.
    fn downward(&self, source: &Value) -> Option<String> {
        if let Some((bound, resource)) = text(&source["resourceFieldRef"]["resource"]).split_once('.') {
            let millis = |value| quantity::from_json(value)?.millis().try_into().ok();
            let amount = millis(&self.container.spec["resources"][bound][resource]);
            let amount: u64 = amount.or((bound == "requests").then_some(0))?;
            let divisor = millis(&source["resourceFieldRef"]["divisor"]).filter(|divisor| *divisor > 0);
            return Some(amount.div_ceil(divisor.unwrap_or(1000)).to_string());
        }
        let metadata = &self.container.template()["metadata"];
        Some(match text(&source["fieldRef"]["fieldPath"]) {
            "metadata.name" => self.name(),
            "metadata.namespace" => self.namespace().to_owned(),
            "metadata.uid" => format!("00000000-0000-4000-8000-{:012}", self.index),
            "spec.nodeName" => "node-1".to_owned(),
            "spec.serviceAccountName" => self.container.service_account().to_owned(),
            "status.hostIP" | "status.hostIPs" | "status.podIP" | "status.podIPs" => "127.0.0.1".to_owned(),
            path => match path.strip_prefix("metadata.")?.trim_end_matches("']").split_once("['") {
                Some((map, key)) => text(&metadata[map][key]).to_owned(),
                None => {
                    let map = metadata[path.strip_prefix("metadata.")?].as_object().into_iter().flatten();
                    Vec::from_iter(map.map(|(key, value)| format!("{key}={value}"))).join("\n")
                }
            },
        })
    }
}

/// Replaces each `$(NAME)` that is defined. `$$` is an escaped `$`.
fn expand(text: &str, environment: &Environment) -> String {
    let reference = |part: &str| {
        let (name, rest) = part.split_once(')')?;
        Some(format!("{}{rest}", environment.get(name)?))
    };
    let unescaped = text.split("$$").map(|text| {
        let mut parts = text.split("$(");
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |all, part| all + &reference(part).unwrap_or_else(|| format!("$({part}")))
    });
    Vec::from_iter(unescaped).join("$")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_pod<T>(container: &str, volumes: &str, read: impl Fn(&Pod<'_>) -> T) -> T {
        let yaml = |text: &str| api::yaml::from_str::<Value>(text).unwrap();
        let workload = json!({"metadata": {"name": "shop", "namespace": "ops"}, "spec": {"template": {
            "metadata": {"labels": {"app": "shop"}}, "spec": {"volumes": yaml(volumes)}}}});
        let objects = [
            "{kind: ConfigMap, metadata: {name: map, namespace: ops}, data: {A: one, B: two}}",
            "{kind: ConfigMap, metadata: {name: elsewhere}, data: {A: one}}",
            "{kind: Secret, metadata: {name: secret, namespace: ops}, data: {C: dGhyZWU=},
              stringData: {D: four}}",
        ]
        .map(yaml);
        read(&Pod {
            container: &Container { workload, spec: yaml(container) },
            index: 1,
            objects: &objects.each_ref(),
        })
    }

    #[test]
    fn the_containers_arguments_precede_the_users_flags() {
        for (container, program, expected) in [
            (
                "{command: [/manager], args: [--elect]}",
                "./manager --elect=false",
                "./manager --elect --elect=false",
            ),
            ("{command: [python, /app.py, --a], args: [b]}", "python3 app.py", "python3 app.py --a b"),
            ("{args: [$(A)-$(A), $$(A), $$$(A), $(B), $(A]}", "run $(A)", "run $(A) 1-1 $(A) $1 $(B) $(A"),
            ("{}", "run --a b", "run --a b"),
        ] {
            let program = Vec::from_iter(program.split(' ').map(String::from));
            let environment = [("A".into(), "1".into())].into();
            assert_eq!(
                with_pod(container, "[]", |pod| pod.arguments(&program, &environment)).join(" "),
                expected
            );
        }
    }

    #[test]
    fn variables_come_from_values_objects_and_fields() {
        let from = |source: &str| format!("env: [{{name: X, valueFrom: {{{source}}}}}]");
        for (fields, expected) in [
            ("envFrom: [{configMapRef: {name: map}}], env: [{name: B, value: $(A)}]".into(), "A=one B=one"),
            ("envFrom: [{secretRef: {name: secret}, prefix: P}]".into(), "PC=three PD=four"),
            ("env: [{name: PATH, value: /app}, {name: X}]".into(), "X="),
            (from("secretKeyRef: {name: secret, key: C}"), "X=three"),
            (from("secretKeyRef: {name: absent, key: C, optional: true}"), ""),
            (from("configMapKeyRef: {name: map, key: Z}"), r#"the ConfigMap "map" has no key "Z""#),
            (
                from("configMapKeyRef: {name: elsewhere, key: A}"),
                "no manifest defines the ConfigMap ops/elsewhere; add it with --apply",
            ),
            (from("fieldRef: {fieldPath: metadata.name}"), "X=shop-1"),
            (from("fieldRef: {fieldPath: metadata.namespace}"), "X=ops"),
            (from(r#"fieldRef: {fieldPath: "metadata.labels['app']"}"#), "X=shop"),
            (from("resourceFieldRef: {resource: limits.cpu}"), "X=1"),
            (from("resourceFieldRef: {resource: limits.memory, divisor: 1Mi}"), "X=1024"),
            (from("resourceFieldRef: {resource: limits.ephemeral-storage}"), ""),
        ] {
            let container = format!("{{resources: {{limits: {{cpu: 500m, memory: 1Gi}}}}, {fields}}}");
            let found = match with_pod(&container, "[]", |pod| pod.environment()) {
                Ok(all) => {
                    Vec::from_iter(all.iter().map(|(name, value)| format!("{name}={value}"))).join(" ")
                }
                Err(why) => why.to_string(),
            };
            assert_eq!(found, expected, "{fields}");
        }
    }

    #[test]
    fn volumes_become_files() {
        for (volume, sub_path, expected) in [
            ("emptyDir: {}", "", "/m"),
            ("configMap: {name: map}", "", "/m /m/A=one /m/B=two"),
            ("configMap: {name: map}", "B", "/m=two"),
            ("configMap: {name: absent, optional: true}", "", "/m"),
            ("secret: {secretName: secret, items: [{key: C, path: d/c}]}", "", "/m /m/d/c=three"),
            ("secret: {secretName: absent}", "", "/m /m/tls.crt=issued"),
            (
                "projected: {sources: [{secret: {name: secret}}, {configMap: {name: kube-root-ca.crt}}]}",
                "",
                "/m /m/C=three /m/D=four",
            ),
            (
                "downwardAPI: {items: [{path: l, fieldRef: {fieldPath: metadata.labels}}]}",
                "",
                r#"/m /m/l=app="shop""#,
            ),
        ] {
            let container = format!("{{volumeMounts: [{{name: v, mountPath: /m, subPath: '{sub_path}'}}]}}");
            let certificate = [("tls.crt".into(), "issued".into())].into();
            let files =
                with_pod(&container, &format!("[{{name: v, {volume}}}]"), |pod| pod.files(&certificate));
            let found = files.unwrap().into_iter().map(|(path, content)| match content {
                Some(bytes) => format!("{}={}", path.display(), String::from_utf8(bytes).unwrap()),
                None => path.display().to_string(),
            });
            assert_eq!(Vec::from_iter(found).join(" "), expected, "{volume}");
        }
    }
}
