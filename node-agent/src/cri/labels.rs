//! Labels and annotations that identify a pod's sandboxes and containers after an agent restart (invariant
//! N1). They match upstream's, so a kubelet could adopt the containers too.

/// UID of the pod.
pub const POD_UID: &str = "io.kubernetes.pod.uid";
/// Name of the pod.
pub const POD_NAME: &str = "io.kubernetes.pod.name";
/// Namespace of the pod.
pub const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
/// Name of the container in the pod's specification.
pub const CONTAINER_NAME: &str = "io.kubernetes.container.name";

/// Annotation: a hash of the container spec fields that cannot change without a container restart.
pub const HASH: &str = "io.kubernetes.container.hash";
/// Annotation: the container's restart count.
pub const RESTART_COUNT: &str = "io.kubernetes.container.restartCount";
/// Annotation: the path of the container's termination message file.
pub const TERMINATION_PATH: &str = "io.kubernetes.container.terminationMessagePath";
/// Annotation: `File` or `FallbackToLogsOnError`.
pub const TERMINATION_POLICY: &str = "io.kubernetes.container.terminationMessagePolicy";
/// Annotation: the resources the container was started with, in API format. Kontiki-specific; upstream uses a
/// separate file.
pub const RESOURCES: &str = "io.kontiki.container.resources";
/// Annotation: comma-separated IDs of the container's image volumes, which marks those images as in use.
/// Kontiki-specific.
pub const VOLUME_IMAGES: &str = "io.kontiki.container.volumeImages";
/// Annotation: the preStop hook as JSON, used when the Pod object is no longer available.
pub const PRE_STOP: &str = "io.kubernetes.container.preStopHandler";
/// Annotation: the container's ports as JSON, for tools that read the runtime.
pub const PORTS: &str = "io.kubernetes.container.ports";
/// Annotation: present if `recursiveReadOnly: IfPossible` fell back to plain read-only mounts. Kontiki-specific.
pub const PLAIN_READ_ONLY: &str = "io.kontiki.container.plainReadOnly";
/// Annotation: the pod's grace period in seconds, used when the Pod object is no longer available.
pub const GRACE: &str = "io.kubernetes.pod.terminationGracePeriod";
/// Annotation: how many times all of the pod's containers had been restarted together when this container was
/// created.
pub const ROUND: &str = "io.kontiki.container.round";
