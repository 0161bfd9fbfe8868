//! Selects a container's AppArmor profile.
//!
//! | requested profile | AppArmor disabled | AppArmor enabled |
//! |---|---|---|
//! | unset | none | the default profile, if it could be loaded |
//! | `RuntimeDefault` | error | the default profile, or an error |
//! | `Localhost` | error | that profile if it is loaded, or an error |
//! | `Unconfined` | none | none |
//!
//! A privileged container gets an AppArmor profile only if it explicitly requests one.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use proto::cri::LinuxContainerSecurityContext as Security;
use proto::cri::security_profile::ProfileType;

use crate::error::{Error, Result};

/// Name of the default profile.
const DEFAULT: &str = "kontiki-default";
/// The source of the default profile.
const DEFAULT_TEXT: &str = include_str!("data/kontiki-default");
/// The standard paths of the profile compiler. A service's `PATH` often includes neither directory.
const PARSERS: [&str; 2] = ["/usr/sbin/apparmor_parser", "/sbin/apparmor_parser"];
/// The kernel's list of loaded profiles, one per line.
const LOADED: &str = "/sys/kernel/security/apparmor/profiles";

/// The level of AppArmor support on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppArmor {
    /// AppArmor is not enabled in the kernel.
    Disabled,
    /// Localhost profiles work, but the default profile failed to load with this error.
    WithoutDefault(String),
    /// The default profile was loaded.
    Enabled,
}

impl AppArmor {
    /// Detects kernel support and loads the default profile, replacing any earlier version. Blocks the
    /// calling thread.
    pub fn set_up() -> Self {
        let enabled = fs::read_to_string("/sys/module/apparmor/parameters/enabled").unwrap_or_default();
        if !enabled.starts_with('Y') {
            return Self::Disabled;
        }
        match load_default() {
            Ok(()) => Self::Enabled,
            Err(error) => {
                let error = error.chain();
                tracing::warn!(
                    error,
                    "containers that do not specify an AppArmor profile will run unconfined"
                );
                Self::WithoutDefault(error)
            }
        }
    }

    /// Returns a container's profile after ensuring that it is loaded. Blocks the calling thread.
    pub fn prepare(&self, security: &Security) -> Result<Option<String>> {
        let Some(name) = self.profile(security)? else { return Ok(None) };
        // If the list is unreadable, the kernel still rejects an unknown profile, with a less helpful error.
        let is_missing = fs::read_to_string(LOADED).is_ok_and(|list| !names(&list).contains(name.as_str()));
        match (is_missing, name == DEFAULT) {
            (false, _) => {}
            // Reload the default profile if it is missing: `aa-remove-unknown` unloads every profile that has
            // no file in `/etc`.
            (true, true) => load_default()?,
            (true, false) => return Err(Error::Invalid(format!("apparmor profile not found {name}"))),
        }
        Ok(Some(name))
    }

    fn profile(&self, security: &Security) -> Result<Option<String>> {
        let requested = security
            .apparmor
            .as_ref()
            .map(|requested| (requested.profile_type(), requested.localhost_ref.as_str()));
        let refuse = |why: &str| Err(Error::Invalid(why.to_string()));
        match (requested, self) {
            (Some((ProfileType::Unconfined, _)), _) | (None, Self::Disabled | Self::WithoutDefault(_)) => {
                Ok(None)
            }
            (Some(_), Self::Disabled) => refuse("apparmor is not supported by the kernel of this node"),
            (Some((ProfileType::Localhost, name)), _) => {
                match name.strip_prefix("localhost/").unwrap_or(name) {
                    "" => refuse("an AppArmor profile of type Localhost needs a name"),
                    name => Ok(Some(name.to_string())),
                }
            }
            (None | Some((ProfileType::RuntimeDefault, _)), _) if security.privileged => Ok(None),
            (Some((ProfileType::RuntimeDefault, _)), Self::WithoutDefault(why)) => {
                refuse(&format!("the default AppArmor profile is not loaded on this node: {why}"))
            }
            (None | Some((ProfileType::RuntimeDefault, _)), Self::Enabled) => Ok(Some(DEFAULT.to_string())),
        }
    }
}

/// Extracts the profile names from lines such as `web (enforce)`.
fn names(list: &str) -> BTreeSet<&str> {
    list.lines().filter_map(|line| Some(line.rsplit_once(" (")?.0)).collect()
}

fn load_default() -> Result<()> {
    let parser = PARSERS.into_iter().map(Path::new).find(|path| path.exists());
    let missing = || Error::State("apparmor_parser is not installed (package apparmor)".into());
    parse(parser.ok_or_else(missing)?, "--replace", DEFAULT_TEXT)
}

/// Runs `apparmor_parser` with `action` on a profile.
fn parse(parser: &Path, action: &str, profile: &str) -> Result<()> {
    let mut child = Command::new(parser)
        .args(["--skip-cache", action])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(Error::file("starting", parser))?;
    let written = child.stdin.take().map_or(Ok(()), |mut input| input.write_all(profile.as_bytes()));
    let output = child.wait_with_output().map_err(Error::file("waiting for", parser))?;
    if !output.status.success() {
        let output_text = String::from_utf8_lossy(&output.stderr);
        return Err(Error::State(format!("apparmor_parser failed: {}", output_text.trim())));
    }
    written.map_err(Error::file("writing to", parser))
}

#[cfg(test)]
mod tests {
    use proto::cri::SecurityProfile;

    use super::*;

    #[test]
    fn a_container_gets_its_requested_profile_or_is_rejected() {
        use ProfileType::{Localhost, RuntimeDefault, Unconfined};
        let nodes = [AppArmor::Disabled, AppArmor::WithoutDefault("no parser".into()), AppArmor::Enabled];
        for (requested, privileged, expected) in [
            (None, false, ["none", "none", DEFAULT]),
            (None, true, ["none", "none", "none"]),
            (Some((RuntimeDefault, "")), false, ["refused", "refused", DEFAULT]),
            (Some((RuntimeDefault, "")), true, ["refused", "none", "none"]),
            (Some((Localhost, "localhost/web")), false, ["refused", "web", "web"]),
            (Some((Localhost, "web")), true, ["refused", "web", "web"]),
            (Some((Localhost, "")), false, ["refused", "refused", "refused"]),
            (Some((Unconfined, "")), false, ["none", "none", "none"]),
        ] {
            let apparmor = requested.map(|(kind, name)| SecurityProfile {
                profile_type: kind.into(),
                localhost_ref: name.into(),
            });
            let security = Security { apparmor, privileged, ..Security::default() };
            let found = nodes.each_ref().map(|node| match node.profile(&security) {
                Ok(name) => name.unwrap_or_else(|| "none".into()),
                Err(_) => "refused".into(),
            });
            assert_eq!(found, expected, "{requested:?} {privileged}");
        }
    }

    #[test]
    fn loaded_profiles_are_known_by_their_whole_names() {
        let list = "web (enforce)\n/usr/bin/a (b) c (complain)\n";
        assert_eq!(names(list), ["web", "/usr/bin/a (b) c"].into());
    }

    #[test]
    fn the_default_profile_compiles() {
        assert!(DEFAULT_TEXT.contains(&format!("\nprofile {DEFAULT} ")));
        let Some(parser) = test_support::program("apparmor_parser") else {
            test_support::skip("apparmor_parser");
            return;
        };
        parse(&parser, "--skip-kernel-load", DEFAULT_TEXT).unwrap();
        let wrong = parse(&parser, "--skip-kernel-load", "profile a { nonsense }").unwrap_err();
        assert!(wrong.chain().contains("syntax error"), "{wrong}");
    }
}
