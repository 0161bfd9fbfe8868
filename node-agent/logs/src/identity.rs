//! Pod metadata stored with the logs, so that they can be searched and labeled after the pod is deleted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::limits;

/// The content of `pod.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Identity {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) labels: BTreeMap<String, String>,
    /// The pod's controller, followed by that controller's owner.
    pub(crate) owners: Vec<Owner>,
}

/// An object that controls a pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The owner's kind, such as `ReplicaSet`.
    pub kind: String,
    /// The owner's name.
    pub name: String,
}

impl Identity {
    /// Creates an identity from pod metadata. Omits labels beyond 8 KiB, and a controller whose name is too
    /// long to be valid.
    pub fn new(
        namespace: &str,
        name: &str,
        uid: &str,
        labels: &BTreeMap<String, String>,
        controller: Option<Owner>,
    ) -> Self {
        let controller =
            controller.filter(|owner| owner.kind.len() + owner.name.len() <= limits::OWNER_BYTES_MAX);
        let above = controller.as_ref().and_then(|owner| owner_of(owner, labels));
        let mut bytes = 0;
        let fitting = labels.iter().take_while(|(key, value)| {
            bytes += key.len() + value.len();
            bytes <= limits::LABELS_BYTES_MAX
        });
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: uid.to_owned(),
            labels: fitting.map(|(key, value)| (key.clone(), value.clone())).collect(),
            owners: controller.into_iter().chain(above).collect(),
        }
    }

    /// Derives the namespace, name and UID from a log directory name.
    pub(crate) fn of_directory(directory: &str) -> Self {
        let mut parts = directory.splitn(3, '_').map(str::to_owned);
        let mut next = || parts.next().unwrap_or_default();
        Self { namespace: next(), name: next(), uid: next(), ..Self::default() }
    }

    /// Whether `workload`, such as `deployment/web`, owns the pod.
    pub(crate) fn belongs_to(&self, workload: &str) -> bool {
        let (kind, name) = workload.split_once('/').unwrap_or_default();
        self.owners.iter().any(|owner| owner.kind.eq_ignore_ascii_case(kind) && owner.name == name)
    }
}

/// Infers the owner of a ReplicaSet or Job from its name, because nodes cannot read those objects. A
/// Deployment appends the template hash, and a CronJob the minutes since the epoch (eight digits).
fn owner_of(owner: &Owner, labels: &BTreeMap<String, String>) -> Option<Owner> {
    let (name, suffix) = owner.name.rsplit_once('-')?;
    let kind = match owner.kind.as_str() {
        "ReplicaSet" if labels.get("pod-template-hash").is_some_and(|hash| hash == suffix) => "Deployment",
        "Job" if suffix.len() == 8 && suffix.parse::<u32>().is_ok_and(|minutes| minutes > 28_000_000) => {
            "CronJob"
        }
        _ => return None,
    };
    Some(Owner { kind: kind.to_owned(), name: name.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_huge_owner_is_not_repeated_with_every_line() {
        let owner = Owner { kind: "Unknown".into(), name: "x".repeat(1 << 20) };
        assert!(Identity::new("a", "p", "u", &BTreeMap::new(), Some(owner)).owners.is_empty());
    }

    #[test]
    fn the_workload_follows_from_the_name_of_the_controller() {
        let labels = BTreeMap::from([("pod-template-hash".to_owned(), "5d4f".to_owned())]);
        for (kind, name, workload, belongs) in [
            ("ReplicaSet", "my-web-5d4f", "deployment/my-web", true),
            ("ReplicaSet", "my-web-5d4f", "replicaset/my-web-5d4f", true),
            ("ReplicaSet", "my-web", "deployment/my", false),
            ("Job", "nightly-29971234", "cronjob/nightly", true),
            ("Job", "import-20261227", "cronjob/import", false),
            ("StatefulSet", "db", "daemonset/db", false),
        ] {
            let owner = Owner { kind: kind.into(), name: name.into() };
            assert_eq!(
                Identity::new("a", "p", "u", &labels, Some(owner)).belongs_to(workload),
                belongs,
                "{name}"
            );
        }
    }
}
