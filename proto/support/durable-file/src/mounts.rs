//! Reads the mount table of the current process.

use std::{
    fs, io,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

/// Returns the mount points at or below a canonical path, in the order in which they were mounted.
pub fn mount_points_under(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let table = fs::read("/proc/self/mountinfo")?;
    let points = table.split(|byte| *byte == b'\n').filter_map(mount_point);
    Ok(points.filter(|point| point.starts_with(directory)).collect())
}

/// Returns the mount point (fifth field) of a mountinfo line, with octal escapes decoded. Paths need not be
/// UTF-8.
fn mount_point(line: &[u8]) -> Option<PathBuf> {
    let mut rest = line.split(|byte| *byte == b' ').nth(4)?;
    let mut name = Vec::with_capacity(rest.len());
    while let Some((first, tail)) = rest.split_first() {
        let digits = tail.get(..3).and_then(|digits| std::str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) if *first == b'\\' => {
                name.push(byte);
                rest = &tail[3..];
            }
            _ => {
                name.push(*first);
                rest = tail;
            }
        }
    }
    Some(std::ffi::OsString::from_vec(name).into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    #[test]
    fn mount_points_have_any_name() {
        let line = b"36 35 98:0 / /a\\040b/\\134c\xff rw - tmpfs tmpfs rw";
        assert_eq!(mount_point(line).unwrap().as_os_str().as_bytes(), b"/a b/\\c\xff");
    }
}
