//! Resolves a container's user and groups, using the image's `/etc/passwd` and `/etc/group`.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use proto::cri::{LinuxContainerSecurityContext, SupplementalGroupsPolicy};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::limits::{PASSWD_BYTES_MAX, PASSWD_PATH_STEPS_MAX, USER_ID_MAX};

/// A resolved identity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The user ID.
    pub uid: u32,
    /// The primary group ID.
    pub gid: u32,
    /// The supplementary group IDs.
    pub groups: Vec<u32>,
    /// The home directory, or empty if the user is not in the image's `/etc/passwd`.
    pub home: String,
}

/// A user or group, as specified by an image or a CRI request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Account<'a> {
    /// A numeric ID, not yet range-checked.
    Id(i64),
    /// A name, to be looked up in the image.
    Name(&'a str),
}

impl<'a> Account<'a> {
    /// Parses an image's `USER` into user and group. Shared by the `runAsNonRoot` check and container
    /// creation, so that they agree.
    pub fn of_image(text: &'a str) -> (Self, Option<Self>) {
        let (user, group) = text.split_once(':').unwrap_or((text, ""));
        (Self::parse(user).unwrap_or(Self::Id(0)), Self::parse(group))
    }

    fn parse(text: &'a str) -> Option<Self> {
        (!text.is_empty()).then(|| text.parse().map_or(Self::Name(text), Self::Id))
    }

    /// Returns the fields of this account's line in `/etc/passwd` or `/etc/group`.
    fn entry(self, file: &str) -> Option<Vec<&str>> {
        entries(file).find(|fields| match self {
            Self::Id(id) => number(fields, 2) == Some(id),
            Self::Name(name) => fields.first() == Some(&name),
        })
    }

    /// Returns the numeric user or group ID. `entry` is the account's line in the passwd or group file, and
    /// `file` names that file in error messages.
    fn id(self, entry: &[&str], file: &str) -> Result<u32> {
        match self {
            Self::Id(id) => validate_ids(id),
            Self::Name(name) => validate_ids(
                number(entry, 2)
                    .ok_or_else(|| Error::Invalid(format!("the image has no {name:?} in {file}")))?,
            ),
        }
    }
}

/// The contents of an image's `/etc/passwd` and `/etc/group`.
#[derive(Clone, Debug, Default)]
pub struct Accounts {
    passwd: String,
    group: String,
}

impl Accounts {
    /// Reads both files from an image's layers, which are listed topmost first.
    pub fn read(layers: &[PathBuf]) -> Self {
        Self { passwd: read(layers, "etc/passwd"), group: read(layers, "etc/group") }
    }

    /// Resolves the user with Kubernetes' precedence: the requested IDs, then the requested username, then
    /// the image's `USER`.
    pub fn resolve(&self, security: &LinuxContainerSecurityContext, image_user: &str) -> Result<User> {
        let (of_image, image_group) = Account::of_image(image_user);
        let requested = security.run_as_user.as_ref().map(|id| Account::Id(id.value));
        let wanted = requested.or_else(|| Account::parse(&security.run_as_username)).unwrap_or(of_image);
        let entry = wanted.entry(&self.passwd).unwrap_or_default();
        let uid = wanted.id(&entry, "/etc/passwd")?;
        // The kubelet passes the image's user without its group, so the image's group still applies.
        let requested = security.run_as_group.as_ref().map(|id| Account::Id(id.value));
        let group = requested.or(image_group.filter(|_| wanted == of_image));
        let group = group.unwrap_or(Account::Id(number(&entry, 3).unwrap_or(0)));
        let gid = group.id(&group.entry(&self.group).unwrap_or_default(), "/etc/group")?;
        let is_strict = security.supplemental_groups_policy == SupplementalGroupsPolicy::Strict as i32;
        let listed =
            entry.first().filter(|_| !is_strict).map_or_else(Vec::new, |login| self.groups_of(login));
        let all = listed.iter().chain(&security.supplemental_groups);
        let mut groups = all.map(|id| validate_ids(*id)).collect::<Result<Vec<_>>>()?;
        // Also add the primary group as a supplementary group. Otherwise a process could leave the group by
        // running a setgid binary, and bypass permissions that deny access to that group (CVE-2023-25173).
        groups.push(gid);
        groups.sort_unstable();
        groups.dedup();
        Ok(User { uid, gid, groups, home: entry.get(5).copied().unwrap_or_default().to_string() })
    }

    fn groups_of(&self, login: &str) -> Vec<i64> {
        // As in containerd, the group that is named after the user is not a supplementary group.
        let lines = entries(&self.group).filter(|fields| fields.first() != Some(&login));
        let member =
            |fields: &Vec<&str>| fields.get(3).is_some_and(|list| list.split(',').any(|name| name == login));
        lines.filter(member).filter_map(|fields| number(&fields, 2)).collect()
    }
}

/// Returns the home directory of `uid` in the contents of `/etc/passwd`, or `/` if it has none.
pub fn home_of(uid: u32, passwd: &str) -> &str {
    let home = Account::Id(uid.into()).entry(passwd).and_then(|fields| fields.get(5).copied());
    home.filter(|home| !home.is_empty() && !home.contains('\0')).unwrap_or("/")
}

/// Splits `/etc/passwd` or `/etc/group` into fields. Like glibc, skips comments and indentation.
fn entries(file: &str) -> impl Iterator<Item = Vec<&str>> {
    file.lines().map(str::trim).filter(|line| !line.starts_with('#')).map(|line| line.split(':').collect())
}

fn number(fields: &[&str], position: usize) -> Option<i64> {
    fields.get(position)?.parse().ok()
}

/// Validates the range of every container UID and GID. The kernel treats 4294967295 as "no change", which
/// would leave the process as root.
fn validate_ids(id: i64) -> Result<u32> {
    let valid = u32::try_from(id).ok().filter(|id| *id <= USER_ID_MAX);
    valid.ok_or_else(|| {
        Error::Invalid(format!("user and group ids must be between 0 and {USER_ID_MAX}, not {id}"))
    })
}

/// Reads a file from the merged view of the layers.
fn read(layers: &[PathBuf], path: &str) -> String {
    find(layers, path).and_then(|path| File::open(path).ok()).map_or_else(String::new, |file| {
        let mut bytes = Vec::new();
        // The entries in a partially read file are still valid.
        let _ = file.take(PASSWD_BYTES_MAX).read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

/// Resolves a path to a regular file using overlayfs semantics. Symlinks are resolved in user space, so they
/// cannot escape the image.
fn find(layers: &[PathBuf], path: &str) -> Option<PathBuf> {
    // A stack with one entry per directory entered, starting at the root. Each entry lists the layer
    // directories merged at that level.
    let mut entered = vec![layers.to_vec()];
    let mut remaining: Vec<String> = path.rsplit('/').map(String::from).collect();
    for _ in 0..PASSWD_PATH_STEPS_MAX {
        let name = remaining.pop()?;
        if name == ".." && entered.len() > 1 {
            entered.pop();
        }
        if matches!(name.as_str(), "" | "." | "..") {
            continue;
        }
        let paths = entered.last()?.iter().map(|directory| directory.join(&name));
        let found: Vec<_> =
            paths.filter_map(|path| Some((path.symlink_metadata().ok()?.file_type(), path))).collect();
        let (kind, top) = found.first()?;
        if kind.is_symlink() {
            let target = top.read_link().ok()?;
            if target.is_absolute() {
                entered.truncate(1);
            }
            remaining.extend(target.to_str()?.rsplit('/').map(String::from));
        } else if kind.is_dir() {
            let visible = found.iter().position(|(_, path)| is_opaque(path)).map_or(found.len(), |at| at + 1);
            entered.push(
                found
                    .into_iter()
                    .take(visible)
                    .map_while(|(kind, path)| kind.is_dir().then_some(path))
                    .collect(),
            );
        } else {
            return (kind.is_file() && remaining.is_empty()).then(|| top.clone());
        }
    }
    None
}

fn is_opaque(directory: &Path) -> bool {
    let mut value = [0_u8; 1];
    rustix::fs::lgetxattr(directory, "trusted.overlay.opaque", &mut value[..]).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::cri::Int64Value;

    fn accounts() -> Accounts {
        Accounts {
            passwd: "root:x:0:0::/root:/bin/sh\napp:x:1000:1001::/home/app:/bin/sh\n".into(),
            group: "root:x:0:\napp:x:1001:\nwheel:x:10:app,other\n".into(),
        }
    }

    fn resolve(security: LinuxContainerSecurityContext, image: &str) -> Result<User> {
        accounts().resolve(&security, image)
    }

    #[test]
    fn image_users_are_looked_up_in_the_image() {
        let user = resolve(Default::default(), "app").unwrap();
        assert_eq!(user, User { uid: 1000, gid: 1001, groups: vec![10, 1001], home: "/home/app".into() });
        assert_eq!(resolve(Default::default(), "app:wheel").unwrap().gid, 10);
        assert_eq!(resolve(Default::default(), "").unwrap().uid, 0);
        assert_eq!(
            resolve(Default::default(), "4711").unwrap(),
            User { uid: 4711, groups: vec![0], ..User::default() }
        );
        assert!(resolve(Default::default(), "nobody-here").is_err());
    }

    #[test]
    fn out_of_range_ids_are_rejected_from_any_source() {
        let accounts = Accounts {
            passwd: "uid:x:4294967295:1::/:\ngid:x:5:4294967295::/:\nmember:x:6:6::/:\n-1:x:0:0::/:\n".into(),
            group: "big:x:4294967295:member\n".into(),
        };
        let none = LinuxContainerSecurityContext::default();
        for user in
            ["4294967295", "4294967296", "2147483648", "-1", "7:4294967295", "7:big", "uid", "5", "member"]
        {
            let refused = accounts.resolve(&none, user).unwrap_err().to_string();
            assert!(refused.contains("must be between"), "{user}: {refused}");
        }
        let value = Some(Int64Value { value: u32::MAX.into() });
        for security in [
            LinuxContainerSecurityContext { run_as_user: value, ..none.clone() },
            LinuxContainerSecurityContext { run_as_group: value, ..none.clone() },
            LinuxContainerSecurityContext { supplemental_groups: vec![u32::MAX.into()], ..none.clone() },
        ] {
            assert!(accounts.resolve(&security, "7").is_err());
        }
        assert_eq!(accounts.resolve(&none, "2147483647").unwrap().uid, USER_ID_MAX);
        for root in ["", "0", "+0", "00", "-0", ":5"] {
            assert_eq!(Account::of_image(root).0, Account::Id(0), "{root}");
        }
    }

    #[test]
    fn the_image_group_applies_with_the_image_user() {
        let run_as = |value| LinuxContainerSecurityContext {
            run_as_user: Some(Int64Value { value }),
            ..Default::default()
        };
        assert_eq!(resolve(run_as(7), "7:8").unwrap().gid, 8);
        assert_eq!(resolve(run_as(9), "7:8").unwrap().gid, 0);
    }

    #[test]
    fn links_are_resolved_across_layers_and_stay_in_the_image() {
        let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let layers = directories.each_ref().map(|directory| directory.path().to_path_buf());
        std::fs::create_dir(layers[1].join("store")).unwrap();
        std::fs::write(layers[1].join("store/file"), "text").unwrap();
        for (name, target, expected) in [
            ("absolute", "/store/file", "text"),
            ("relative", "../../store/../absolute", "text"),
            ("host", "../../../../../etc/passwd", ""),
            ("loop", "loop", ""),
        ] {
            std::os::unix::fs::symlink(target, layers[0].join(name)).unwrap();
            assert_eq!(read(&layers, name), expected, "{name}");
        }
        std::fs::write(layers[0].join("store"), "hides the directory").unwrap();
        assert_eq!(read(&layers, "absolute"), "");
    }

    #[test]
    fn the_pod_overrides_the_image() {
        let security = LinuxContainerSecurityContext {
            run_as_user: Some(Int64Value { value: 1000 }),
            run_as_group: Some(Int64Value { value: 7 }),
            supplemental_groups: vec![42],
            supplemental_groups_policy: SupplementalGroupsPolicy::Strict as i32,
            ..Default::default()
        };
        let user = resolve(security, "root").unwrap();
        assert_eq!((user.uid, user.gid, user.groups), (1000, 7, vec![7, 42]));
    }

    #[test]
    fn comments_and_the_group_named_after_the_user_grant_nothing() {
        let group = "#wheel:x:10:app\napp:x:11:app\n  audio:x:12:app \n".into();
        let user = Accounts { group, ..accounts() }.resolve(&Default::default(), "app").unwrap();
        assert_eq!(user.groups, [12, 1001]);
    }

    #[test]
    fn a_user_is_found_at_the_end_of_a_large_file() {
        let layer = tempfile::tempdir().unwrap();
        std::fs::create_dir(layer.path().join("etc")).unwrap();
        std::fs::write(layer.path().join("etc/passwd"), "#".repeat(9 << 20) + "\napp:x:7:7").unwrap();
        assert_eq!(
            Accounts::read(&[layer.path().into()]).resolve(&Default::default(), "app").unwrap().uid,
            7
        );
    }
}
