//! The process that shims are forked from.
//!
//! Loading the binary applies relocations to several megabytes of memory, which costs CPU time and makes
//! those pages private to the process. The binary is therefore loaded once, and all shims share the pages:
//!
//! ```text
//! runtime ──path of a shim's configuration──▶ template ──forks──▶ shim
//!         ◀──────────the shim's process id───
//! ```
//!
//! Each message is one line of JSON. The template exits when its stdin closes, which happens when the runtime
//! exits. Shims do not depend on it.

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
use crate::sys::detached_mounts::Copy;

/// The command-line argument that starts the template process, from which shims are forked.
pub(super) const ARGUMENT: &str = "template";

/// The file that receives a shim's stderr, next to its configuration.
pub const ERRORS_FILE: &str = "shim.err";

/// jemalloc options. Background threads are disabled to make forking safe. Shims are mostly idle, so free
/// pages are released immediately.
const ALLOCATOR: (&str, &str) =
    ("MALLOC_CONF", "background_thread:false,narenas:1,dirty_decay_ms:0,muzzy_decay_ms:0");

/// The PID of the new shim, or the `errno` of the failed fork.
type ForkReply = std::result::Result<i32, i32>;

/// The runtime's handle to the template process, which is started on first use and restarted if it has
/// exited.
#[derive(Debug, Default)]
pub struct Template(Mutex<Option<Running>>);

#[derive(Debug)]
struct Running {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Template {
    /// Forks a shim with the configuration file `config`, without waiting for it to be ready. `command` is
    /// the shim command.
    pub async fn fork(&self, command: &[String], config: &Path) -> Result<Pid> {
        let forked = async {
            let mut slot = self.0.lock().await;
            // Take the template process out of `slot`, and put it back only after its reply is read. A
            // canceled call then cannot leave a stale reply for the next call.
            let alive = slot.take().and_then(|mut running| running.is_alive().then_some(running));
            let mut running = alive.map_or_else(|| Running::start(command, config), Ok)?;
            let reply = running.call(config).await.map_err(Error::system("requesting a shim"))?;
            *slot = Some(running);
            let pid =
                reply.map_err(|errno| Error::Shim(format!("forking a shim: {}", Errno::from_raw(errno))))?;
            Pid::from_raw(pid).ok_or_else(|| Error::Shim("the shim template returned an invalid PID".into()))
        };
        let forked = tokio::time::timeout(SHIM_START_TIMEOUT, forked).await;
        forked.map_err(|_| Error::Timeout("the shim template did not respond".into()))?
    }
}

impl Running {
    fn start(command: &[String], config: &Path) -> Result<Self> {
        let (program, arguments) =
            command.split_first().ok_or_else(|| Error::Invalid("shim_command is empty".into()))?;
        // Run the shim binary from a read-only mount. A container can open the binary of any process that
        // enters the container, and must not be able to overwrite that binary.
        let copy = Copy::of(Path::new(program))?.read_only()?;
        // Pad the command line, so that each forked shim has room to overwrite it with its own arguments. One
        // size fits all shims, because all sandbox paths have the same length.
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
        let input = process.stdin.take().expect("stdin is piped");
        let output = BufReader::new(process.stdout.take().expect("stdout is piped"));
        Ok(Self { process, input, output })
    }

    fn is_alive(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(None))
    }

    async fn call(&mut self, config: &Path) -> io::Result<ForkReply> {
        let request = serde_json::to_string(config)? + "\n";
        self.input.write_all(request.as_bytes()).await?;
        let mut reply = String::new();
        self.output.read_line(&mut reply).await?;
        Ok(api::json::from_str(&reply)?)
    }
}

/// Runs the template's fork loop. Returns the configuration path in each new shim, and `None` in the template
/// once the runtime has exited.
#[expect(unsafe_code, reason = "forking and ignoring a signal, in a process without threads")]
pub(super) fn serve(padding: &str) -> Result<Option<PathBuf>> {
    // Rename the process, because the kernel named it after the file descriptor it was executed from.
    nix::sys::prctl::set_name(c"kontiki-shim").map_err(Error::system("naming the process"))?;
    // SAFETY: ignoring a signal installs no handler. The kernel then reaps exited shims.
    unsafe { signal(Signal::SIGCHLD, SigHandler::SigIgn) }.map_err(Error::system("ignoring SIGCHLD"))?;
    loop {
        let mut request = String::new();
        if io::stdin().read_line(&mut request).map_err(Error::system("reading from the runtime"))? == 0 {
            return Ok(None);
        }
        let config: PathBuf = api::json::from_str(&request).map_err(Error::parse("request for a shim"))?;
        // SAFETY: this process has one thread, and holds no lock.
        let reply: ForkReply = match unsafe { fork() } {
            Ok(ForkResult::Child) => {
                // SAFETY: the default disposition installs no handler. A shim needs the exit codes of its
                // children.
                unsafe { signal(Signal::SIGCHLD, SigHandler::SigDfl) }
                    .map_err(Error::system("restoring SIGCHLD"))?;
                redirect_stdio(&config)?;
                // Best effort: the command line is only informational.
                let _ = replace_last_arguments(ARGUMENT.len() + padding.len() + 2, arguments_of(&config));
                return Ok(Some(config));
            }
            Ok(ForkResult::Parent { child }) => Ok(child.as_raw()),
            Err(error) => Err(error as i32),
        };
        let reply = serde_json::to_string(&reply).map_err(Error::parse("shim template reply"))?;
        writeln!(io::stdout(), "{reply}").map_err(Error::system("replying to the runtime"))?;
    }
}

/// Redirects the standard streams, so that a shim does not keep the template's pipes or the runtime's log
/// open.
fn redirect_stdio(config: &Path) -> Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null");
    let null = null.map_err(Error::file("opening", "/dev/null"))?;
    let path = config.with_file_name(ERRORS_FILE);
    let errors = File::create(&path).map_err(Error::file("creating", &path))?;
    let replaced = dup2_stdin(&null).and_then(|()| dup2_stdout(&null)).and_then(|()| dup2_stderr(&errors));
    replaced.map_err(Error::system("redirecting the standard streams"))
}

/// Returns a shim's trailing arguments, NUL-separated. They identify its pod in `ps`.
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

/// Parses `arg_end`, field 49 in proc_pid_stat(5). Field 2, the process name, may contain arbitrary
/// characters.
fn end_of_arguments(stat: &str) -> Option<u64> {
    stat.rsplit_once(") ")?.1.split(' ').nth(49 - 3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_bounds_come_from_the_kernel() {
        let line = fs::read("/proc/self/cmdline").unwrap();
        let end = end_of_arguments(&fs::read_to_string("/proc/self/stat").unwrap()).unwrap();
        let mut found = vec![0; line.len()];
        File::open("/proc/self/mem").unwrap().read_exact_at(&mut found, end - line.len() as u64).unwrap();
        assert_eq!(found, line);
    }
}
