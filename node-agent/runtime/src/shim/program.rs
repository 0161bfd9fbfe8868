//! Executes a container's command.
//!
//! libc's `execvp` passes a file of unknown format to `/bin/sh`. A binary for another architecture would then
//! fail with a shell syntax error instead of `exec format error`, so this module searches `PATH` itself.

use std::collections::HashSet;
use std::ffi::CString;

use libcontainer::oci_spec::runtime as oci;
use nix::errno::Errno;

use crate::error::{Error, Result};

/// The arguments of `execve(2)`.
pub struct Program {
    /// The files to try, in order.
    paths: Vec<CString>,
    arguments: Vec<CString>,
    environment: Vec<CString>,
}

impl Program {
    /// Prepares a process's command. No variables are inherited, and the last value of a variable wins.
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
        let paths: Vec<String> = if program.contains('/') {
            vec![program.clone()]
        } else {
            let directories = search_path.into_iter().flat_map(|path| path.split(':'));
            let directories = directories.map(|directory| if directory.is_empty() { "." } else { directory });
            directories.map(|directory| format!("{directory}/{program}")).collect()
        };
        Ok(Self { paths: c_strings(&paths)?, arguments: c_strings(line)?, environment })
    }

    /// Replaces this process with the command. Returns only on failure.
    pub fn execute(&self) -> std::io::Error {
        let mut outcome = Errno::ENOENT;
        for path in &self.paths {
            let Err(error) = nix::unistd::execve(path, &self.arguments, &self.environment);
            match error {
                Errno::ENOENT | Errno::ENOTDIR => {}
                Errno::EACCES | Errno::ELOOP => outcome = error,
                _ => return error.into(),
            }
        }
        outcome.into()
    }
}

fn c_strings(texts: &[String]) -> Result<Vec<CString>> {
    let invalid = |_| Error::Shim("invalid argument: contains nul byte (\\x00)".into());
    texts.iter().map(|text| CString::new(text.as_str()).map_err(invalid)).collect()
}
