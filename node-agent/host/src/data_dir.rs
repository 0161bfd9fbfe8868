//! Tracks which files in a data directory belong to Kontiki (invariant D1).
//!
//! A data directory may be a symlink or a mount point, and may also contain the operator's files. Kontiki
//! owns only a fixed set of file names there, and only after a server or agent has claimed the directory.
//! Claiming fails if any of those names is already in use.

use std::{
    fs,
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use kontiki::FileError;
use operations::{
    backup,
    files::{self, failed},
    pki::Pki,
};

use crate::{
    config::{Config, Role, SERVER_USER},
    service::settings,
};

/// The marker file that identifies a directory as an agent's data directory.
const CLAIM: &str = ".kontiki-agent";
/// Lists the archives that `kontiki up --image` created in `images`. The other files there are the
/// operator's.
const IMPORTED: &str = "imported-images";
/// Matches the temporary files left by a crash during an atomic write.
const TEMPORARY: &str = ".*.kontiki.tmp";
/// Subdirectories of `agent` that the operator populates, possibly before installation.
const SUPPLIED: [&str; 2] = ["manifests", "seccomp"];
/// The directory of local persistent volumes, relative to the agent's data directory, and its trash and
/// metadata subdirectories.
const VOLUMES: &str = "agent/volumes";
const TRASH: &str = ".trash";
const RECORDS: &str = ".records";
/// Name patterns for provisioned volumes and for copies left by an interrupted backup or restore.
const VOLUME_NAMES: [&str; 4] = ["pvc-*", ".clone-pvc-*", ".staged-pvc-*", ".staging-pvc-*"];
/// The files that an agent creates in `pki`.
const AGENT_KEYS: [&str; 6] =
    ["ca.crt", "client.crt", "client.spare", "server.crt", "server.key", "client.key"];

/// Files and directories that an agent creates. `*` is a wildcard.
const AGENT_NAMES: &[&str] = &[
    TEMPORARY,
    "address.json",
    "agent",
    "agent.lock",
    "cluster-id",
    settings::FILE,
    settings::MARKER,
    "clusterset-wireguard.key",
    "dns",
    IMPORTED,
    "importing",
    "ingress.sock",
    "joined.json",
    "left",
    "machine.json",
    "no-network-policies",
    "options.json",
    "pki",
    "run",
    "runtime",
    "start-reserve",
    "wireguard.key",
    CLAIM,
];
/// Files and directories that a server creates.
const SERVER_NAMES: &[&str] = &[
    TEMPORARY,
    "address.json",
    "audit",
    "backup-state",
    "backups",
    "charts",
    settings::FILE,
    settings::MARKER,
    "config.yaml",
    "disk-reserve",
    "endpoint.json",
    "joined.json",
    "left",
    operations::lineage::FILE,
    "machine.json",
    "recovering",
    "restoring",
    "s3-credentials",
    "start-reserve",
    "store",
    "store-before-*",
    "tls",
    "pki",
];

/// An error from claiming or clearing a data directory.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{0} exists, but the agent needs that path: move it, or choose another --agent-data-dir")]
    NameTaken(PathBuf),
    #[error("{0} is still mounted: unmount it, and run this again")]
    Mounted(PathBuf),
}

/// Whether the server or agent, as selected by `role`, has used this directory, or a backup was restored to
/// it.
pub(crate) fn is_claimed(dir: &Path, role: Role) -> bool {
    let has = |names: &[&str]| names.iter().all(|name| dir.join(name).exists());
    match role {
        Role::Server => {
            fs::metadata(dir).is_ok_and(|dir| dir.uid() == SERVER_USER)
                || has(&["pki/ca.key", "pki/store-ca.key"])
                || operations::lineage::store_layout(dir).raft().exists()
        }
        // A manually started agent does not write the `.kontiki-agent` marker file, so also look for the
        // other files that it creates.
        Role::Agent => {
            has(&[CLAIM]) || has(&["joined.json", "pki/client.key"]) || has(&["runtime", "agent/format"])
        }
    }
}

/// Marks the agent's data directory as in use by Kontiki, creating the directory if necessary.
pub(crate) fn claim_for_agent(config: &Config) -> Result<(), Error> {
    let dir = config.data_dir(Role::Agent);
    if is_claimed(&dir, Role::Agent) {
        return Ok(());
    }
    let is_taken = |path: &PathBuf| path.extension() != Some("tmp".as_ref()) && holds_files(path);
    if let Some(taken) = reserved_paths(config, Role::Agent)?.into_iter().find(is_taken) {
        return Err(Error::NameTaken(taken));
    }
    // The server's data directory may share these parents, so the server's user must be able to traverse
    // them.
    create_public_parents(&dir)?;
    Ok(files::write_private(&dir.join(CLAIM), b"")?)
}

/// Creates the missing parents of a path with mode 0755, regardless of the umask.
pub(crate) fn create_public_parents(path: &Path) -> Result<(), FileError> {
    let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
    let missing: Vec<&Path> = path.ancestors().skip(1).take_while(is_missing).collect();
    missing.into_iter().rev().try_for_each(create_public_dir)
}

/// Creates a directory with mode 0755, regardless of the umask.
pub(crate) fn create_public_dir(dir: &Path) -> Result<(), FileError> {
    fs::create_dir_all(dir).map_err(failed("create directory", dir))?;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).map_err(failed("change the mode of", dir))
}

/// Returns whether [`remove`] could delete any files. Empty directories, such as those on a newly mounted
/// disk, do not count.
fn holds_files(path: &Path) -> bool {
    removable_entries(path).ok().is_none_or(|entries| entries.iter().any(|entry| holds_files(entry)))
}

/// The entries of a directory, except [`SUPPLIED`] ones.
fn removable_entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    let is_supplied =
        |path: &PathBuf| dir.ends_with("agent") && SUPPLIED.iter().any(|name| path.ends_with(name));
    Ok(entries.iter().map(fs::DirEntry::path).filter(|path| !is_supplied(path)).collect())
}

/// Records that Kontiki is about to create the archive `name` in the directory `images`.
pub(crate) fn record_import(images: &Path, name: &Path) -> Result<(), FileError> {
    if images.join(name).exists() {
        return Ok(());
    }
    let path = images.with_file_name(IMPORTED);
    let list = fs::File::options().create(true).append(true).open(&path);
    list.and_then(|mut list| writeln!(list, "{}", name.display())).map_err(failed("write", path))
}

/// The local persistent volumes that clearing an agent's directory would delete, including those in the
/// trash.
pub(crate) fn volumes(agent_dir: &Path) -> Result<Vec<PathBuf>, FileError> {
    let (dir, mut found) = (agent_dir.join(VOLUMES), Vec::new());
    for parent in [dir.clone(), dir.join(TRASH)] {
        match removable_entries(&parent) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => {}
            entries => found.extend(entries.map_err(failed("read", parent))?),
        }
    }
    found.retain(|path| {
        let name = path.file_name().unwrap_or_default();
        VOLUME_NAMES.iter().any(|pattern| matches(&name.to_string_lossy(), pattern))
            || dir.join(RECORDS).join(name).exists()
    });
    found.sort();
    Ok(found)
}

/// Whether clearing a server's directory would delete backups.
pub(crate) fn has_backups(server_dir: &Path) -> bool {
    let mut entries = fs::read_dir(server_dir.join("backups")).into_iter().flatten().flatten();
    is_claimed(server_dir, Role::Server)
        && entries.any(|entry| backup::Entry::parse(&entry.file_name().to_string_lossy(), 0).is_some())
}

/// Fails if a mount created by the operator would block [`clear`]. This check is read-only and works while
/// pods are running.
pub(crate) fn check_mounts(config: &Config, role: Role) -> Result<(), Error> {
    let dir = files::resolve(&config.data_dir(role));
    if !is_claimed(&dir, role) {
        return Ok(());
    }
    let mounts = runtime::remove::mounts_inside(&dir).map_err(failed("list the mounts in", &dir))?;
    let found = mounts
        .into_iter()
        .rfind(|mount| mount.strip_prefix(&dir).is_ok_and(|mount| blocks_clearing(mount, role)));
    found.map_or(Ok(()), |mount| Err(Error::Mounted(mount)))
}

/// Whether a mount prevents clearing the data directory. `mount` is relative to that directory.
fn blocks_clearing(mount: &Path, role: Role) -> bool {
    let parent = mount.parent().unwrap_or(mount);
    let top = parent.iter().next().unwrap_or_default().to_string_lossy();
    let names = if role == Role::Agent { AGENT_NAMES } else { SERVER_NAMES };
    names.iter().any(|name| matches(&top, name))
        && !["backups", "pki"].iter().chain(&node::MOUNT_DIRS).any(|dir| parent.starts_with(dir))
        && mount != Path::new(VOLUMES)
}

/// Deletes the server's or the agent's files from its data directory. The directory itself is deleted only if
/// it is then empty, and neither a symlink nor a mount point.
pub(crate) fn clear(config: &Config, role: Role) -> Result<(), Error> {
    let dir = config.data_dir(role);
    if !is_claimed(&dir, role) {
        return Ok(());
    }
    clear_claimed(config, role)
}

/// Deletes the files of a server that `kontiki up` started, except the shared keys.
pub(crate) fn clear_local_server(dir: &Path) -> Result<(), Error> {
    clear_local(dir, "data-dir", Role::Server)
}

/// Deletes the cluster backups in the directory that the servers of `kontiki up` share, if it exists.
pub(crate) fn clear_local_backups(dir: &Path) -> Result<(), Error> {
    if !dir.is_dir() {
        return Ok(());
    }
    remove(&dir.join("identity/servers"))?;
    clear_backups(dir)
}

/// Deletes the files of an agent that `kontiki up` started.
pub(crate) fn clear_local_agent(dir: &Path) -> Result<(), Error> {
    remove_named(&dir.join("pki"), &AGENT_KEYS)?;
    clear_local(dir, "agent-data-dir", Role::Agent)
}

fn clear_local(dir: &Path, key: &str, role: Role) -> Result<(), Error> {
    let mut config = Config::default();
    config.set(key, dir.join("data").display().to_string());
    clear_claimed(&config, role)
}

/// Deletes the archives that were copied to `images` in a directory.
pub(crate) fn clear_imports(dir: &Path) -> Result<(), Error> {
    let list = fs::read_to_string(dir.join(IMPORTED)).unwrap_or_default();
    remove_named(&dir.join("images"), &list.lines().collect::<Vec<_>>())?;
    remove(&dir.join(IMPORTED))
}

/// Deletes the named files from `dir`, then removes `dir` if it is empty. Does nothing if `dir` does not
/// exist.
pub(crate) fn remove_named(dir: &Path, names: &[&str]) -> Result<(), Error> {
    if dir.is_dir() { remove_files(dir, |name| names.contains(&name)) } else { Ok(()) }
}

fn clear_claimed(config: &Config, role: Role) -> Result<(), Error> {
    let dir = config.data_dir(role);
    if role == Role::Agent {
        clear_imports(&dir)?;
    }
    let keys: &[&str] = if role == Role::Agent { &AGENT_KEYS } else { &Pki::FILES };
    for path in reserved_paths(config, role)? {
        match path.file_name().and_then(|name| name.to_str()) {
            _ if path.is_symlink() || !path.is_dir() => remove(&path)?,
            Some("agent") => clear_agent_state(&path)?,
            Some("backups") => clear_backups(&path)?,
            Some("pki") => remove_files(&path, |name| keys.contains(&name))?,
            _ => remove(&path)?,
        }
    }
    let _ = fs::remove_dir(dir);
    Ok(())
}

/// Deletes the cluster backups, and the location's ID unless volume backups or other servers may need it.
fn clear_backups(dir: &Path) -> Result<(), Error> {
    if !dir.join("volumes").exists() && !dir.join("identity/servers").exists() {
        remove_named(&dir.join("identity"), &["id"])?;
    }
    remove_files(dir, |name| backup::Entry::parse(name, 0).is_some())
}

/// Deletes Kontiki's files from `dir`, then removes `dir` if it is empty.
fn remove_files(dir: &Path, is_ours: impl Fn(&str) -> bool) -> Result<(), Error> {
    for path in removable_entries(dir).map_err(failed("read", dir))? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if path.is_file() && (is_ours(&name) || matches(&name, TEMPORARY)) {
            remove(&path)?;
        }
    }
    let _ = fs::remove_dir(dir);
    Ok(())
}

/// Deletes `agent`, except the operator's files in [`SUPPLIED`] and in `volumes`. A disk at `volumes` stays
/// mounted.
fn clear_agent_state(dir: &Path) -> Result<(), Error> {
    let resolved = files::resolve(dir);
    let mounts = runtime::remove::mounts_inside(&resolved).map_err(failed("list the mounts in", dir))?;
    if let Some(mount) = mounts.into_iter().rfind(|mount| *mount != resolved.join("volumes")) {
        return Err(Error::Mounted(mount));
    }
    let mut entries = removable_entries(dir).map_err(failed("read", dir))?;
    let disk = dir.join("volumes");
    if !disk.is_symlink() {
        entries.retain(|entry| *entry != disk);
        entries.extend(volumes(dir.parent().unwrap_or(dir))?);
        entries.extend([TRASH, RECORDS].map(|name| disk.join(name)));
    }
    entries.iter().try_for_each(|entry| remove(entry))?;
    for name in SUPPLIED.into_iter().chain(["volumes/lost+found", "volumes"]) {
        let _ = fs::remove_dir(dir.join(name));
    }
    let _ = fs::remove_dir(dir);
    Ok(())
}

/// Deletes a file, a symlink or a tree, if it exists. A mount point is emptied; a mount below it, such as a
/// network volume, is an error.
pub(crate) fn remove(path: &Path) -> Result<(), Error> {
    let outcome = if path.is_dir() && !path.is_symlink() {
        let mounts = runtime::remove::mounts_inside(&files::resolve(path));
        if let Some(mount) = mounts.map_err(failed("list the mounts in", path))?.pop() {
            return Err(Error::Mounted(mount));
        }
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    match outcome {
        Err(why) if matches!(why.kind(), io::ErrorKind::NotFound | io::ErrorKind::ResourceBusy) => Ok(()),
        outcome => Ok(outcome.map_err(failed("remove", path))?),
    }
}

/// Returns the existing files and directories whose names belong to the server or the agent, in the order of
/// `SERVER_NAMES` or `AGENT_NAMES`. The file that marks the directory as Kontiki's comes last, so that an
/// interrupted [`clear`] can be retried.
fn reserved_paths(config: &Config, role: Role) -> Result<Vec<PathBuf>, FileError> {
    let (dir, names) = (config.data_dir(role), if role == Role::Agent { AGENT_NAMES } else { SERVER_NAMES });
    let entries: Vec<fs::DirEntry> = match fs::read_dir(&dir).and_then(Iterator::collect) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries.map_err(failed("read", &dir))?,
    };
    let found = names.iter().flat_map(|name| {
        entries.iter().filter(move |entry| matches(&entry.file_name().to_string_lossy(), name))
    });
    // Exclude `agent-pki-dir`, whose certificates are supplied by the operator.
    let supplied = config.text("agent-pki-dir").map(|keys| files::resolve(keys.as_ref()));
    Ok(found.map(fs::DirEntry::path).filter(|path| Some(files::resolve(path)) != supplied).collect())
}

fn matches(name: &str, pattern: &str) -> bool {
    pattern
        .split_once('*')
        .map_or(name == pattern, |(start, end)| name.starts_with(start) && name.ends_with(end))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn config(dir: &Path) -> Config {
        Config::parse(&format!("data-dir: {dir:?}\nagent-data-dir: {dir:?}"), Path::new("")).unwrap()
    }

    fn create(dir: &Path, names: &[&str]) {
        for path in names.iter().map(|name| dir.join(name)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
    }

    #[test]
    fn the_operators_files_stay_in_a_shared_directory_also_behind_a_symlink() {
        let foreign = ["dump.sql", "photos/1.jpg", "images/vm.qcow2", "images/own.tar"];
        let ours = ["pki/ca.crt", "runtime/layer", "joined.json", "images/imported.tar"];
        for name in ["disk", "link"] {
            let root = tempfile::tempdir().unwrap();
            let (disk, dir) = (root.path().join("disk"), root.path().join(name));
            create(&disk, &foreign);
            symlink(&disk, root.path().join("link")).unwrap();
            claim_for_agent(&config(&dir)).unwrap();
            for archive in ["own.tar", "imported.tar"] {
                record_import(&dir.join("images"), archive.as_ref()).unwrap();
            }
            create(&dir, &ours);
            create(&dir, &["added-later", ".joined.json.0.kontiki.tmp"]);
            symlink("photos", dir.join("agent")).unwrap();
            clear(&config(&dir), Role::Agent).unwrap();
            assert_eq!(foreign.map(|name| dir.join(name).exists()), [true; 4]);
            assert_eq!(ours.map(|name| dir.join(name).exists()), [false; 4]);
            assert_eq!(fs::read_dir(dir).unwrap().count(), 4);
        }
    }

    #[test]
    fn static_pods_and_profiles_neither_prevent_a_claim_nor_are_deleted() {
        let (root, supplied) =
            (tempfile::tempdir().unwrap(), ["agent/manifests/a.yaml", "agent/seccomp/a.json"]);
        let dir = root.path();
        create(dir, &supplied);
        fs::create_dir_all(dir.join("agent/volumes/lost+found")).unwrap();
        claim_for_agent(&config(dir)).unwrap();
        create(dir, &["agent/format", "agent/pods/a/state"]);
        clear(&config(dir), Role::Agent).unwrap();
        assert_eq!(supplied.map(|name| dir.join(name).exists()), [true; 2]);
        assert_eq!(fs::read_dir(dir.join("agent")).unwrap().count(), 2);
    }

    #[test]
    fn a_claim_makes_only_the_directory_itself_private() {
        let root = tempfile::tempdir().unwrap();
        claim_for_agent(&config(&root.path().join("data/node"))).unwrap();
        let mode = |name: &str| fs::metadata(root.path().join(name)).unwrap().mode() & 0o777;
        assert_eq!(["data", "data/node"].map(mode), [0o755, 0o700]);
    }

    #[test]
    fn a_directory_with_conflicting_names_is_neither_claimed_nor_cleared() {
        let (dir, foreign) = (tempfile::tempdir().unwrap(), ["pki/ca.key", "backups/dump.sql"]);
        create(dir.path(), &foreign);
        assert!(matches!(claim_for_agent(&config(dir.path())), Err(Error::NameTaken(_))));
        Role::ALL.into_iter().try_for_each(|role| clear(&config(dir.path()), role)).unwrap();
        assert_eq!(foreign.map(|name| dir.path().join(name).exists()), [true; 2]);
    }

    #[test]
    fn a_servers_directory_is_deleted_unless_it_holds_other_files() {
        for (file, stays) in [
            ("dump.sql", true),
            ("backups/dump.sql", true),
            ("backups/identity/id", false),
            ("pki/company.key", true),
            ("store-before-1/log", false),
            ("backups/kontiki-20261121T030000.000Z-s1-5f0c2a9e41d7b6c3.backup", false),
            ("pki/.sa.key.0.kontiki.tmp", false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            create(dir.path(), &["store/raft/log", "pki/ca.key", file]);
            clear(&config(dir.path()), Role::Server).unwrap();
            assert_eq!(["", file, "store"].map(|name| dir.path().join(name).exists()), [stays, stays, false]);
            assert!(!dir.path().join("pki/ca.key").exists());
        }
    }

    #[test]
    fn only_the_listed_volumes_are_deleted_from_their_disk() {
        let root = tempfile::tempdir().unwrap();
        let disk = root.path().join(VOLUMES);
        claim_for_agent(&config(root.path())).unwrap();
        create(&disk, &["pvc-1/rows", ".trash/pvc-2/rows", "named/rows", ".records/named", "photos/1.jpg"]);
        assert_eq!(
            volumes(root.path()).unwrap(),
            [".trash/pvc-2", "named", "pvc-1"].map(|name| disk.join(name))
        );
        create(&disk, &[".clone-pvc-1/rows", ".staged-pvc-3-7/rows", ".staging-pvc-4-7/rows"]);
        clear(&config(root.path()), Role::Agent).unwrap();
        assert_eq!(removable_entries(&disk).unwrap(), [disk.join("photos")]);
    }

    #[test]
    fn only_the_operators_mounts_inside_our_trees_block_an_uninstall() {
        let blocks = |mount: &str| Role::ALL.into_iter().any(|role| blocks_clearing(mount.as_ref(), role));
        assert_eq!(
            ["runtime/images", "agent/pods", "agent/volumes/pvc-1", "store/raft"].map(blocks),
            [true; 4]
        );
        assert_eq!(
            ["runtime", VOLUMES, "agent/pods/a/b", "run/a", "backups/nfs", "photos/a"].map(blocks),
            [false; 6]
        );
    }
}
