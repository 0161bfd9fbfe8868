//! Applies AppArmor profiles and SELinux labels. A process sets the label for its next exec through `/proc`,
//! and its children inherit the setting. Used for both init and exec processes.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::Path;

use libcontainer::oci_spec::runtime::Process;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::error::{Error, Result};

/// A pending label change, with the `/proc` handle needed to apply it.
#[derive(Debug)]
pub struct Transition {
    apparmor_profile: Option<String>,
    selinux_label: Option<String>,
    /// The host's `/proc`. The container's is untrusted, because its image and volumes control it.
    procfs: OwnedFd,
}

impl Transition {
    /// Opens the host's `/proc` while it is still mounted at `procfs`. Returns `None` if no label is
    /// requested.
    pub fn open(process: &Process, procfs: &Path) -> Result<Option<Self>> {
        let (apparmor_profile, selinux_label) =
            (process.apparmor_profile().clone(), process.selinux_label().clone());
        if apparmor_profile.is_none() && selinux_label.is_none() {
            return Ok(None);
        }
        let procfs = File::open(procfs).map_err(Error::file("opening", procfs))?.into();
        Ok(Some(Self { apparmor_profile, selinux_label, procfs }))
    }

    /// Sets the labels for the next exec. On failure, the command must not be run.
    pub fn request(&self) -> Result<()> {
        if let Some(profile) = &self.apparmor_profile {
            let text = format!("exec {profile}");
            let written = match self.write("apparmor/exec", &text) {
                // Kernels before 5.8 have one file for all security modules.
                Err(Errno::NOENT) => self.write("exec", &text),
                written => written,
            };
            written.map_err(|error| refused("AppArmor profile", profile, error))?;
        }
        if let Some(label) = &self.selinux_label {
            // The command's new keyring needs the same label.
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
    Error::Shim(format!("the kernel rejected the {what} {name:?}: {error}"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::{Value, json};

    use super::*;

    /// Applies a process's labels to a fake `/proc` that has only these attribute files, and returns their
    /// contents.
    fn written(mut process: Value, attributes: &[&str]) -> Result<Vec<String>> {
        let procfs = tempfile::tempdir().unwrap();
        let path = |attribute: &str| procfs.path().join("thread-self/attr").join(attribute);
        fs::create_dir_all(path("apparmor")).unwrap();
        attributes.iter().for_each(|attribute| fs::write(path(attribute), "").unwrap());
        (process["cwd"], process["user"]) = (json!("/"), json!({}));
        let process = serde_json::from_value(process).unwrap();
        Transition::open(&process, procfs.path())?.as_ref().map_or(Ok(()), Transition::request)?;
        Ok(attributes.iter().map(|attribute| fs::read_to_string(path(attribute)).unwrap()).collect())
    }

    #[test]
    fn exec_labels_are_written_to_procfs() {
        let (profile, label) = (json!({"apparmorProfile": "web"}), json!({"selinuxLabel": "u:r:t:s0"}));
        assert_eq!(written(profile.clone(), &["apparmor/exec", "exec"]).unwrap(), ["exec web", ""]);
        assert_eq!(written(profile.clone(), &["exec"]).unwrap(), ["exec web"]);
        assert_eq!(written(label.clone(), &["exec", "keycreate"]).unwrap(), ["u:r:t:s0"; 2]);
        assert_eq!(written(json!({}), &["exec"]).unwrap(), [""]);
        assert!(written(profile, &[]).unwrap_err().chain().contains("rejected the AppArmor profile \"web\""));
        assert!(written(label, &[]).unwrap_err().chain().contains("rejected the SELinux label"));
    }
}
