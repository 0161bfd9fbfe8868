//! Converts pod and container security contexts to CRI.

use std::{
    path::{Component, Path, PathBuf},
    sync::LazyLock,
};

use k8s_openapi::api::core::v1::{
    AppArmorProfile, Container, Pod, PodSecurityContext, SELinuxOptions, SeccompProfile, SecurityContext,
};

use crate::cri::v1::{self, security_profile::ProfileType};
use crate::{options::Options, spec};

/// Paths that are masked unless a container is privileged or sets `procMount: Unmasked`.
const MASKED: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
/// [`MASKED`] plus each CPU's `thermal_throttle` directory, which leaks information about other workloads.
static MASKED_HERE: LazyLock<Vec<String>> = LazyLock::new(|| {
    let processors = std::fs::read_dir("/sys/devices/system/cpu").into_iter().flatten().flatten();
    let throttles = processors.map(|processor| processor.path().join("thermal_throttle"));
    let throttles = throttles.filter(|path| path.is_dir()).map(|path| path.to_string_lossy().into_owned());
    MASKED.into_iter().map(String::from).chain(throttles).collect()
});
/// Paths that are read-only unless a container is privileged.
const READ_ONLY: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// Why the security context of a container is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("{0} (pod: {1:?}, container: {2})")]
    NonRoot(NonRootError, String, String),
    #[error("localhostProfile must be set if seccompProfile type is Localhost.")]
    NoProfile,
    #[error("cannot load seccomp profile {0:?}: it must be a relative path without '..'")]
    ProfilePath(String),
}

/// How a container violates `runAsNonRoot`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum NonRootError {
    #[error("container's runAsUser breaks non-root policy")]
    RootUser,
    #[error("container has runAsNonRoot and image will run as root")]
    RootImage,
    #[error("container has runAsNonRoot and image has an invalid user id ({0}): it must be between 1 and {max}", max = i32::MAX)]
    InvalidId(i64),
    #[error(
        "container has runAsNonRoot and image has non-numeric user ({0}), cannot verify user is non-root"
    )]
    NamedUser(String),
}

fn of_pod(pod: &Pod) -> PodSecurityContext {
    spec::of(pod).security_context.clone().unwrap_or_default()
}

fn of_container(container: &Container) -> SecurityContext {
    container.security_context.clone().unwrap_or_default()
}

fn number(value: Option<i64>) -> Option<v1::Int64Value> {
    value.map(|value| v1::Int64Value { value })
}

/// Returns a pod's Linux namespace options. `users` comes from [`users::of`](super::users::of).
pub fn namespaces(pod: &Pod, users: Option<v1::UserNamespace>) -> v1::NamespaceOption {
    let spec = spec::of(pod);
    let mode = |node: Option<bool>, own: v1::NamespaceMode| {
        if node.unwrap_or(false) { v1::NamespaceMode::Node as i32 } else { own as i32 }
    };
    let pid = if spec.share_process_namespace.unwrap_or(false) {
        v1::NamespaceMode::Pod
    } else {
        v1::NamespaceMode::Container
    };
    v1::NamespaceOption {
        network: mode(spec.host_network, v1::NamespaceMode::Pod),
        ipc: mode(spec.host_ipc, v1::NamespaceMode::Pod),
        pid: mode(spec.host_pid, pid),
        userns_options: users,
        ..v1::NamespaceOption::default()
    }
}

/// Returns a pod's supplemental groups, including `fsGroup`.
pub fn supplemental_groups(pod: &Pod) -> Vec<i64> {
    let context = of_pod(pod);
    context.supplemental_groups.into_iter().flatten().chain(context.fs_group).collect()
}

/// Adds the groups that a pod's volumes grant to its supplemental groups.
pub fn add_groups(groups: &mut Vec<i64>, granted: Vec<i64>) {
    for group in granted {
        if !groups.contains(&group) {
            groups.push(group);
        }
    }
}

/// The sandbox's security context.
pub fn sandbox(pod: &Pod, users: Option<v1::UserNamespace>) -> v1::LinuxSandboxSecurityContext {
    let context = of_pod(pod);
    let is_privileged = |container: &Container| of_container(container).privileged.unwrap_or(false);
    let privileged = spec::containers(pod).any(|(_, c)| is_privileged(c))
        || spec::ephemeral(pod).iter().any(is_privileged);
    v1::LinuxSandboxSecurityContext {
        namespace_options: Some(namespaces(pod, users)),
        selinux_options: context.se_linux_options.as_ref().map(selinux),
        run_as_user: number(context.run_as_user),
        run_as_group: number(context.run_as_group),
        supplemental_groups: supplemental_groups(pod),
        supplemental_groups_policy: policy(&context),
        privileged,
        // The sandbox process is idle, so the default seccomp profile suffices. Containers set their own
        // profiles.
        seccomp: Some(v1::SecurityProfile::default()),
        ..v1::LinuxSandboxSecurityContext::default()
    }
}

/// A container's security context. `image_user` is the user of the image, for `runAsNonRoot`.
pub fn container(
    pod: &Pod,
    container: &Container,
    image_user: &ImageUser,
    users: Option<v1::UserNamespace>,
    options: &Options,
) -> Result<v1::LinuxContainerSecurityContext, Error> {
    let (shared, own) = (of_pod(pod), of_container(container));
    let run_as_user = own.run_as_user.or(shared.run_as_user);
    if own.run_as_non_root.or(shared.run_as_non_root).unwrap_or(false) {
        verify_non_root(run_as_user, image_user)
            .map_err(|why| Error::NonRoot(why, spec::full_name(pod), container.name.clone()))?;
    }
    let privileged = own.privileged.unwrap_or(false);
    let unmasked = privileged || own.proc_mount.as_deref() == Some("Unmasked");
    let capabilities = own.capabilities.unwrap_or_default();
    let (user_id, user_name) = match (run_as_user, image_user) {
        (Some(id), _) => (Some(id), String::new()),
        (None, ImageUser::Id(id)) => (Some(*id), String::new()),
        (None, ImageUser::Name(name)) => (None, name.clone()),
    };
    Ok(v1::LinuxContainerSecurityContext {
        capabilities: Some(v1::Capability {
            add_capabilities: capabilities.add.unwrap_or_default(),
            drop_capabilities: capabilities.drop.unwrap_or_default(),
            add_ambient_capabilities: Vec::new(),
        }),
        privileged,
        namespace_options: Some(namespaces(pod, users)),
        selinux_options: own.se_linux_options.or(shared.se_linux_options.clone()).as_ref().map(selinux),
        run_as_user: number(user_id),
        run_as_group: number(own.run_as_group.or(shared.run_as_group)),
        run_as_username: user_name,
        readonly_rootfs: own.read_only_root_filesystem.unwrap_or(false),
        supplemental_groups: supplemental_groups(pod),
        supplemental_groups_policy: policy(&shared),
        no_new_privs: own.allow_privilege_escalation == Some(false),
        masked_paths: if unmasked { Vec::new() } else { MASKED_HERE.clone() },
        readonly_paths: if unmasked { Vec::new() } else { READ_ONLY.map(String::from).to_vec() },
        seccomp: Some(seccomp(own.seccomp_profile.as_ref().or(shared.seccomp_profile.as_ref()), options)?),
        apparmor: apparmor_profile(pod, container).as_ref().map(apparmor),
        ..v1::LinuxContainerSecurityContext::default()
    })
}

/// The default user of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageUser {
    /// A numeric UID, or 0 if the image specifies no user.
    Id(i64),
    /// A user name to resolve inside the image.
    Name(String),
}

impl ImageUser {
    /// Reads the user from the runtime's image metadata.
    pub fn of(image: &v1::Image) -> Self {
        match &image.uid {
            Some(uid) => Self::Id(uid.value),
            None if image.username.is_empty() => Self::Id(0),
            None => Self::Name(image.username.clone()),
        }
    }
}

fn verify_non_root(user: Option<i64>, image: &ImageUser) -> Result<(), NonRootError> {
    match (user, image) {
        (Some(0), _) => Err(NonRootError::RootUser),
        (Some(_), _) => Ok(()),
        (None, ImageUser::Id(0)) => Err(NonRootError::RootImage),
        // Reject an out-of-range UID, because some runtimes might truncate it to 0 (root).
        (None, ImageUser::Id(id)) if !(1..=i64::from(i32::MAX)).contains(id) => {
            Err(NonRootError::InvalidId(*id))
        }
        (None, ImageUser::Id(_)) => Ok(()),
        (None, ImageUser::Name(name)) => Err(NonRootError::NamedUser(name.clone())),
    }
}

fn policy(context: &PodSecurityContext) -> i32 {
    match context.supplemental_groups_policy.as_deref() {
        Some("Strict") => v1::SupplementalGroupsPolicy::Strict as i32,
        _ => v1::SupplementalGroupsPolicy::Merge as i32,
    }
}

fn profile(kind: ProfileType, localhost_ref: String) -> v1::SecurityProfile {
    v1::SecurityProfile { profile_type: kind as i32, localhost_ref }
}

/// Converts a seccomp profile. `Localhost` paths are relative to the agent's seccomp directory.
fn seccomp(requested: Option<&SeccompProfile>, options: &Options) -> Result<v1::SecurityProfile, Error> {
    let named = requested
        .and_then(|requested| requested.localhost_profile.as_deref())
        .filter(|name| !name.is_empty());
    match (requested.map(|requested| requested.type_.as_str()), named) {
        (Some("Localhost"), None) => Err(Error::NoProfile),
        (Some("Localhost"), Some(name)) => {
            let path = profile_file(&options.seccomp_dir(name), name)?;
            Ok(profile(ProfileType::Localhost, path.to_string_lossy().into_owned()))
        }
        (Some("RuntimeDefault"), _) => Ok(profile(ProfileType::RuntimeDefault, String::new())),
        (None, _) if options.seccomp_default => Ok(profile(ProfileType::RuntimeDefault, String::new())),
        (None | Some(_), _) => Ok(profile(ProfileType::Unconfined, String::new())),
    }
}

/// Returns a seccomp profile's path. The name, which a tenant chooses, must stay in the directory, because a
/// parse error could leak a file's contents. Symlinks may lead anywhere, because only the node's
/// administrator can create them. The runtime reports missing files.
fn profile_file(directory: &Path, name: &str) -> Result<PathBuf, Error> {
    if Path::new(name).components().any(|part| !matches!(part, Component::Normal(_) | Component::CurDir)) {
        return Err(Error::ProfilePath(name.to_owned()));
    }
    Ok(directory.join(name))
}

/// Returns a container's AppArmor profile from its own field, the legacy annotation or the pod's field, in
/// that order. `None` selects the runtime's default.
pub fn apparmor_profile(pod: &Pod, container: &Container) -> Option<AppArmorProfile> {
    let annotated = || {
        let key = format!("container.apparmor.security.beta.kubernetes.io/{}", container.name);
        let text = spec::annotations(&pod.metadata).get(&key)?;
        let (kind, name) = match text.as_str() {
            "runtime/default" => ("RuntimeDefault", None),
            "unconfined" => ("Unconfined", None),
            other => ("Localhost", Some(other.strip_prefix("localhost/")?.to_owned())),
        };
        Some(AppArmorProfile { type_: kind.to_owned(), localhost_profile: name })
    };
    of_container(container).app_armor_profile.or_else(annotated).or_else(|| of_pod(pod).app_armor_profile)
}

fn apparmor(requested: &AppArmorProfile) -> v1::SecurityProfile {
    match requested.type_.as_str() {
        "Localhost" => {
            profile(ProfileType::Localhost, requested.localhost_profile.clone().unwrap_or_default())
        }
        "Unconfined" => profile(ProfileType::Unconfined, String::new()),
        _ => profile(ProfileType::RuntimeDefault, String::new()),
    }
}

fn selinux(options: &SELinuxOptions) -> v1::SeLinuxOption {
    v1::SeLinuxOption {
        user: options.user.clone().unwrap_or_default(),
        role: options.role.clone().unwrap_or_default(),
        r#type: options.type_.clone().unwrap_or_default(),
        level: options.level.clone().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::{Error, ImageUser, Options, ProfileType, container, namespaces, profile_file, spec, v1};

    #[test]
    fn a_privileged_ephemeral_container_needs_a_privileged_sandbox() {
        let debug = json!({"name": "debug", "securityContext": {"privileged": true}});
        let pod = json!({"spec": {"containers": [{"name": "web"}], "ephemeralContainers": [debug]}});
        assert!(super::sandbox(&serde_json::from_value(pod).unwrap(), None).privileged);
    }

    #[test]
    fn a_container_overrides_its_pod() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": {
            "securityContext": {"runAsUser": 1, "runAsGroup": 2, "fsGroup": 3},
            "containers": [{"name": "web", "securityContext": {
                "runAsUser": 10, "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}}],
        }}))
        .unwrap();
        let context =
            container(&pod, &spec::regular(&pod)[0], &ImageUser::Id(0), None, &Options::default()).unwrap();
        assert_eq!(context.run_as_user.unwrap().value, 10);
        assert_eq!(context.run_as_group.unwrap().value, 2);
        assert_eq!(context.supplemental_groups, [3]);
        assert!(context.no_new_privs && !context.masked_paths.is_empty());
        assert_eq!(context.capabilities.unwrap().drop_capabilities, ["ALL"]);
    }

    #[test]
    fn seccomp_follows_container_pod_or_node_settings() {
        let profile = |text: &str| match text.split_once(':') {
            Some((kind, name)) => json!({"type": kind, "localhostProfile": name}),
            None if text.is_empty() => json!(null),
            None => json!({ "type": text }),
        };
        let of = |pod: &str, own: &str, seccomp_default: bool| {
            let pod: Pod = serde_json::from_value(json!({"spec": {
                "securityContext": {"seccompProfile": profile(pod)},
                "containers": [{"name": "a", "securityContext": {"seccompProfile": profile(own)}}],
            }}))
            .unwrap();
            let options = Options { seccomp_default, root_dir: "/state".into(), ..Options::default() };
            let context = container(&pod, &spec::regular(&pod)[0], &ImageUser::Id(0), None, &options);
            context.map(|c| c.seccomp.unwrap()).map(|s| (s.profile_type(), s.localhost_ref))
        };
        for (pod, own, by_default, expected) in [
            ("", "", false, ProfileType::Unconfined),
            ("", "", true, ProfileType::RuntimeDefault),
            ("RuntimeDefault", "", false, ProfileType::RuntimeDefault),
            ("RuntimeDefault", "Unconfined", true, ProfileType::Unconfined),
        ] {
            assert_eq!(of(pod, own, by_default), Ok((expected, String::new())), "{pod} {own} {by_default}");
        }
        let file = (ProfileType::Localhost, "/state/seccomp/audit.json".to_owned());
        assert_eq!(of("", "Localhost:audit.json", false), Ok(file));
        assert!(
            of("Localhost:", "", false).unwrap_err().to_string().contains("localhostProfile must be set")
        );
        assert!(of("Localhost:/etc/shadow", "", false).unwrap_err().to_string().contains("a relative path"));
    }

    #[test]
    fn a_symlink_may_leave_the_profile_directory_but_a_name_may_not() {
        let state = tempfile::tempdir().unwrap();
        let directory = state.path().join("seccomp");
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(state.path().join("stored"), "{}").unwrap();
        std::os::unix::fs::symlink("../stored", directory.join("link")).unwrap();
        let found = |name| profile_file(&directory, name);
        assert_eq!(std::fs::read_to_string(found("link").unwrap()).unwrap(), "{}");
        assert_eq!(found("missing"), Ok(directory.join("missing")));
        for name in ["../stored", "link/../stored", "/stored"] {
            assert_eq!(found(name), Err(Error::ProfilePath(name.to_owned())));
        }
    }

    #[test]
    fn run_as_non_root_rejects_root_images() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": {
            "hostNetwork": true,
            "containers": [{"name": "web", "securityContext": {"runAsNonRoot": true}}],
        }}))
        .unwrap();
        let refused = container(&pod, &spec::regular(&pod)[0], &ImageUser::Id(0), None, &Options::default())
            .unwrap_err()
            .to_string();
        assert!(refused.contains("image will run as root"), "{refused}");
        assert!(
            container(&pod, &spec::regular(&pod)[0], &ImageUser::Id(5), None, &Options::default()).is_ok()
        );
        for id in [-1, 1 << 31, (1 << 32) - 1, 1 << 32] {
            let refused =
                container(&pod, &spec::regular(&pod)[0], &ImageUser::Id(id), None, &Options::default());
            assert!(refused.unwrap_err().to_string().contains("invalid user id"), "{id}");
        }
        assert_eq!(namespaces(&pod, None).network, v1::NamespaceMode::Node as i32);
    }

    #[test]
    fn an_apparmor_profile_is_named_by_the_container_an_annotation_or_the_pod() {
        let named = |name: &str| json!({"appArmorProfile": {"type": "Localhost", "localhostProfile": name}});
        let key = |name: &str| format!("container.apparmor.security.beta.kubernetes.io/{name}");
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"annotations": {key("a"): "unconfined", key("b"): "localhost/annotated"}},
            "spec": {"securityContext": named("of-pod"),
                "containers": [{"name": "a", "securityContext": named("own")}, {"name": "b"}, {"name": "c"}]},
        }))
        .unwrap();
        let context = |c| container(&pod, c, &ImageUser::Id(0), None, &Options::default()).unwrap();
        let names = spec::regular(&pod).iter().map(|c| context(c).apparmor.unwrap().localhost_ref);
        assert_eq!(names.collect::<Vec<_>>(), ["own", "annotated", "of-pod"]);
    }
}
