//! Type checks and path creation for hostPath volumes.

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, FileTypeExt, OpenOptionsExt},
};

use super::Error;

/// Checks a host path's type, and creates it for the `...OrCreate` types.
pub fn check(path: &str, r#type: &str) -> Result<(), Error> {
    let kind = fs::metadata(path).ok().map(|found| found.file_type());
    let not_created = |e| Error::Operation("create", path.into(), e);
    let (is_expected, expected) = match r#type {
        "" => return Ok(()),
        "DirectoryOrCreate" if kind.is_none() => return create_dir(path).map_err(not_created),
        "FileOrCreate" if kind.is_none() => return create_file(path).map_err(not_created),
        "Directory" | "DirectoryOrCreate" => (kind.is_some_and(|k| k.is_dir()), "a directory"),
        "File" | "FileOrCreate" => (kind.is_some_and(|k| k.is_file()), "a file"),
        "Socket" => (kind.is_some_and(|k| k.is_socket()), "a socket file"),
        "CharDevice" => (kind.is_some_and(|k| k.is_char_device()), "a character device"),
        "BlockDevice" => (kind.is_some_and(|k| k.is_block_device()), "a block device"),
        other => return Err(Error::HostPathType(other.to_owned())),
    };
    if is_expected { Ok(()) } else { Err(Error::HostPathMismatch(path.to_owned(), expected)) }
}

/// Creates a directory and its parents. Avoids a later `chmod`, which could hit a symlink swapped in by a
/// pod.
fn create_dir(path: &str) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o755).create(path)
}

/// Creates a file but not its parent directories, as upstream. A dangling symlink gets its target.
fn create_file(path: &str) -> io::Result<()> {
    fs::OpenOptions::new().append(true).create(true).mode(0o644).open(path).map(drop)
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn path_types_are_checked_and_created() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
        assert!(check(&path("none"), "").is_ok());
        assert!(check(&path("none"), "Directory").unwrap_err().to_string().contains("is not a directory"));
        check(&path("new/dir"), "DirectoryOrCreate").unwrap();
        check(&path("new/dir"), "Directory").unwrap();
        check(&path("new/file"), "FileOrCreate").unwrap();
        check(&path("new/file"), "File").unwrap();
        assert!(check(&path("new/file"), "DirectoryOrCreate").is_err());
        std::os::unix::fs::symlink("target", path("link")).unwrap();
        check(&path("link"), "FileOrCreate").unwrap();
        check(&path("target"), "File").unwrap();
        assert!(check(&path("none/file"), "FileOrCreate").is_err(), "directories are not made for files");
    }
}
