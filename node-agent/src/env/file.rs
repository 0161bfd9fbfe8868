//! Variables from a file that an earlier container wrote into an emptyDir (`valueFrom.fileKeyRef`).
//!
//! The format is a subset of shell syntax: `NAME='value'` lines and comments. Values may span lines and are
//! not expanded.

use std::{
    fs::File,
    io::{self, Read as _},
    os::fd::AsRawFd,
    path::Path,
};

use k8s_openapi::api::core::v1::{FileKeySelector, Pod, Volume};
use rustix::fs::{FileType, Mode, OFlags, fstat, open};

use super::Error;
use crate::{limits, spec, sys::lookup};

/// A function that reads a file from a volume.
pub type Read<'a> = &'a dyn Fn(&Volume, &str) -> io::Result<String>;

const BLANKS: [char; 2] = [' ', '\t'];

/// The number of an invalid line, and the rule that it breaks.
#[derive(Debug, thiserror::Error)]
#[error("line {0}: {1}")]
pub struct SyntaxError(usize, &'static str);

/// Returns the selected value, or `None` if it is optional and missing. As upstream, an empty value counts as
/// missing.
pub(super) fn value(pod: &Pod, selector: &FileKeySelector, read: Read<'_>) -> Result<Option<String>, Error> {
    let FileKeySelector { key, path, volume_name, optional } = selector;
    let is_optional = optional.unwrap_or(false);
    // Check the volume type here, because static pods bypass API validation.
    let volume =
        spec::of(pod).volumes.iter().flatten().find(|v| v.name == *volume_name && v.empty_dir.is_some());
    let volume = volume.ok_or_else(|| Error::NoEmptyDir(volume_name.clone()))?;
    let text = match read(volume, path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && is_optional => return Ok(None),
        outcome => outcome.map_err(|error| Error::ReadFile(path.clone(), error))?,
    };
    match find(&text, key).map_err(|why| Error::ParseFile(path.clone(), why))? {
        "" if is_optional => Ok(None),
        "" => Err(Error::KeyNotInFile(key.clone(), path.clone())),
        value => Ok(Some(value.to_owned())),
    }
}

/// Returns the first value of `key`, or an empty string. Errors never quote the file, because they appear in
/// events.
fn find<'a>(text: &'a str, key: &str) -> Result<&'a str, SyntaxError> {
    let split_line = |text: &'a str| text.split_once('\n').unwrap_or((text, ""));
    let is_blank = |line: &str| line.trim().is_empty() || line.trim_start().starts_with('#');
    let mut rest = text;
    while !rest.is_empty() {
        let here = rest.trim_start_matches(BLANKS);
        let fault = |rule| SyntaxError(text[..text.len() - here.len()].matches('\n').count() + 1, rule);
        let (line, next) = split_line(here);
        rest = next;
        if is_blank(line) {
            continue;
        }
        let (name, _) = line.split_once('=').ok_or_else(|| fault("missing '='"))?;
        if name.is_empty() || name.ends_with(BLANKS) {
            return Err(fault("expected a name directly before '='"));
        }
        let assigned = &here[name.len() + 1..];
        // In a shell, `NAME= 'value'` assigns an empty value.
        let mut value = "";
        if !assigned.starts_with(BLANKS) {
            let quoted = assigned.strip_prefix('\'').and_then(|open| open.split_once('\''));
            let (inside, after) = quoted.ok_or_else(|| fault("the value must be in single quotes"))?;
            let (trailer, next) = split_line(after);
            if !is_blank(trailer) {
                return Err(fault("only a comment may follow the value"));
            }
            (value, rest) = (inside, next);
        }
        if name == key {
            return Ok(value);
        }
    }
    Ok("")
}

/// Reads a file from a volume that containers may modify concurrently. Symlinks are resolved with the volume
/// as the root.
pub fn read(volume: &Path, path: &str) -> io::Result<String> {
    let found = lookup::in_root(&lookup::directory(volume)?, path)?;
    if FileType::from_raw_mode(fstat(&found)?.st_mode) != FileType::RegularFile {
        return Err(io::Error::other("it is not a regular file"));
    }
    // Use `O_NONBLOCK`, because the open would otherwise wait if the file's owner holds an `fcntl` lease on
    // the file.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(open(format!("/proc/self/fd/{}", found.as_raw_fd()), flags, Mode::empty())?);
    let mut bytes = Vec::new();
    let mut bounded = file.take(limits::ENV_FILE_BYTES_MAX + 1);
    bounded.read_to_end(&mut bytes)?;
    if bounded.limit() == 0 {
        return Err(io::Error::other(format!("it has more than {} bytes", limits::ENV_FILE_BYTES_MAX)));
    }
    Ok(super::text(&bytes).replace("\r\n", "\n"))
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use rustix::fs::{CWD, mknodat};

    use super::*;

    #[test]
    fn values_are_quoted_and_the_first_counts() {
        for (text, expected) in [
            ("# K='no'\n\n  A='1'\nK='a=\"b\" #' # why\nK='later'", Ok("a=\"b\" #")),
            ("A='x\nK=\n'\nK='one\ntwo'", Ok("one\ntwo")),
            ("K= 'x'\nK='y'", Ok("")),
            ("A='1'", Ok("")),
            ("A='1\n'\nK=bare", Err("line 3: the value must be in single quotes")),
            ("K='open", Err("line 1: the value must be in single quotes")),
            ("K ='x'", Err("line 1: expected a name directly before '='")),
            ("K='x' y", Err("line 1: only a comment may follow the value")),
            ("words\nK='x'", Err("line 1: missing '='")),
        ] {
            assert_eq!(
                find(text, "K").map_err(|e| e.to_string()),
                expected.map_err(str::to_owned),
                "{text:?}"
            );
        }
    }

    #[test]
    fn only_small_regular_files_inside_the_volume_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        fs::create_dir(&volume).unwrap();
        fs::write(dir.path().join("secret"), "outside").unwrap();
        fs::write(volume.join("own"), "inside").unwrap();
        symlink("own", volume.join("near")).unwrap();
        symlink("../secret", volume.join("up")).unwrap();
        symlink(dir.path().join("secret"), volume.join("absolute")).unwrap();
        mknodat(CWD, volume.join("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
        File::create(volume.join("large")).unwrap().set_len(limits::ENV_FILE_BYTES_MAX + 1).unwrap();
        assert_eq!(read(&volume, "near").unwrap(), "inside");
        for path in ["up", "absolute", "../secret", "pipe", "large"] {
            assert!(read(&volume, path).is_err(), "{path}");
        }
    }
}
