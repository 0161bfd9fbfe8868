//! How a program gets its AppArmor profile and its SELinux label: a process tells the kernel what the next program that it or its children run is to
//! have. The first program of a container and every further one get them in this way.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use serde::Deserialize;

use crate::error::{Error, Result};

/// What an OCI process asks for.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Labels {
    apparmor_profile: Option<String>,
    selinux_label: Option<String>,
}

/// Labels, with the way to the kernel.
#[derive(Debug)]
pub struct Transition {
    labels: Labels,
    /// The host's `/proc`. That of a container is whatever its image and its volumes make of it.
    procfs: OwnedFd,
}

impl Labels {
    /// Opens the way while the host's `/proc` is still at this path. There is none if nothing is asked for.
    pub fn open(&self, procfs: &Path) -> Result<Option<Transition>> {
        if self.apparmor_profile.is_none() && self.selinux_label.is_none() {
            return Ok(None);
        }
        let procfs = File::open(procfs).map_err(Error::file("opening", procfs))?.into();
        Ok(Some(Transition { labels: self.clone(), procfs }))
    }
}

impl Transition {
    /// Tells the kernel. If it refuses, no program must run.
    pub fn request(&self) -> Result<()> {
        if let Some(profile) = &self.labels.apparmor_profile {
            let text = format!("exec {profile}");
            let written = match self.write("apparmor/exec", &text) {
                // Kernels before 5.8 have one file for all security modules.
                Err(Errno::NOENT) => self.write("exec", &text),
                written => written,
            };
            written.map_err(|error| refused("AppArmor profile", profile, error))?;
        }
        if let Some(label) = &self.labels.selinux_label {
            // The keyring that is made for the program must be its own, too.
            for attribute in ["keycreate", "exec"] {
                self.write(attribute, label).map_err(|error| refused("SELinux label", label, error))?;
            }
        }
        Ok(())
    }

    fn write(&self, attribute: &str, text: &str) -> rustix::io::Result<()> {
        let (path, flags) = (format!("thread-self/attr/{attribute}"), OFlags::WRONLY | OFlags::CLOEXEC);
        let file = rustix::fs::openat(&self.procfs, path, flags, Mode::empty())?;
        rustix::io::write(file, text.as_bytes()).map(|_| ())
    }
}

fn refused(what: &str, name: &str, error: Errno) -> Error {
    Error::Shim(format!("the kernel refuses the {what} {name:?}: {error}"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::{Value, json};

    use super::*;

    /// What is in these files of a `/proc` that has no others, after a process has asked.
    fn written(process: Value, attributes: &[&str]) -> Result<Vec<String>> {
        let procfs = tempfile::tempdir().unwrap();
        let path = |attribute: &str| procfs.path().join("thread-self/attr").join(attribute);
        fs::create_dir_all(path("apparmor")).unwrap();
        attributes.iter().for_each(|attribute| fs::write(path(attribute), "").unwrap());
        let labels: Labels = serde_json::from_value(process).unwrap();
        labels.open(procfs.path())?.as_ref().map_or(Ok(()), Transition::request)?;
        Ok(attributes.iter().map(|attribute| fs::read_to_string(path(attribute)).unwrap()).collect())
    }

    #[test]
    fn the_kernel_is_told_what_the_next_program_has() {
        let (profile, label) = (json!({"apparmorProfile": "web"}), json!({"selinuxLabel": "u:r:t:s0"}));
        assert_eq!(written(profile.clone(), &["apparmor/exec", "exec"]).unwrap(), ["exec web", ""]);
        assert_eq!(written(profile.clone(), &["exec"]).unwrap(), ["exec web"]);
        assert_eq!(written(label.clone(), &["exec", "keycreate"]).unwrap(), ["u:r:t:s0"; 2]);
        assert_eq!(written(json!({}), &["exec"]).unwrap(), [""]);
        assert!(written(profile, &[]).unwrap_err().chain().contains("refuses the AppArmor profile \"web\""));
        assert!(written(label, &[]).unwrap_err().chain().contains("refuses the SELinux label"));
    }
}
