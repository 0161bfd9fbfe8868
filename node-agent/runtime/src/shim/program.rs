//! Executes a container's command.
//!
//! libc's `execvp` passes a file of unknown format to `/bin/sh`. A binary for another architecture would then
//! fail with a shell syntax error instead of `exec format error`, so this module searches `PATH` itself.

use std::collections::HashSet;
use std::ffi::CString;
use std::path::Path;

use libcontainer::oci_spec::runtime as oci;
use rustix::fs::{Access, AtFlags, CWD, FileType};
use rustix::io::Errno;

use crate::error::{Error, Result};

/// The arguments of `execve(2)`.
pub struct Program {
    path: CString,
    arguments: Vec<CString>,
    environment: Vec<CString>,
}

impl Program {
    /// Prepares a process's command. No variables are inherited, and the last value of a variable wins.
    /// Must run inside the container as its user, because it searches `PATH`.
    pub fn of(process: &oci::Process) -> Result<Self> {
        let line = process.args().as_deref().unwrap_or_default();
        let program = line.first().ok_or_else(|| Error::Invalid("exec needs a command".into()))?;
        let (mut environment, mut names, mut search_path) = (Vec::new(), HashSet::new(), None);
        for variable in process.env().iter().flatten().rev() {
            let Some((name, value)) = variable.split_once('=') else { continue };
            // The errors omit the value, which may come from a Secret.
            if name.is_empty() {
                return Err(Error::Shim("invalid environment variable: name cannot be empty".into()));
            }
            if !names.insert(name) {
                continue;
            }
            environment.push(CString::new(variable.as_str()).map_err(|_| {
                Error::Shim(format!("invalid environment variable {name:?}: contains nul byte (\\x00)"))
            })?);
            if name == "PATH" {
                search_path = Some(value);
            }
        }
        environment.reverse();
        let arguments = c_strings(line)?;
        let path = if program.contains('/') { program.clone() } else { find(program, search_path)? };
        Ok(Self { path: c_strings(&[path])?.remove(0), arguments, environment })
    }

    /// Replaces this process with the command. Returns only on failure.
    pub fn execute(&self) -> std::io::Error {
        let Err(error) = nix::unistd::execve(&self.path, &self.arguments, &self.environment);
        error.into()
    }
}

/// Returns the first executable file named `program` in `search_path`. A match in a relative directory is an
/// error, because the working directory may be a volume with untrusted files.
fn find(program: &str, search_path: Option<&str>) -> Result<String> {
    let directories = search_path.into_iter().flat_map(|path| path.split(':'));
    let mut paths = directories.map(|directory| Path::new(directory).join(program));
    let why = match paths.find(|path| is_executable(path)) {
        Some(path) if path.is_absolute() => return Ok(path.to_string_lossy().into_owned()),
        Some(_) => "cannot run executable found relative to current directory",
        None => "executable file not found in $PATH",
    };
    Err(Error::Shim(format!("exec: {program:?}: {why}")))
}

fn is_executable(path: &Path) -> bool {
    let Ok(status) = rustix::fs::stat(path) else { return false };
    // A seccomp filter may deny the access check itself, which leaves only the mode.
    FileType::from_raw_mode(status.st_mode).is_file()
        && status.st_mode & 0o111 != 0
        && rustix::fs::accessat(CWD, path, Access::EXEC_OK, AtFlags::EACCESS) != Err(Errno::ACCESS)
}

fn c_strings(texts: &[String]) -> Result<Vec<CString>> {
    let invalid = |_| Error::Shim("invalid argument: contains nul byte (\\x00)".into());
    texts.iter().map(|text| CString::new(text.as_str()).map_err(invalid)).collect()
}
