//! Seccomp profiles.
//!
//! Selects and loads the profile that a container's security context requests.
//!
//! If the profile cannot be enforced, container creation fails with the reason, instead of running the
//! container unprotected.

use std::fs::File;
use std::io::Read;

use libcontainer::oci_spec::runtime::Capabilities;
use proto::cri::LinuxContainerSecurityContext as Security;
use proto::cri::security_profile::ProfileType;
use rustix::fs::{Mode, OFlags};

use crate::error::{Error, Result};
use crate::limits::SECCOMP_PROFILE_BYTES_MAX;
use crate::seccomp::{Filter, Profile, default_profile, profile};

/// Returns the `linux.seccomp` section for a container with these capabilities, or `None` if it is unconfined
/// or privileged.
pub fn document(security: &Security, capabilities: &Capabilities) -> Result<Option<Profile>> {
    let requested = security.seccomp.as_ref().filter(|_| !security.privileged);
    let profile =
        match requested.map(|requested| (requested.profile_type(), requested.localhost_ref.as_str())) {
            None | Some((ProfileType::Unconfined, _)) => return Ok(None),
            Some((ProfileType::RuntimeDefault, _)) => default_profile(capabilities),
            Some((ProfileType::Localhost, path)) => read(path.strip_prefix("localhost/").unwrap_or(path))?,
        };
    // Report compilation errors now instead of at container start.
    Filter::of(&profile)?;
    Ok(Some(profile))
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
    fn syscalls_are_filtered_as_requested() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("audit.json");
        fs::write(&file, r#"{"defaultAction": "SCMP_ACT_LOG"}"#).unwrap();
        let file = file.to_string_lossy().into_owned();
        let of = |seccomp, privileged| {
            let security = Security { seccomp, privileged, ..Security::default() };
            document(&security, &[].into()).map(|found| found.map(|p| json!(p.default_action())))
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
