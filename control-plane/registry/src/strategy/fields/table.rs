//! Validation rules by type. Rules and limits follow upstream's `pkg/apis/*/validation` (v1.36).

use super::{
    Rule,
    checks::{
        absolute, any, api_service, api_version, between, bytes_max, class_parameters, driver, each,
        fibre_channel, flex_options, flocker, host_ports, identifier, iscsi_authentication, iscsi_name,
        items_max, label, label_or_empty, labels, lease, non_empty, non_negative, overhead, pod_cidrs, port,
        protocol, qualified, revision_data, secret, segment, selector, subset, template_metadata,
        tolerations, topologies, unique, unique_by, unique_names, windows_user,
    },
    cross_field, optional, required,
};
use crate::strategy::{
    pod_rules::{container_resource, descending, no_parent_segments},
    rules::{domain_prefixed_path, kind_name, label_value, one_of, subdomain, text},
};

const HOST_PATH_TYPES: [&str; 8] =
    ["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];

/// Space-separated type names and their rules.
pub(super) const TYPES: &[(&str, &[Rule])] = &[
    // Volumes.
    (
        "core.v1.AWSElasticBlockStoreVolumeSource",
        &[required("volumeID", any), optional("partition", between::<0, 255>)],
    ),
    ("core.v1.AzureDiskVolumeSource", &[required("diskName", any), required("diskURI", any)]),
    (
        "core.v1.AzureFileVolumeSource core.v1.AzureFilePersistentVolumeSource",
        &[required("secretName", any), required("shareName", any)],
    ),
    (
        "core.v1.CSIVolumeSource",
        &[required("driver", driver), required("nodePublishSecretRef.name", subdomain)],
    ),
    (
        "core.v1.CSIPersistentVolumeSource",
        &[
            required("driver", driver),
            required("volumeHandle", any),
            optional("controllerExpandSecretRef", secret),
            optional("controllerPublishSecretRef", secret),
            optional("nodeExpandSecretRef", secret),
            optional("nodePublishSecretRef", secret),
        ],
    ),
    ("core.v1.CephFSVolumeSource core.v1.CephFSPersistentVolumeSource", &[required("monitors", any)]),
    (
        "core.v1.CinderVolumeSource core.v1.CinderPersistentVolumeSource",
        &[required("volumeID", any), required("secretRef.name", any)],
    ),
    ("core.v1.FCVolumeSource", &[cross_field(fibre_channel)]),
    (
        "core.v1.FlexVolumeSource core.v1.FlexPersistentVolumeSource",
        &[required("driver", any), optional("options", flex_options)],
    ),
    ("core.v1.FlockerVolumeSource", &[cross_field(flocker)]),
    (
        "core.v1.GCEPersistentDiskVolumeSource",
        &[required("pdName", any), optional("partition", between::<0, 255>)],
    ),
    (
        "core.v1.GitRepoVolumeSource",
        &[
            required("repository", any),
            optional("directory", |at, v, causes| descending(at, text(v, ""), causes)),
        ],
    ),
    (
        "core.v1.GlusterfsPersistentVolumeSource",
        &[required("endpoints", any), required("path", any), optional("endpointsNamespace", label)],
    ),
    ("core.v1.GlusterfsVolumeSource", &[required("endpoints", any), required("path", any)]),
    (
        "core.v1.HostPathVolumeSource",
        &[
            required("path", |at, v, causes| no_parent_segments(at, text(v, ""), causes)),
            optional("type", |at, v, causes| one_of(at, Some(v), &HOST_PATH_TYPES, causes)),
        ],
    ),
    (
        "core.v1.ISCSIVolumeSource core.v1.ISCSIPersistentVolumeSource",
        &[
            required("targetPortal", any),
            required("iqn", iscsi_name),
            optional("initiatorName", iscsi_name),
            optional("lun", between::<0, 255>),
            cross_field(iscsi_authentication),
        ],
    ),
    (
        "core.v1.ImageVolumeSource",
        &[optional("pullPolicy", |at, v, causes| {
            one_of(at, Some(v), &["Always", "IfNotPresent", "Never"], causes)
        })],
    ),
    (
        "core.v1.LocalVolumeSource",
        &[required("path", |at, v, causes| no_parent_segments(at, text(v, ""), causes))],
    ),
    ("core.v1.NFSVolumeSource", &[required("server", any), required("path", absolute)]),
    ("core.v1.PersistentVolumeClaimTemplate", &[optional("metadata", template_metadata)]),
    ("core.v1.PhotonPersistentDiskVolumeSource", &[required("pdID", any)]),
    ("core.v1.PortworxVolumeSource", &[required("volumeID", any)]),
    (
        "core.v1.QuobyteVolumeSource",
        &[required("registry", host_ports), required("volume", any), optional("tenant", bytes_max::<64>)],
    ),
    (
        "core.v1.RBDVolumeSource core.v1.RBDPersistentVolumeSource",
        &[required("monitors", any), required("image", any)],
    ),
    (
        "core.v1.ScaleIOVolumeSource core.v1.ScaleIOPersistentVolumeSource",
        &[required("gateway", any), required("system", any), required("volumeName", any)],
    ),
    (
        "core.v1.StorageOSVolumeSource core.v1.StorageOSPersistentVolumeSource",
        &[required("volumeName", label), optional("volumeNamespace", label), required("secretRef.name", any)],
    ),
    ("core.v1.TypedObjectReference", &[optional("namespace", label_or_empty)]),
    ("core.v1.VolumeNodeAffinity", &[required("required", any)]),
    ("core.v1.VsphereVirtualDiskVolumeSource", &[required("volumePath", any)]),
    // Storage.
    ("core.v1.TopologySelectorLabelRequirement", &[required("key", qualified), required("values", unique)]),
    (
        "core.v1.TopologySelectorTerm",
        &[required("matchLabelExpressions", |at, v, causes| unique_by("/key", at, v, causes))],
    ),
    ("storage.v1.CSINodeDriver", &[required("name", driver)]),
    (
        "storage.v1.CSIStorageCapacity",
        &[
            required("storageClassName", subdomain),
            optional("nodeTopology", selector),
            optional("capacity", non_negative),
        ],
    ),
    ("storage.v1.StorageClass", &[optional("allowedTopologies", topologies)]),
    (
        "storage.v1.VolumeAttachmentSpec",
        &[
            required("attacher", driver),
            required("nodeName", subdomain),
            optional("source.persistentVolumeName", subdomain),
        ],
    ),
    // Pods, workloads and nodes.
    ("apps.v1.ControllerRevision", &[cross_field(revision_data), optional("revision", non_negative)]),
    ("batch.v1.PodFailurePolicyOnPodConditionsPattern", &[required("type", qualified)]),
    ("coordination.v1.LeaseSpec", &[cross_field(lease)]),
    ("core.v1.ContainerRestartRule", &[required("action", any), required("exitCodes.operator", any)]),
    ("core.v1.NodeSpec", &[optional("podCIDRs", pod_cidrs)]),
    ("core.v1.PodSpec", &[optional("runtimeClassName", subdomain)]),
    ("core.v1.ResourceClaim", &[optional("request", label)]),
    ("core.v1.Taint", &[required("key", qualified), optional("value", label_value), required("effect", any)]),
    (
        "core.v1.WindowsSecurityContextOptions",
        &[
            optional("gmsaCredentialSpecName", subdomain),
            optional("gmsaCredentialSpec", non_empty),
            optional("gmsaCredentialSpec", bytes_max::<65_536>),
            optional("runAsUserName", windows_user),
        ],
    ),
    (
        "node.v1.RuntimeClass",
        &[
            required("handler", label),
            optional("overhead", overhead),
            optional("scheduling.nodeSelector", labels),
            optional("scheduling.tolerations", tolerations),
        ],
    ),
    // Autoscaling.
    (
        "autoscaling.v2.ContainerResourceMetricSource",
        &[required("name", container_resource), required("container", label)],
    ),
    ("autoscaling.v2.CrossVersionObjectReference", &[required("kind", segment), required("name", segment)]),
    (
        "autoscaling.v2.HPAScalingPolicy",
        &[required("type", any), required("value", any), required("periodSeconds", any)],
    ),
    ("autoscaling.v2.MetricIdentifier", &[required("name", segment)]),
    ("autoscaling.v2.ResourceMetricSource", &[required("name", any)]),
    // Networking.
    ("core.v1.EndpointAddress", &[optional("hostname", label), optional("nodeName", subdomain)]),
    (
        "core.v1.EndpointPort",
        &[
            optional("name", label),
            required("port", port),
            optional("protocol", protocol),
            optional("appProtocol", qualified),
        ],
    ),
    ("core.v1.EndpointSubset", &[cross_field(subset)]),
    (
        "discovery.v1.Endpoint",
        &[
            optional("addresses", items_max::<100>),
            optional("hostname", label),
            optional("nodeName", subdomain),
        ],
    ),
    (
        "discovery.v1.EndpointHints",
        &[
            optional("forZones", items_max::<8>),
            optional("forZones", unique_names),
            optional("forNodes", items_max::<8>),
            optional("forNodes", unique_names),
        ],
    ),
    (
        "discovery.v1.EndpointPort",
        &[
            optional("name", label_or_empty),
            optional("protocol", protocol),
            optional("appProtocol", qualified),
        ],
    ),
    (
        "discovery.v1.EndpointSlice",
        &[
            optional("endpoints", items_max::<1000>),
            optional("ports", items_max::<20_000>),
            optional("ports", unique_names),
        ],
    ),
    ("discovery.v1.ForNode", &[required("name", subdomain)]),
    ("discovery.v1.ForZone", &[optional("name", label_value)]),
    (
        "networking.v1.IngressBackend",
        &[
            optional("resource.apiGroup", subdomain),
            required("resource.kind", segment),
            required("resource.name", segment),
        ],
    ),
    (
        "networking.v1.IngressClassParametersReference",
        &[
            optional("apiGroup", subdomain),
            required("kind", segment),
            required("name", segment),
            cross_field(class_parameters),
        ],
    ),
    (
        "networking.v1.IngressClassSpec",
        &[required("controller", domain_prefixed_path), optional("controller", bytes_max::<250>)],
    ),
    (
        "networking.v1.ParentReference",
        &[
            optional("group", subdomain),
            required("resource", segment),
            required("name", segment),
            optional("namespace", segment),
        ],
    ),
    // Access control and API extensions.
    (
        "admissionregistration.v1.NamedRuleWithOperations",
        &[
            optional("resourceNames", unique),
            optional("resourceNames", |at, v, causes| each(at, v, segment, causes)),
        ],
    ),
    (
        "admissionregistration.v1.ParamKind",
        &[required("apiVersion", api_version), required("kind", kind_name)],
    ),
    (
        "admissionregistration.v1.ValidatingAdmissionPolicySpec",
        &[
            optional("auditAnnotations", items_max::<20>),
            optional("auditAnnotations", |at, v, causes| unique_by("/key", at, v, causes)),
        ],
    ),
    ("admissionregistration.v1.Variable", &[optional("name", identifier)]),
    ("flowcontrol.v1.FlowDistinguisherMethod", &[required("type", any)]),
    ("admissionregistration.v1.ParamRef", &[optional("name", segment)]),
    ("apiregistration.v1.APIService", &[cross_field(api_service)]),
    (
        "apiregistration.v1.APIServiceSpec",
        &[
            optional("group", subdomain),
            required("groupPriorityMinimum", between::<1, 20_000>),
            required("versionPriority", between::<1, 1000>),
            required("service.name", any),
            required("service.namespace", any),
            optional("service.port", port),
        ],
    ),
    (
        "rbac.v1.AggregationRule",
        &[required("clusterRoleSelectors", |at, v, causes| each(at, v, selector, causes))],
    ),
    (
        "rbac.v1.RoleRef",
        &[
            optional("apiGroup", |at, v, causes| one_of(at, Some(v), &["rbac.authorization.k8s.io"], causes)),
            required("kind", any),
            required("name", segment),
        ],
    ),
    ("rbac.v1.Subject", &[required("kind", any), required("name", any)]),
];
