//! Checks the permissions of shared libraries. A service that runs as root must not load code that another
//! user can replace.

use std::{collections::BTreeSet, fs, os::unix::fs::MetadataExt as _, path::Path};

use super::PreflightError;

/// Returns the loaded shared libraries that a non-root user can replace. `maps` is the content of
/// `/proc/PID/maps`.
///
/// Libraries in `preload`, the value of `LD_PRELOAD`, are ignored, because the service does not inherit this
/// process's environment.
pub(super) fn replaceable(maps: &str, preload: &str) -> Vec<PreflightError> {
    let preloaded: Vec<_> =
        preload.split([' ', ':']).map(|path| operations::files::resolve(Path::new(path))).collect();
    let paths = maps.lines().filter_map(|line| Some(Path::new(&line[line.find('/')?..])));
    let paths = paths.filter(|path| !preloaded.contains(&path.to_path_buf()));
    let is_library =
        |path: &&Path| path.file_name().is_some_and(|name| name.to_string_lossy().contains(".so"));
    let is_exposed = |path: &&Path| {
        fs::metadata(path).is_ok_and(|file| others_can_write(file.uid(), file.gid(), file.mode()))
    };
    let obstacle = |library: &Path| {
        let writable = library.ancestors().find(is_exposed)?.to_owned();
        Some(PreflightError::ReplaceableLibrary { library: library.to_owned(), writable })
    };
    paths.filter(is_library).collect::<BTreeSet<_>>().into_iter().filter_map(obstacle).collect()
}

/// Returns whether a non-root user can write to a file or directory with this owner, group and mode. The
/// sticky bit is ignored: directories such as `/var/tmp` are cleaned periodically, and any user can then
/// recreate the deleted path.
fn others_can_write(uid: u32, gid: u32, mode: u32) -> bool {
    uid != 0 || mode & 0o002 != 0 || (gid != 0 && mode & 0o020 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_may_own_or_write_a_library() {
        let files = [(0, 0, 0o775), (0, 50, 0o755), (0, 50, 0o775), (1000, 0, 0o555), (0, 0, 0o1777)];
        assert_eq!(
            files.map(|(uid, gid, mode)| others_can_write(uid, gid, mode)),
            [false, false, true, true, true]
        );
    }

    #[test]
    fn a_library_below_tmp_is_refused_but_the_binary_may_be_there() {
        let paths = [
            "/tmp/kontiki",
            "/tmp/a b/librocksdb.so.11",
            "/tmp/a b/librocksdb.so.11",
            "/usr/lib/libc.so.6",
            "/tmp/preloaded.so",
            "[heap]",
        ];
        let maps = paths.map(|path| format!("7f00-7f10 r-xp 0 fe:00 7   {path}\n")).concat();
        let found = replaceable(&maps, "/tmp/preloaded.so");
        assert!(
            matches!(&found[..], [PreflightError::ReplaceableLibrary { writable, .. }] if writable == "/tmp"),
            "{found:?}"
        );
    }
}
