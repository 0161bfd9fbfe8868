//! Seccomp profiles.
//!
//! Selects and loads the profile that a container's security context requests.
//!
//! If the profile cannot be enforced, container creation fails with the reason, instead of running the
//! container unprotected.

use std::fs::File;
use std::io::Read;

use libcontainer::oci_spec::runtime::{Capabilities, Capability};
use proto::cri::LinuxContainerSecurityContext as Security;
use proto::cri::security_profile::ProfileType;
use rustix::fs::{Mode, OFlags};

use crate::error::{Error, Result};
use crate::limits::SECCOMP_PROFILE_BYTES_MAX;
use crate::seccomp::{Filter, Profile, default_profile, profile, protect_quotas};

/// Returns the `linux.seccomp` section for a container with these capabilities, or `None` if it needs no filter.
///
/// Linux lets the owner of a file move it out of its quota project, or into that of another volume. On a node
/// with project quotas, even an unconfined container therefore gets a filter that prevents this. Containers with
/// a capability for changing file attributes are exempt, because the filter would make it useless.
pub fn document(
    security: &Security,
    capabilities: &Capabilities,
    has_project_quotas: bool,
) -> Result<Option<Profile>> {
    if security.privileged {
        return Ok(None);
    }
    let requested = security.seccomp.as_ref();
    let mut profile = match requested
        .map(|requested| (requested.profile_type(), requested.localhost_ref.as_str()))
    {
        None | Some((ProfileType::Unconfined, _)) => None,
        Some((ProfileType::RuntimeDefault, _)) => Some(default_profile(capabilities)),
        Some((ProfileType::Localhost, path)) => Some(read(path.strip_prefix("localhost/").unwrap_or(path))?),
    };
    let is_exempt =
        [Capability::SysAdmin, Capability::LinuxImmutable].iter().any(|it| capabilities.contains(it));
    if has_project_quotas && !is_exempt {
        profile = Some(protect_quotas(profile));
    }
    // Report compilation errors now instead of at container start.
    profile.as_ref().map(Filter::of).transpose()?;
    Ok(profile)
}

fn read(path: &str) -> Result<Profile> {
    let failed = |error| Error::file("cannot load seccomp profile", path)(error);
    // Without `O_NONBLOCK`, opening a FIFO would block.
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let file = rustix::fs::open(path, flags, Mode::empty()).map_err(|error| failed(error.into()))?;
    let file = File::from(file);
    if !file.metadata().map_err(failed)?.is_file() {
        return Err(Error::Invalid(format!("cannot load seccomp profile {path}: it is not a regular file")));
    }
    let mut text = Vec::new();
    file.take(SECCOMP_PROFILE_BYTES_MAX + 1).read_to_end(&mut text).map_err(failed)?;
    if text.len() as u64 > SECCOMP_PROFILE_BYTES_MAX {
        let why = format!(
            "cannot load seccomp profile {path}: it is larger than {SECCOMP_PROFILE_BYTES_MAX} bytes"
        );
        return Err(Error::Invalid(why));
    }
    profile::parse(&text).map_err(Error::parse(format!("seccomp profile {path:?}")))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use proto::cri::SecurityProfile;
    use serde_json::json;

    use super::*;

    fn profile(kind: ProfileType, name: &str) -> Option<SecurityProfile> {
        Some(SecurityProfile { profile_type: kind.into(), localhost_ref: name.into() })
    }

    #[test]
    fn project_quotas_add_a_filter_to_unprivileged_containers() {
        for (privileged, capability, is_filtered) in [
            (false, Capability::Chown, true),
            (false, Capability::SysAdmin, false),
            (false, Capability::LinuxImmutable, false),
            (true, Capability::Chown, false),
        ] {
            let security = Security { privileged, ..Security::default() };
            let found = document(&security, &[capability].into(), true).unwrap();
            assert_eq!(found, is_filtered.then(|| protect_quotas(None)));
        }
    }

    #[test]
    fn syscalls_are_filtered_as_requested() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("audit.json");
        fs::write(&file, r#"{"defaultAction": "SCMP_ACT_LOG"}"#).unwrap();
        let file = file.to_string_lossy().into_owned();
        let of = |seccomp, privileged| {
            let security = Security { seccomp, privileged, ..Security::default() };
            document(&security, &[].into(), false).map(|found| found.map(|p| json!(p.default_action())))
        };
        let default = profile(ProfileType::RuntimeDefault, "");
        assert_eq!(of(default.clone(), false).unwrap(), Some(json!("SCMP_ACT_ERRNO")));
        assert_eq!(of(default, true).unwrap(), None);
        assert_eq!(of(profile(ProfileType::Unconfined, ""), false).unwrap(), None);
        assert_eq!(of(profile(ProfileType::Localhost, &file), false).unwrap(), Some(json!("SCMP_ACT_LOG")));
        let missing = of(profile(ProfileType::Localhost, "/none.json"), false).unwrap_err().chain();
        assert!(missing.contains("seccomp profile /none.json"), "{missing}");
        let other = |path: &str| of(profile(ProfileType::Localhost, path), false).unwrap_err().chain();
        assert!(other("/dev/zero").contains("it is not a regular file"));
        let large = directory.path().join("large.json");
        File::create(&large).unwrap().set_len(SECCOMP_PROFILE_BYTES_MAX + 1).unwrap();
        assert!(other(&large.to_string_lossy()).contains("it is larger than"));
    }
}
