//! Seccomp profiles.
//!
//! Which system calls a container may make.
//!
//! Whoever asks for something that cannot be enforced here gets no container, and the reason. It would otherwise run unprotected.

use std::fs::File;
use std::io::Read;

use proto::cri::LinuxContainerSecurityContext as Security;
use proto::cri::security_profile::ProfileType;
use rustix::fs::{Mode, OFlags};
use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::limits::SECCOMP_PROFILE_BYTES_MAX;
use crate::seccomp::{Filter, Profile, default_profile};

/// The section `linux.seccomp` for a container with these capabilities; `None` for one without limits, as all privileged ones are.
pub fn document(security: &Security, capabilities: &[String]) -> Result<Option<Value>> {
    let wish = security.seccomp.as_ref().filter(|_| !security.privileged);
    let profile = match wish.map(|wish| (wish.profile_type(), wish.localhost_ref.as_str())) {
        None | Some((ProfileType::Unconfined, _)) => return Ok(None),
        Some((ProfileType::RuntimeDefault, _)) => default_profile(capabilities),
        Some((ProfileType::Localhost, path)) => read(path.strip_prefix("localhost/").unwrap_or(path))?,
    };
    // What cannot be compiled is said now, and not when the program begins.
    Filter::of(&profile)?;
    Ok(Some(json!(profile)))
}

fn read(path: &str) -> Result<Profile> {
    let failed = |error| Error::file("cannot load seccomp profile", path)(error);
    // A pipe would be waited for.
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let file = rustix::fs::open(path, flags, Mode::empty()).map_err(|error| failed(error.into()))?;
    let file = File::from(file);
    if !file.metadata().map_err(failed)?.is_file() {
        return Err(Error::Invalid(format!("cannot load seccomp profile {path}: it is no file")));
    }
    let mut text = Vec::new();
    file.take(SECCOMP_PROFILE_BYTES_MAX + 1).read_to_end(&mut text).map_err(failed)?;
    if text.len() as u64 > SECCOMP_PROFILE_BYTES_MAX {
        let why = format!(
            "cannot load seccomp profile {path}: it is larger than {SECCOMP_PROFILE_BYTES_MAX} bytes"
        );
        return Err(Error::Invalid(why));
    }
    serde_json::from_slice(&text).map_err(Error::parse(format!("seccomp profile {path:?}")))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use proto::cri::SecurityProfile;

    use super::*;

    fn profile(kind: ProfileType, name: &str) -> Option<SecurityProfile> {
        Some(SecurityProfile { profile_type: kind.into(), localhost_ref: name.into() })
    }

    #[test]
    fn system_calls_are_limited_as_asked() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("audit.json");
        fs::write(&file, r#"{"defaultAction": "SCMP_ACT_LOG"}"#).unwrap();
        let file = file.to_string_lossy().into_owned();
        let of = |seccomp, privileged| {
            let security = Security { seccomp, privileged, ..Security::default() };
            document(&security, &[]).map(|found| found.map(|p| p["defaultAction"].clone()))
        };
        let default = profile(ProfileType::RuntimeDefault, "");
        assert_eq!(of(default.clone(), false).unwrap(), Some(json!("SCMP_ACT_ERRNO")));
        assert_eq!(of(default, true).unwrap(), None);
        assert_eq!(of(profile(ProfileType::Unconfined, ""), false).unwrap(), None);
        assert_eq!(of(profile(ProfileType::Localhost, &file), false).unwrap(), Some(json!("SCMP_ACT_LOG")));
        let missing = of(profile(ProfileType::Localhost, "/none.json"), false).unwrap_err().chain();
        assert!(missing.contains("seccomp profile /none.json"), "{missing}");
        let other = |path: &str| of(profile(ProfileType::Localhost, path), false).unwrap_err().chain();
        assert!(other("/dev/zero").contains("it is no file"));
        let large = directory.path().join("large.json");
        File::create(&large).unwrap().set_len(SECCOMP_PROFILE_BYTES_MAX + 1).unwrap();
        assert!(other(&large.to_string_lossy()).contains("it is larger than"));
    }
}
