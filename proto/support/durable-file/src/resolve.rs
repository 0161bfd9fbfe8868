//! Path resolution that tolerates concurrent renames, such as those of this crate.

use std::os::fd::{AsFd, OwnedFd};

use rustix::{
    fs::{Mode, OFlags, ResolveFlags},
    io::{Errno, Result},
    path::Arg,
};

/// Maximum retries, which take microseconds each. With renames on all cores, libpathrs measures 0.1% failures
/// after 128.
const RETRIES_MAX: usize = 16_384;

/// Calls `openat2` and retries on `EAGAIN`. The kernel returns it if any rename or mount on the machine
/// coincides with a confined lookup that contains `..`, also in a symbolic link.
pub fn openat2(
    at: impl AsFd,
    path: impl Arg,
    flags: OFlags,
    mode: Mode,
    resolve: ResolveFlags,
) -> Result<OwnedFd> {
    #[expect(clippy::disallowed_methods, reason = "this is the wrapper")]
    path.into_with_c_str(|path| retry(|| rustix::fs::openat2(&at, path, flags, mode, resolve)))
}

fn retry<T>(call: impl FnMut() -> Result<T>) -> Result<T> {
    let mut outcomes = std::iter::repeat_with(call).take(RETRIES_MAX);
    outcomes.find(|outcome| !matches!(outcome, Err(Errno::AGAIN))).unwrap_or(Err(Errno::AGAIN))
}

#[cfg(test)]
mod tests {
    use std::{fs, thread};

    use super::*;

    #[test]
    fn only_eagain_is_retried_and_not_forever() {
        let mut outcomes = [Err(Errno::AGAIN), Err(Errno::NOENT), Ok(())].into_iter();
        assert_eq!(retry(|| outcomes.next().unwrap()), Err(Errno::NOENT));
        assert_eq!(retry::<()>(|| Err(Errno::AGAIN)), Err(Errno::AGAIN));
    }

    #[test]
    fn unrelated_renames_do_not_fail_a_lookup() {
        let directory = tempfile::tempdir().unwrap();
        let [var, a, b] = ["var", "a", "b"].map(|name| directory.path().join(name));
        fs::create_dir(var).unwrap();
        fs::write(&a, "").unwrap();
        let root = fs::File::open(&directory).unwrap();
        let renames =
            thread::spawn(move || (0..2000).try_for_each(|_| fs::rename(&a, &b).and(fs::rename(&b, &a))));
        while !renames.is_finished() {
            openat2(&root, "var/../var/..", OFlags::CLOEXEC, Mode::empty(), ResolveFlags::IN_ROOT).unwrap();
        }
        renames.join().unwrap().unwrap();
    }
}
