//! The administrator's kubeconfig on a server. It belongs to the user who ran `sudo kontiki install`.

use std::{
    fs,
    os::unix::fs::{lchown, symlink},
    path::{Path, PathBuf},
    time::Duration,
};

use apiserver::pki::Validity;
use async_recursion::async_recursion as boxed;
use client::error::chain;
use nix::unistd::{Uid, User};
use operations::{
    files::{failed, write_private},
    pki::Pki,
};
use tracing::warn;

use super::Error;
use crate::config::{Config, KUBECONFIG, Role};

/// The client certificate is reissued at this age, long before it expires.
const AGE_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// Interval between checks of whether the kubeconfig needs renewal. It is shorter than a CA rotation phase
/// (eleven seconds with multiple servers), so that no phase is missed.
const CHECK: Duration = Duration::from_secs(5);
/// Backoff after a failed renewal.
const RETRY: retry::Policy = retry::SLOW.up_to(Duration::from_secs(600));

/// Writes the kubeconfig and symlinks `~/.kube/config` to it, unless that file already exists. Returns the
/// paths of the kubeconfig and the symlink, if any.
#[boxed]
pub async fn write_kubeconfig(config: &Config) -> Result<Vec<PathBuf>, Error> {
    issue(config)?;
    let mut paths = vec![PathBuf::from(KUBECONFIG)];
    let Some(user) = user() else { return Ok(paths) };
    if !user.uid.is_root() {
        let given = lchown(KUBECONFIG, Some(user.uid.as_raw()), Some(user.gid.as_raw()));
        given.map_err(failed("change the owner of", KUBECONFIG))?;
        // Also link root's `~/.kube/config`, so that `sudo kubectl` works.
        by_id(0).as_ref().and_then(link_for);
    }
    paths.extend(link_for(&user));
    Ok(paths)
}

/// Links the user's `~/.kube/config` to the kubeconfig. Best effort: the home directory may be missing or
/// inaccessible to root.
fn link_for(user: &User) -> Option<PathBuf> {
    let chown = |path: &Path| lchown(path, Some(user.uid.as_raw()), Some(user.gid.as_raw()));
    let (dir, link) = (user.dir.join(".kube"), user.dir.join(".kube/config"));
    let _ = fs::create_dir(&dir).and_then(|()| chown(&dir));
    let _ = symlink(KUBECONFIG, &link).and_then(|()| chown(&link));
    is_ours(&link).then_some(link)
}

/// Recreates the kubeconfig if it is missing, and renews it before it expires and after a CA rotation. Never
/// returns.
#[boxed]
pub async fn renew_kubeconfig(config: Config) {
    let modified = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).ok();
    let keys = config.data_dir(Role::Server).join("pki");
    let ca = [keys.join("ca.crt"), keys.join("ca.key")];
    let mut backoff = RETRY.backoff();
    loop {
        let is_due = modified(Path::new(KUBECONFIG)).map_or(ca[0].exists(), |written| {
            fs::read_to_string(KUBECONFIG).is_ok_and(|text| is_stale(&text, client::clock::now()))
                || ca.iter().any(|file| modified(file) > Some(written))
        });
        if is_due && let Err(why) = issue(&config) {
            warn!(error = chain(&why), "cannot renew {KUBECONFIG}");
            backoff.wait().await;
        } else {
            backoff.reset();
        }
        tokio::time::sleep(CHECK).await;
    }
}

/// Whether the certificate in a kubeconfig is old, or was issued while the clock was ahead.
fn is_stale(kubeconfig: &str, now: jiff::Timestamp) -> bool {
    let context = api::kubeconfig::Context::parse(kubeconfig, Some("kontiki"), &|_| Ok(Vec::new()));
    let validity = context.ok().and_then(|context| Validity::of(&context.client_certificate?));
    validity.is_some_and(|validity| {
        !validity.contains(now) || now.as_second().abs_diff(validity.from_s) > AGE_MAX.as_secs()
    })
}

/// Removes the `~/.kube/config` symlinks of root, the sudo user and the kubeconfig's owner.
pub(super) fn remove_links() -> Result<(), Error> {
    use std::os::unix::fs::MetadataExt as _;
    let owner = fs::metadata(KUBECONFIG).ok().and_then(|file| by_id(file.uid()));
    for user in [user(), by_id(0), owner].into_iter().flatten() {
        let link = user.dir.join(".kube/config");
        if is_ours(&link) {
            crate::data_dir::remove(&link)?;
            // Succeeds only if the directory is empty.
            let _ = fs::remove_dir(user.dir.join(".kube"));
        }
    }
    Ok(())
}

/// Writes a new kubeconfig. It uses the loopback address, which remains valid if the machine's address
/// changes.
pub(crate) fn issue(config: &Config) -> Result<(), Error> {
    // The service and `kontiki rotate` may write the file concurrently.
    let _lock =
        fs::File::open(Path::new(KUBECONFIG).with_file_name("")).and_then(|dir| dir.lock().map(|()| dir));
    let server = ("kontiki".to_owned(), format!("https://127.0.0.1:{}", config.api_port()));
    let text = Pki::load(&config.data_dir(Role::Server).join("pki"))
        .and_then(|pki| pki.admin_kubeconfig(&[server]))?;
    Ok(write_private(Path::new(KUBECONFIG), text.as_bytes())?)
}

fn is_ours(link: &Path) -> bool {
    fs::read_link(link).is_ok_and(|target| target == Path::new(KUBECONFIG))
}

/// Returns the user who invoked sudo, or root if there is none.
fn user() -> Option<User> {
    by_id(std::env::var("SUDO_UID").ok().and_then(|id| id.parse().ok()).unwrap_or(0))
}

fn by_id(id: u32) -> Option<User> {
    User::from_uid(Uid::from_raw(id)).ok().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kubeconfig_is_reissued_when_it_is_old_or_from_the_future() {
        let server = ("kontiki".to_owned(), "https://127.0.0.1:6443".to_owned());
        let text = Pki::create().unwrap().admin_kubeconfig(&[server]).unwrap();
        let after = |hours| is_stale(&text, client::clock::now() + jiff::SignedDuration::from_hours(hours));
        assert_eq!([-2, 0, 29 * 24, 31 * 24].map(after), [true, false, false, true]);
    }
}
