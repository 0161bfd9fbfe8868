//! Remembers the plans that need not run again, for `--resume`.
//!
//! The file starts with a digest of the search's inputs. A line is appended for each finished plan, so the file
//! is usable even if the command is killed.

use std::{
    fs::{self, File},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    io::{self, Write as _},
    path::PathBuf,
};

use chaos::Injection;

use super::{Chaos, Error, output::Verdict, process::named_paths};

const FILE: &str = "progress.txt";

pub(super) struct Progress {
    path: PathBuf,
    /// `None` during a replay, which must not affect the search that it comes from.
    file: Option<File>,
    earlier: String,
}

impl Progress {
    /// `manifests` is the content of all manifests.
    pub(super) fn open(options: &Chaos, manifests: &str) -> Result<Self, Error> {
        let (path, header) = (options.out.join(FILE), format!("{:016x}\n", digest(options, manifests)));
        if options.replay.is_some() {
            return Ok(Self { path, file: None, earlier: String::new() });
        }
        let error = |why: io::Error| Error::File(path.clone(), why.into());
        let mut earlier = match options.resume.then(|| fs::read_to_string(&path)) {
            Some(Ok(text)) if text.starts_with(&header) => text,
            Some(Ok(text)) if text.contains('\n') => return Err(Error::OtherSearch(path)),
            Some(Err(why)) if why.kind() != io::ErrorKind::NotFound => return Err(error(why)),
            _ => header,
        };
        // The last line may be incomplete.
        earlier.truncate(earlier.rfind('\n').map_or(0, |end| end + 1));
        let mut file = File::create(&path).map_err(error)?;
        file.write_all(earlier.as_bytes()).map_err(error)?;
        Ok(Self { path, file: Some(file), earlier })
    }

    /// Returns the result of a plan in the search that is being resumed.
    pub(super) fn earlier(&self, plan: &[Injection]) -> Option<Verdict> {
        let is_listed =
            |verdict: &Verdict| line(plan, verdict).is_some_and(|line| self.earlier.contains(&line));
        [Verdict::Passed, Verdict::NotTriggered].into_iter().find(is_listed)
    }

    pub(super) fn add(&mut self, plan: &[Injection], verdict: &Verdict) -> Result<(), Error> {
        let Some((file, line)) = self.file.as_mut().zip(line(plan, verdict)) else { return Ok(()) };
        file.write_all(line.as_bytes()).map_err(|why| Error::File(self.path.clone(), why.into()))
    }
}

/// Returns `None` for a plan that must run again.
fn line(plan: &[Injection], verdict: &Verdict) -> Option<String> {
    let word = match verdict {
        Verdict::Passed => "passed",
        Verdict::NotTriggered => "not triggered",
        Verdict::NotRun | Verdict::Unconfirmed(..) | Verdict::Failed(_) | Verdict::Repeated(_) => {
            return None;
        }
    };
    Some(format!("{word} {}\n", serde_json::json!(plan)))
}

/// Covers what can change the result of a plan, including the files that the commands name.
fn digest(options: &Chaos, manifests: &str) -> u64 {
    let Chaos { program, workload_command, check, ignore, service_account, container, .. } = options;
    let mut hasher = DefaultHasher::new();
    (env!("CARGO_PKG_VERSION"), manifests, program, workload_command, check, ignore).hash(&mut hasher);
    (service_account, container, options.host_network, options.replicas, options.nodes).hash(&mut hasher);
    (options.settle, options.timeout).hash(&mut hasher);
    let paths = named_paths(&[&program[..], workload_command, check].concat());
    for path in paths.into_iter().filter(|path| path.is_file()) {
        fs::read(path).ok().hash(&mut hasher);
    }
    hasher.finish()
}
