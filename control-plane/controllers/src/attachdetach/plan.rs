//! Decides where to attach and detach a volume. Performs no I/O.
//!
//! Follows `pkg/controller/volume/attachdetach`. A node reports `volumesInUse`, and the controller reports
//! `volumesAttached`. A volume is detached only from a node that does not use it: first it is removed from
//! the Node status, then the VolumeAttachment is deleted.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use client::{attachments, refs, volumes::annotation};
use jiff::Timestamp;
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim},
    storage::v1::VolumeAttachment,
};

use crate::{
    limits,
    pods::{self, Pod},
    storage::volume_of,
};

/// A node's state with respect to one volume.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Host {
    /// The node has controller-managed attach/detach enabled.
    pub(super) is_managed: bool,
    /// The volume is listed in `status.volumesInUse`.
    pub(super) is_using: bool,
    /// The volume is listed in `status.volumesAttached`.
    pub(super) is_reported_attached: bool,
    pub(super) is_ready: bool,
    /// The node has the out-of-service taint, which asserts that nothing runs on it.
    pub(super) is_out_of_service: bool,
}

impl Host {
    pub(super) fn of(node: &Node, volume: &str) -> Self {
        Self {
            is_managed: annotation(&node.metadata, attachments::MANAGED).is_some(),
            is_using: attachments::is_in_use(node, volume),
            is_reported_attached: attachments::is_announced(node, volume),
            is_ready: client::nodes::is_ready(node),
            is_out_of_service: client::nodes::has_out_of_service_taint(node),
        }
    }

    /// Returns whether the volume can be detached. `unwanted` is the time since a pod last needed it.
    pub(super) fn can_detach(self, unwanted: Duration, unmount_timeout: Duration) -> bool {
        !self.is_using || self.is_out_of_service || !self.is_ready && unwanted >= unmount_timeout
    }
}

/// The state of a VolumeAttachment.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum State {
    Attached,
    /// The driver has this much time left to attach the volume.
    Pending(Duration),
    /// The driver reported this error or did not respond in time. It can still succeed.
    Failed(String),
    /// The attachment is being deleted.
    Detaching,
    /// The attachment is being deleted, and the driver has reported an error.
    DetachFailed,
}

impl State {
    pub(super) fn of(attachment: &VolumeAttachment, now: Timestamp) -> Self {
        let status = attachment.status.as_ref();
        if refs::is_terminating(attachment) {
            let has_failed = status.is_some_and(|status| status.detach_error.is_some());
            return if has_failed { Self::DetachFailed } else { Self::Detaching };
        }
        if status.is_some_and(|status| status.attached) {
            return Self::Attached;
        }
        if let Some(error) = status.and_then(|status| status.attach_error.as_ref()) {
            return Self::Failed(error.message.clone().unwrap_or_default());
        }
        let created = attachment.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);
        let age = Duration::try_from(now.duration_since(created)).unwrap_or_default();
        match limits::ATTACH_TIMEOUT.saturating_sub(age) {
            Duration::ZERO => {
                Self::Failed(format!("the attacher of {} has not responded", attachment.spec.attacher))
            }
            left => Self::Pending(left),
        }
    }
}

/// The attach or detach action to take for a volume on one node.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    /// Create a VolumeAttachment.
    Attach,
    /// Report the volume as attached in the Node status.
    ReportAttached,
    /// Remove the volume from the Node status, then delete the VolumeAttachment.
    Detach,
    /// Remove the volume from the Node status, because its VolumeAttachment is gone or no longer attached.
    ReportDetached,
    /// Recheck after this time, when an attachment or an unmount times out.
    Wait(Duration),
    /// The volume is exclusive and already attached to these nodes.
    MultiAttach(Vec<String>),
    /// The driver failed to attach the volume and will retry.
    Failed(String),
}

/// The desired and actual state of a volume across all nodes.
pub(super) struct World<'a> {
    /// The pods that need the volume, by node.
    pub(super) wanted: &'a BTreeMap<String, Vec<Arc<Pod>>>,
    /// Existing attachments by node.
    pub(super) present: &'a BTreeMap<String, State>,
    /// The nodes that list the volume in `status.volumesAttached`.
    pub(super) reported: &'a [String],
    /// The volume can be attached to several nodes.
    pub(super) is_shared: bool,
}

/// Returns the step for each node. `host` looks up a node, and `unwanted` returns the time since a
/// pod on a node last needed the volume.
pub(super) fn plan(
    world: &World<'_>,
    host: impl Fn(&str) -> Option<Host>,
    unwanted: impl Fn(&str) -> Duration,
    unmount_timeout: Duration,
) -> Vec<(String, Step)> {
    // Without its last status, assume that the machine of a deleted Node may still write to the volume.
    let deleted = Host { is_using: true, ..Host::default() };
    let outdated = world.reported.iter().filter(|node| {
        world.present.get(*node).is_none_or(|state| matches!(state, State::Pending(_) | State::Failed(_)))
    });
    let mut steps: Vec<_> = outdated.map(|node| (node.clone(), Step::ReportDetached)).collect();
    for (node, state) in world.present {
        let found = host(node);
        let step = match state {
            State::Detaching => None,
            State::DetachFailed => world
                .wanted
                .contains_key(node)
                .then(|| Step::Failed("volume attachment is being deleted".to_owned())),
            _ if !world.wanted.contains_key(node) => {
                let unwanted = unwanted(node);
                if found.unwrap_or(deleted).can_detach(unwanted, unmount_timeout) {
                    Some(Step::Detach)
                } else {
                    unmount_timeout.checked_sub(unwanted).map(Step::Wait)
                }
            }
            State::Attached => found.filter(|host| !host.is_reported_attached).map(|_| Step::ReportAttached),
            State::Pending(left) => Some(Step::Wait(*left)),
            State::Failed(why) => Some(Step::Failed(why.clone())),
        };
        steps.extend(step.map(|step| (node.clone(), step)));
    }
    // An attachment that is failing also counts, because the driver may have attached the volume anyway.
    let mut holders: Vec<String> = world.present.keys().cloned().collect();
    for node in world.wanted.keys().filter(|node| !world.present.contains_key(*node)) {
        if !host(node).is_some_and(|host| host.is_managed) {
            continue;
        }
        if world.is_shared || holders.is_empty() {
            holders.push(node.clone());
            steps.push((node.clone(), Step::Attach));
        } else if holders.iter().any(|holder| world.present.get(holder) != Some(&State::Detaching)) {
            steps.push((node.clone(), Step::MultiAttach(holders.clone())));
        }
    }
    steps
}

/// Returns whether the volume allows multi-attach. Without access modes, the decision is left to the driver.
pub(super) fn is_shared(volume: &PersistentVolume) -> bool {
    let modes = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
    modes.is_empty() || modes.iter().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

/// Returns whether a pod needs its volumes: it is scheduled and has not terminated.
pub(super) fn needs_volumes(pod: &Pod) -> bool {
    !pods::node_name(pod).is_empty() && !pods::has_stopped(pod)
}

/// Returns whether the claim gives the pod access to the volume. Both sides of the binding must agree, and an
/// ephemeral claim must belong to the pod.
pub(super) fn may_use(pod: &Pod, claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    reference.and_then(|reference| reference.uid.as_deref()) == Some(refs::uid(claim))
        && volume_of(claim) == Some(refs::name(volume))
        && claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
        && pods::references(pod, claim)
}

/// Builds the Multi-Attach error message, without naming pods in other namespaces.
pub(super) fn multi_attach_message(volume: &str, pod: &Pod, holders: &[Arc<Pod>]) -> String {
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

    const TIMEOUT: Duration = Duration::from_secs(360);

    fn pod(name: &str, more: Value) -> Arc<Pod> {
        let pod = json!({"metadata": {"name": name, "namespace": "ns"}, "spec": {"nodeName": "n", "containers": []}});
        Arc::new(serde_json::from_value(api::patch::merge(&pod, &more).unwrap()).unwrap())
    }

    /// Asserts the steps planned for nodes `a` and `b`.
    fn check(
        wanted: &[&str],
        present: &[(&str, State)],
        is_shared: bool,
        host: Host,
        expect: &[(&str, Step)],
    ) {
        let wanted = wanted.iter().map(|node| ((*node).to_owned(), vec![pod("p", json!({}))])).collect();
        let present = present.iter().map(|(node, state)| ((*node).to_owned(), state.clone())).collect();
        let world = World { wanted: &wanted, present: &present, reported: &[], is_shared };
        let steps = plan(&world, |_| Some(host), |_| Duration::ZERO, TIMEOUT);
        let expect: Vec<_> = expect.iter().map(|(node, step)| ((*node).to_owned(), step.clone())).collect();
        assert_eq!(steps, expect);
    }

    #[test]
    fn volumes_follow_pods() {
        let host = Host { is_managed: true, is_ready: true, ..Host::default() };
        let reported = Host { is_reported_attached: true, ..host };
        let using = Host { is_using: true, ..reported };
        check(&["a"], &[], false, host, &[("a", Step::Attach)]);
        check(&["a"], &[], false, Host::default(), &[]);
        check(&["a"], &[("a", State::Pending(TIMEOUT))], false, host, &[("a", Step::Wait(TIMEOUT))]);
        check(&["a"], &[("a", State::Failed("no".into()))], false, host, &[("a", Step::Failed("no".into()))]);
        check(&["a"], &[("a", State::Attached)], false, host, &[("a", Step::ReportAttached)]);
        check(&["a"], &[("a", State::Attached)], false, reported, &[]);
        check(&[], &[("a", State::Attached)], false, reported, &[("a", Step::Detach)]);
        check(&[], &[("a", State::Attached)], false, using, &[("a", Step::Wait(TIMEOUT))]);
        // A new attachment would have the same name as the one being deleted, so the controller waits for the
        // deletion to finish.
        check(&["a"], &[("a", State::Detaching)], false, host, &[]);
        let blocked = Step::Failed("volume attachment is being deleted".into());
        check(&["a"], &[("a", State::DetachFailed)], false, host, &[("a", blocked)]);
        check(&[], &[("a", State::DetachFailed)], false, host, &[]);
    }

    #[test]
    fn exclusive_volume_attaches_to_one_node_at_a_time() {
        let host = Host {
            is_managed: true,
            is_ready: true,
            is_reported_attached: true,
            is_using: true,
            ..Host::default()
        };
        let held = [("a", State::Attached)];
        check(&["a", "b"], &held, false, host, &[("b", Step::MultiAttach(vec!["a".into()]))]);
        check(&["a", "b"], &held, true, host, &[("b", Step::Attach)]);
        check(&["b"], &[("a", State::Detaching)], false, host, &[]);
        check(
            &["b"],
            &[("a", State::DetachFailed)],
            false,
            host,
            &[("b", Step::MultiAttach(vec!["a".into()]))],
        );
        let first = [("a", Step::Attach), ("b", Step::MultiAttach(vec!["a".into()]))];
        check(&["a", "b"], &[], false, host, &first);
    }

    #[test]
    fn volumes_are_detached_from_lost_nodes() {
        let using = Host { is_using: true, is_ready: true, ..Host::default() };
        assert!(!using.can_detach(TIMEOUT, TIMEOUT), "a ready node is never force-detached");
        let silent = Host { is_ready: false, ..using };
        assert!(!silent.can_detach(TIMEOUT / 2, TIMEOUT) && silent.can_detach(TIMEOUT, TIMEOUT));
        assert!(Host { is_out_of_service: true, ..using }.can_detach(Duration::ZERO, TIMEOUT));
        let present = BTreeMap::from([("a".to_owned(), State::Attached)]);
        let world = World { wanted: &BTreeMap::new(), present: &present, reported: &[], is_shared: false };
        for (unwanted, step) in [(TIMEOUT / 3, Step::Wait(TIMEOUT * 2 / 3)), (TIMEOUT, Step::Detach)] {
            assert_eq!(plan(&world, |_| None, |_| unwanted, TIMEOUT), [("a".to_owned(), step)]);
        }
    }

    #[test]
    fn pods_need_volumes_until_they_terminate() {
        let ending = json!({"deletionTimestamp": "2026-01-01T00:00:00Z"});
        let status = |state: Value| {
            json!({"containerStatuses": [{"name": "c", "image": "i", "imageID": "", "ready": false,
            "restartCount": 0, "state": state}]})
        };
        let running = status(json!({"running": {}}));
        let ended = status(json!({"terminated": {"exitCode": 0}}));
        assert!(needs_volumes(&pod("p", json!({}))));
        assert!(!needs_volumes(&pod("p", json!({"spec": {"nodeName": ""}}))));
        assert!(!needs_volumes(&pod("p", json!({"status": {"phase": "Succeeded"}}))));
        assert!(needs_volumes(&pod("p", json!({"metadata": ending, "status": running}))));
        assert!(!needs_volumes(&pod("p", json!({"metadata": ending, "status": ended}))));
        for list in ["initContainerStatuses", "ephemeralContainerStatuses"] {
            let status = json!({list: running["containerStatuses"]});
            assert!(needs_volumes(&pod("p", json!({"metadata": ending, "status": status}))), "{list}");
        }
    }

    #[test]
    fn an_unanswered_attachment_times_out() {
        let attachment = json!({"metadata": {"creationTimestamp": "1970-01-01T00:00:00Z"},
            "spec": {"attacher": "d", "nodeName": "a", "source": {}}});
        let attachment = serde_json::from_value(attachment).unwrap();
        let after = |seconds| State::of(&attachment, Timestamp::from_second(seconds).unwrap());
        assert_eq!(after(100), State::Pending(Duration::from_secs(20)));
        assert!(matches!(after(120), State::Failed(_)));
    }

    #[test]
    fn a_pod_gets_only_the_volume_of_its_own_bound_claim() {
        let volume = json!({"metadata": {"name": "disk"}, "spec": {"claimRef": {"uid": "c"}}});
        let volume = serde_json::from_value(volume).unwrap();
        let named = json!({"name": "x", "persistentVolumeClaim": {"claimName": "p-v"}});
        let ephemeral = json!({"name": "v", "ephemeral": {}});
        for (source, uid, phase, owner, expect) in [
            (&named, "c", "Bound", "other", true),
            (&named, "recreated", "Bound", "p", false),
            (&named, "c", "Pending", "p", false),
            (&ephemeral, "c", "Bound", "p", true),
            (&ephemeral, "c", "Bound", "other", false),
        ] {
            let owner =
                json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": owner, "controller": true});
            let claim = json!({"metadata": {"name": "p-v", "uid": uid, "ownerReferences": [owner]},
                "spec": {"volumeName": "disk"}, "status": {"phase": phase}});
            let pod = pod("p", json!({"metadata": {"uid": "p"}, "spec": {"volumes": [source]}}));
            assert_eq!(
                may_use(&pod, &serde_json::from_value(claim.clone()).unwrap(), &volume),
                expect,
                "{source} {claim}"
            );
        }
    }

    #[test]
    fn pods_of_other_namespaces_are_not_named() {
        let mine = pod("mine", json!({}));
        let far = pod("secret", json!({"metadata": {"namespace": "other"}}));
        let near = pod("near", json!({}));
        let both = multi_attach_message("v", &mine, &[near.clone(), far.clone()]);
        assert_eq!(
            both,
            "Multi-Attach error for volume \"v\" Volume is already used by pod(s) near and 1 pod(s) in different namespaces"
        );
        assert!(!multi_attach_message("v", &mine, &[far]).contains("secret"));
        assert!(multi_attach_message("v", &mine, &[near]).ends_with("used by pod(s) near"));
        assert!(multi_attach_message("v", &mine, &[]).contains("exclusively attached"));
    }
}
