//! How each resource treats updates, as in the strategies of k8s.io/kubernetes `pkg/registry`.

use super::Resource;

impl Resource {
    /// Whether `metadata.generation` counts changes of the spec.
    pub(crate) fn has_generation(&self) -> bool {
        let kind = self.kind.as_str();
        match self.group.as_str() {
            _ if self.is_custom() => true,
            "" => matches!(kind, "Pod" | "PodTemplate" | "ReplicationController"),
            "apps" => kind != "ControllerRevision",
            "networking.k8s.io" => kind != "ServiceCIDR",
            "resource.k8s.io" => matches!(kind, "DeviceClass" | "DeviceTaintRule" | "ResourceSlice"),
            "admissionregistration.k8s.io" | "apiextensions.k8s.io" | "flowcontrol.apiserver.k8s.io" => true,
            "autoscaling" | "batch" | "discovery.k8s.io" | "policy" | "scheduling.k8s.io" => true,
            _ => false,
        }
    }

    /// Whether a PUT must specify the resource version.
    pub(crate) fn requires_resource_version(&self) -> bool {
        match self.group.as_str() {
            _ if self.is_custom() => true,
            "storage.k8s.io" => !matches!(self.kind.as_str(), "StorageClass" | "VolumeAttributesClass"),
            "admissionregistration.k8s.io" | "apiextensions.k8s.io" => true,
            "coordination.k8s.io" | "node.k8s.io" | "policy" => true,
            _ => false,
        }
    }

    /// Whether a PUT may create a missing object.
    #[doc(hidden)]
    pub fn create_on_update(&self) -> bool {
        !self.is_custom()
            && (self.group == "rbac.authorization.k8s.io"
                || matches!(self.kind.as_str(), "Endpoints" | "Event" | "Lease"))
    }
}
