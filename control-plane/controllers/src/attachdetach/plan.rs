//! What happens next to a volume that nodes want, have, or no longer want. Pure.
//!
//! The rules are those of `pkg/controller/volume/attachdetach`. A node says which volumes it uses, and is told which are attached to it. A
//! volume is taken away only from a node that does not use it: first the node is told so, and then the attachment goes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use client::{attachments, refs, volumes::annotation};
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume},
    storage::v1::VolumeAttachment,
};

use crate::{
    nodes,
    pods::{self, Pod},
};

/// What is known of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Host {
    /// It leaves attaching to us.
    pub(super) is_managed: bool,
    /// It says that it uses the volume.
    pub(super) is_using: bool,
    /// It was told that it has the volume.
    pub(super) is_told: bool,
    pub(super) is_ready: bool,
    /// Somebody vouches for it that nothing runs there.
    pub(super) is_out_of_service: bool,
}

impl Host {
    pub(super) fn of(node: &Node, volume: &str) -> Self {
        Self {
            is_managed: annotation(&node.metadata, attachments::MANAGED).is_some(),
            is_using: attachments::is_in_use(node, volume),
            is_told: attachments::is_announced(node, volume),
            is_ready: nodes::has_condition(node, "Ready"),
            is_out_of_service: nodes::has_out_of_service_taint(node),
        }
    }

    /// Whether the volume may go, `unwanted` after the last pod that wanted it.
    pub(super) fn lets_go(self, unwanted: Duration, patience: Duration) -> bool {
        !self.is_using || self.is_out_of_service || !self.is_ready && unwanted >= patience
    }
}

/// What an attachment has come to.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum State {
    Attached,
    /// Its driver is at it, or has failed and tries again.
    Pending(Option<String>),
    /// It goes.
    Ending,
}

impl State {
    pub(super) fn of(attachment: &VolumeAttachment) -> Self {
        let status = attachment.status.as_ref();
        if refs::is_terminating(attachment) {
            return Self::Ending;
        }
        if status.is_some_and(|status| status.attached) {
            return Self::Attached;
        }
        let error = status.and_then(|status| status.attach_error.as_ref());
        Self::Pending(error.map(|error| error.message.clone().unwrap_or_default()))
    }
}

/// What to do for one node.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    /// Make an attachment.
    Attach,
    /// Tell the node that it has the volume.
    Tell,
    /// Tell the node that the volume goes, then end the attachment.
    Detach,
    /// The node still uses what no pod wants. Look again when it says otherwise, or when its time is over.
    Wait,
    /// Only one node can have it, and these have it.
    Taken(Vec<String>),
    /// The driver cannot do it. It tries again.
    Failed(String),
}

/// A volume, seen from all nodes.
pub(super) struct World<'a> {
    /// Nodes with pods that want it.
    pub(super) wanted: &'a BTreeMap<String, Vec<Arc<Pod>>>,
    /// Attachments by their nodes.
    pub(super) present: &'a BTreeMap<String, State>,
    /// Several nodes may have it.
    pub(super) is_shared: bool,
}

/// `host` knows the nodes that exist; `unwanted` says for how long a node has kept what no pod wants.
pub(super) fn plan(
    world: &World<'_>,
    host: impl Fn(&str) -> Option<Host>,
    unwanted: impl Fn(&str) -> Duration,
    patience: Duration,
) -> Vec<(String, Step)> {
    let mut steps = Vec::new();
    for (node, state) in world.present {
        let found = host(node);
        let step = match state {
            State::Ending => None,
            _ if !world.wanted.contains_key(node) => {
                let goes = found.is_none_or(|host| host.lets_go(unwanted(node), patience));
                Some(if goes { Step::Detach } else { Step::Wait })
            }
            State::Attached => found.filter(|host| !host.is_told).map(|_| Step::Tell),
            State::Pending(error) => error.clone().map(Step::Failed),
        };
        steps.extend(step.map(|step| (node.clone(), step)));
    }
    let mut holders: Vec<String> = world.present.keys().cloned().collect();
    for node in world.wanted.keys().filter(|node| !world.present.contains_key(*node)) {
        if !host(node).is_some_and(|host| host.is_managed) {
            continue;
        }
        if world.is_shared || holders.is_empty() {
            holders.push(node.clone());
            steps.push((node.clone(), Step::Attach));
        } else {
            steps.push((node.clone(), Step::Taken(holders.clone())));
        }
    }
    steps
}

/// Whether several nodes may have a volume at once. One that does not say is its driver's business.
pub(super) fn is_shared(volume: &PersistentVolume) -> bool {
    let modes = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
    modes.is_empty() || modes.iter().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

/// Whether a pod wants its volumes: it has a node and has not ended there.
pub(super) fn wants(pod: &Pod) -> bool {
    let statuses = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let runs = |state: &pods::ContainerState| state.terminated.is_none() && state.waiting.is_none();
    let mut states = statuses.filter_map(|status| status.state.as_ref());
    let is_over = pods::is_terminal(pod) || refs::is_terminating(pod) && !states.any(runs);
    !pods::node_name(pod).is_empty() && !is_over
}

/// Why a pod does not get a volume that others have, without the names of pods in other namespaces.
pub(super) fn taken(volume: &str, pod: &Pod, holders: &[Arc<Pod>]) -> String {
    let is_near = |other: &&Arc<Pod>| refs::namespace(&***other) == refs::namespace(pod);
    let near: Vec<&str> = holders.iter().filter(is_near).map(|other| refs::name(&**other)).collect();
    let far = holders.len() - near.len();
    let names = near.join(", ");
    let why = match (near.len(), far) {
        (0, 0) => {
            "Volume is already exclusively attached to one node and can't be attached to another".to_owned()
        }
        (0, far) => format!("Volume is already used by {far} pod(s) in different namespaces"),
        (_, 0) => format!("Volume is already used by pod(s) {names}"),
        (_, far) => {
            format!("Volume is already used by pod(s) {names} and {far} pod(s) in different namespaces")
        }
    };
    format!("Multi-Attach error for volume {volume:?} {why}")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(360);

    fn pod(name: &str, more: Value) -> Arc<Pod> {
        let pod = json!({"metadata": {"name": name, "namespace": "ns"}, "spec": {"nodeName": "n", "containers": []}});
        Arc::new(serde_json::from_value(api::patch::merge(&pod, &more).unwrap()).unwrap())
    }

    /// What happens to the nodes `a` and `b`, of which some are wanted.
    fn check(
        wanted: &[&str],
        present: &[(&str, State)],
        is_shared: bool,
        host: Host,
        expect: &[(&str, Step)],
    ) {
        let wanted = wanted.iter().map(|node| ((*node).to_owned(), vec![pod("p", json!({}))])).collect();
        let present = present.iter().map(|(node, state)| ((*node).to_owned(), state.clone())).collect();
        let world = World { wanted: &wanted, present: &present, is_shared };
        let steps = plan(&world, |_| Some(host), |_| Duration::ZERO, PATIENCE);
        let expect: Vec<_> = expect.iter().map(|(node, step)| ((*node).to_owned(), step.clone())).collect();
        assert_eq!(steps, expect);
    }

    #[test]
    fn volumes_follow_pods() {
        let host = Host { is_managed: true, is_ready: true, ..Host::default() };
        let told = Host { is_told: true, ..host };
        let using = Host { is_using: true, ..told };
        check(&["a"], &[], false, host, &[("a", Step::Attach)]);
        check(&["a"], &[], false, Host::default(), &[]);
        check(&["a"], &[("a", State::Pending(None))], false, host, &[]);
        check(
            &["a"],
            &[("a", State::Pending(Some("no".into())))],
            false,
            host,
            &[("a", Step::Failed("no".into()))],
        );
        check(&["a"], &[("a", State::Attached)], false, host, &[("a", Step::Tell)]);
        check(&["a"], &[("a", State::Attached)], false, told, &[]);
        check(&[], &[("a", State::Attached)], false, told, &[("a", Step::Detach)]);
        check(&[], &[("a", State::Attached)], false, using, &[("a", Step::Wait)]);
        // The next attachment has the same name.
        check(&["a"], &[("a", State::Ending)], false, host, &[]);
    }

    #[test]
    fn one_node_at_a_time_has_what_is_not_shared() {
        let host =
            Host { is_managed: true, is_ready: true, is_told: true, is_using: true, ..Host::default() };
        let held = [("a", State::Attached)];
        check(&["a", "b"], &held, false, host, &[("b", Step::Taken(vec!["a".into()]))]);
        check(&["a", "b"], &held, true, host, &[("b", Step::Attach)]);
        check(&["b"], &[("a", State::Ending)], false, host, &[("b", Step::Taken(vec!["a".into()]))]);
        let first = [("a", Step::Attach), ("b", Step::Taken(vec!["a".into()]))];
        check(&["a", "b"], &[], false, host, &first);
    }

    #[test]
    fn a_node_that_is_gone_keeps_nothing() {
        let using = Host { is_using: true, is_ready: true, ..Host::default() };
        assert!(!using.lets_go(PATIENCE, PATIENCE), "it is well, and has its reasons");
        let silent = Host { is_ready: false, ..using };
        assert!(!silent.lets_go(PATIENCE / 2, PATIENCE) && silent.lets_go(PATIENCE, PATIENCE));
        assert!(Host { is_out_of_service: true, ..using }.lets_go(Duration::ZERO, PATIENCE));
        let present = BTreeMap::from([("a".to_owned(), State::Attached)]);
        let world = World { wanted: &BTreeMap::new(), present: &present, is_shared: false };
        let steps = plan(&world, |_| None, |_| Duration::ZERO, PATIENCE);
        assert_eq!(steps, [("a".to_owned(), Step::Detach)]);
    }

    #[test]
    fn pods_want_volumes_until_they_have_ended() {
        let ending = json!({"deletionTimestamp": "2026-01-01T00:00:00Z"});
        let status = |state: Value| {
            json!({"containerStatuses": [{"name": "c", "image": "i", "imageID": "", "ready": false,
            "restartCount": 0, "state": state}]})
        };
        let running = status(json!({"running": {}}));
        let ended = status(json!({"terminated": {"exitCode": 0}}));
        assert!(wants(&pod("p", json!({}))));
        assert!(!wants(&pod("p", json!({"spec": {"nodeName": ""}}))));
        assert!(!wants(&pod("p", json!({"status": {"phase": "Succeeded"}}))));
        assert!(wants(&pod("p", json!({"metadata": ending, "status": running}))));
        assert!(!wants(&pod("p", json!({"metadata": ending, "status": ended}))));
    }

    #[test]
    fn pods_of_other_namespaces_are_not_named() {
        let mine = pod("mine", json!({}));
        let far = pod("secret", json!({"metadata": {"namespace": "other"}}));
        let near = pod("near", json!({}));
        let both = taken("v", &mine, &[near.clone(), far.clone()]);
        assert_eq!(
            both,
            "Multi-Attach error for volume \"v\" Volume is already used by pod(s) near and 1 pod(s) in different namespaces"
        );
        assert!(!taken("v", &mine, &[far]).contains("secret"));
        assert!(taken("v", &mine, &[near]).ends_with("used by pod(s) near"));
        assert!(taken("v", &mine, &[]).contains("exclusively attached"));
    }
}
