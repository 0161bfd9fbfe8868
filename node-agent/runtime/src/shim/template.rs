//! The process that shims are forked from.
//!
//! Loading the binary relocates some megabytes of it, which takes CPU time and makes these pages private to the process. So it is loaded once, and
//! all shims share the pages:
//!
//! ```text
//! runtime ──path of a shim's configuration──▶ template ──forks──▶ shim
//!         ◀──────────the shim's process id───
//! ```
//!
//! Each message is one line of JSON. The template ends when its input does, that is with the runtime. Shims do not depend on it.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use nix::errno::Errno;
use nix::sys::signal::{SigHandler, Signal, signal};
use nix::unistd::{ForkResult, dup2_stderr, dup2_stdin, dup2_stdout, fork};
use rustix::process::Pid;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::Mutex;

use crate::error::{Error, Result};
use crate::limits::SHIM_START_TIMEOUT;
use crate::sys::copies::Copy;

/// The argument that makes a process the template.
pub(super) const ARGUMENT: &str = "template";

/// The file beside a shim's configuration that takes its standard error.
pub const ERRORS_FILE: &str = "shim.err";

/// Options of jemalloc. Only a process without threads may fork. A shim is idle nearly all its life, so it returns free pages at once.
const ALLOCATOR: (&str, &str) =
    ("MALLOC_CONF", "background_thread:false,narenas:1,dirty_decay_ms:0,muzzy_decay_ms:0");

/// A process id, or the `errno` of the failed fork.
type Answer = std::result::Result<i32, i32>;

/// The runtime's side. The process is started for the first shim, and again if it has ended.
#[derive(Debug, Default)]
pub struct Template(Mutex<Option<Running>>);

#[derive(Debug)]
struct Running {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Template {
    /// Starts a shim with the configuration in this file, and does not wait until it serves. `command` becomes a shim.
    pub async fn fork(&self, command: &[String], config: &Path) -> Result<Pid> {
        let forked = async {
            let mut slot = self.0.lock().await;
            // It is put back only after its answer was read, so a call that is cancelled leaves no answer for the next one.
            let alive = slot.take().and_then(|mut running| running.is_alive().then_some(running));
            let mut running = alive.map_or_else(|| Running::start(command, config), Ok)?;
            let answer = running.ask(config).await.map_err(Error::system("asking for a shim"))?;
            *slot = Some(running);
            let pid =
                answer.map_err(|errno| Error::Shim(format!("forking a shim: {}", Errno::from_raw(errno))))?;
            Pid::from_raw(pid).ok_or_else(|| Error::Shim("the shim has no process".into()))
        };
        let forked = tokio::time::timeout(SHIM_START_TIMEOUT, forked).await;
        forked.map_err(|_| Error::Timeout("the template of shims does not answer".into()))?
    }
}

impl Running {
    fn start(command: &[String], config: &Path) -> Result<Self> {
        let (program, arguments) =
            command.split_first().ok_or_else(|| Error::Invalid("shim_command is empty".into()))?;
        // Containers can get hold of the program of a process that enters them. They must not overwrite it.
        let copy = Copy::of(Path::new(program))?.read_only()?;
        // Room for a shim's own arguments. The paths of all sandboxes are equally long.
        let padding = " ".repeat(arguments_of(config).len().saturating_sub(ARGUMENT.len() + 2));
        let mut process = Command::new(copy.path())
            .arg0(program)
            .args(arguments)
            .args([ARGUMENT, &padding])
            .env_clear()
            .envs([ALLOCATOR])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(Error::file("starting shim", program))?;
        let input = process.stdin.take().expect("stdin was asked to be a pipe");
        let output = BufReader::new(process.stdout.take().expect("stdout was asked to be a pipe"));
        Ok(Self { process, input, output })
    }

    fn is_alive(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(None))
    }

    async fn ask(&mut self, config: &Path) -> io::Result<Answer> {
        let request = serde_json::to_string(config)? + "\n";
        self.input.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        self.output.read_line(&mut answer).await?;
        Ok(serde_json::from_str(&answer)?)
    }
}

/// The template's side. It returns in each new shim with the path of its configuration, and in the template with `None` when the runtime is gone.
#[expect(unsafe_code, reason = "forking and ignoring a signal, in a process without threads")]
pub(super) fn serve(padding: &str) -> Result<Option<PathBuf>> {
    // The kernel has named the process after the descriptor that it was started from.
    nix::sys::prctl::set_name(c"kontiki-shim").map_err(Error::system("naming the process"))?;
    // SAFETY: an ignored signal runs no code of ours. The kernel then collects the shims that end.
    unsafe { signal(Signal::SIGCHLD, SigHandler::SigIgn) }.map_err(Error::system("ignoring children"))?;
    loop {
        let mut request = String::new();
        if io::stdin().read_line(&mut request).map_err(Error::system("listening to the runtime"))? == 0 {
            return Ok(None);
        }
        let config: PathBuf = serde_json::from_str(&request).map_err(Error::parse("request for a shim"))?;
        // SAFETY: this process has one thread, and holds no lock.
        let answer: Answer = match unsafe { fork() } {
            Ok(ForkResult::Child) => {
                // SAFETY: the default disposition runs no code of ours. A shim needs the exit codes of its children.
                unsafe { signal(Signal::SIGCHLD, SigHandler::SigDfl) }
                    .map_err(Error::system("listening for ended processes"))?;
                leave_streams(&config)?;
                // Only people and tools read the command line, so the shim works without it.
                let _ = replace_last_arguments(ARGUMENT.len() + padding.len() + 2, arguments_of(&config));
                return Ok(Some(config));
            }
            Ok(ForkResult::Parent { child }) => Ok(child.as_raw()),
            Err(error) => Err(error as i32),
        };
        let answer = serde_json::to_string(&answer).map_err(Error::parse("answer of the template"))?;
        writeln!(io::stdout(), "{answer}").map_err(Error::system("answering the runtime"))?;
    }
}

/// A shim must not keep the pipes of the template or the log of the runtime open.
fn leave_streams(config: &Path) -> Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null");
    let null = null.map_err(Error::file("opening", "/dev/null"))?;
    let path = config.with_file_name(ERRORS_FILE);
    let errors = File::create(&path).map_err(Error::file("creating", &path))?;
    let replaced = dup2_stdin(&null).and_then(|()| dup2_stdout(&null)).and_then(|()| dup2_stderr(&errors));
    replaced.map_err(Error::system("leaving the streams of the template"))
}

/// The end of a shim's command line, as the kernel keeps it. `ps` shows by it which pod a shim belongs to.
fn arguments_of(config: &Path) -> Vec<u8> {
    format!("run\0{}\0", config.display()).into_bytes()
}

/// Overwrites the last `length` bytes of this process's command line.
fn replace_last_arguments(length: usize, mut arguments: Vec<u8>) -> io::Result<()> {
    let end = end_of_arguments(&fs::read_to_string("/proc/self/stat")?);
    let start = end.and_then(|end| end.checked_sub(length as u64)).filter(|_| arguments.len() <= length);
    let start = start.ok_or(io::ErrorKind::InvalidData)?;
    arguments.resize(length, 0);
    File::options().write(true).open("/proc/self/mem")?.write_all_at(&arguments, start)
}

/// `arg_end`, field 49 in proc_pid_stat(5). Field 2 is the name, which may contain anything.
fn end_of_arguments(stat: &str) -> Option<u64> {
    stat.rsplit_once(") ")?.1.split(' ').nth(49 - 3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_ends_where_the_kernel_says() {
        let line = fs::read("/proc/self/cmdline").unwrap();
        let end = end_of_arguments(&fs::read_to_string("/proc/self/stat").unwrap()).unwrap();
        let mut found = vec![0; line.len()];
        File::open("/proc/self/mem").unwrap().read_exact_at(&mut found, end - line.len() as u64).unwrap();
        assert_eq!(found, line);
    }
}
