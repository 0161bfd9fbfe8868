//! DefaultStorageClass and DefaultIngressClass: assign the default class to objects that do not specify one.

use api::{Status, meta};
use serde_json::Value;

use super::{Operation, Request};
use crate::{strategy::rules::text, tree::set};

/// Describes how to default the class of a resource's objects.
struct ClassDefaulting {
    group: &'static str,
    plural: &'static str,
    /// The field of `spec` that names the class.
    field: &'static str,
    /// The legacy annotation that names the class.
    annotation: &'static str,
    /// The API group and resource of the class objects.
    classes: (&'static str, &'static str),
    /// Annotations that mark a class as the default.
    marks: &'static [&'static str],
}

const CLASSED: [ClassDefaulting; 2] = [
    ClassDefaulting {
        group: "",
        plural: "persistentvolumeclaims",
        field: "storageClassName",
        annotation: "volume.beta.kubernetes.io/storage-class",
        classes: ("storage.k8s.io", "storageclasses"),
        marks: &[
            "storageclass.kubernetes.io/is-default-class",
            "storageclass.beta.kubernetes.io/is-default-class",
        ],
    },
    ClassDefaulting {
        group: "networking.k8s.io",
        plural: "ingresses",
        field: "ingressClassName",
        annotation: "kubernetes.io/ingress.class",
        classes: ("networking.k8s.io", "ingressclasses"),
        marks: &["ingressclass.kubernetes.io/is-default-class"],
    },
];

/// Sets the default class on a new object that has none.
pub(super) async fn apply(request: &Request<'_>, object: &mut Value) -> Result<(), Status> {
    if request.operation() != Operation::Create || !request.subresource().is_empty() {
        return Ok(());
    }
    let (group, plural) = (&request.resource().group, &request.resource().plural);
    let Some(classed) = CLASSED.iter().find(|c| c.group == group && c.plural == plural) else {
        return Ok(());
    };
    if classed.is_named(object) {
        return Ok(());
    }
    let Some(classes) = request.snapshot(classed.classes.0, classed.classes.1, true).await? else {
        return Ok(());
    };
    let classes: Vec<Value> = classes.in_namespace("").map(|class| class.tree()).collect::<Result<_, _>>()?;
    if let Some(name) = classed.default_of(&classes) {
        set(object, &["spec", classed.field], name);
    }
    Ok(())
}

impl ClassDefaulting {
    /// Whether the object specifies a class. An empty name explicitly opts out of the default.
    fn is_named(&self, object: &Value) -> bool {
        let field = object.pointer("/spec").and_then(|spec| spec.get(self.field));
        field.is_some_and(|name| !name.is_null()) || meta::annotation(object, self.annotation).is_some()
    }

    /// Returns the newest class marked as default. Ties go to the first by name.
    fn default_of<'a>(&self, classes: &'a [Value]) -> Option<&'a str> {
        let is_marked =
            |class: &&Value| self.marks.iter().any(|mark| meta::annotation(class, mark) == Some("true"));
        let marked = classes.iter().filter(is_marked);
        let newest = marked.max_by(|a, b| {
            let created = text(a, "/metadata/creationTimestamp").cmp(text(b, "/metadata/creationTimestamp"));
            created.then_with(|| meta::name(b).cmp(meta::name(a)))
        });
        newest.map(meta::name)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_newest_default_wins() {
        let [storage, ingress] = &CLASSED;
        let class = |name: &str, mark: &str, is: &str, created: &str| json!({"metadata": {"name": name, "creationTimestamp": created, "annotations": {mark: is}}});
        let (new, old) = (storage.marks[0], storage.marks[1]);
        let classes = [
            class("a", new, "true", "2026-01-01T00:00:00Z"),
            class("c", old, "true", "2026-01-02T00:00:00Z"),
            class("b", new, "true", "2026-01-02T00:00:00Z"),
            class("d", new, "false", "2026-01-03T00:00:00Z"),
        ];
        assert_eq!(storage.default_of(&classes), Some("b"));
        assert_eq!(storage.default_of(&classes[3..]), None);
        assert_eq!(ingress.default_of(&classes), None);
    }

    #[test]
    fn an_empty_class_opts_out_of_the_default() {
        let [storage, ingress] = &CLASSED;
        assert!(storage.is_named(&json!({"spec": {"storageClassName": ""}})));
        assert!(!storage.is_named(&json!({"spec": {}})));
        let old = json!({"metadata": {"annotations": {"kubernetes.io/ingress.class": "nginx"}}, "spec": {}});
        assert!(ingress.is_named(&old) && !storage.is_named(&old));
    }
}
