//! Child processes that cannot outlive their run.

use std::{
    collections::VecDeque,
    env,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    sync::Arc,
};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
    net::unix::pipe,
    process::{Child, Command},
    task::JoinSet,
    time::{Instant, timeout},
};

use super::{
    limits::{LOG_LINE_BYTES_MAX, LOG_LINES_MAX, RETRY},
    pod::Environment,
};

/// Kills the child's process group and its own when its input closes, which also happens if this process is
/// killed.
const WATCHDOG: &str = "trap '' HUP; read child; read end; kill -s KILL -- -$child 0";

/// The most recent output of a run's processes.
#[derive(Clone)]
pub(super) struct Log {
    started: Instant,
    lines: Arc<Mutex<VecDeque<String>>>,
}

/// A process in a new process group, which is killed on drop.
pub(super) struct Process {
    child: Child,
    /// The group's leader. It is not reaped before the drop, so the group's ID cannot be reused.
    _watchdog: Child,
    _lifeline: io::PipeWriter,
    group: Pid,
    reader: JoinSet<()>,
}

pub(super) fn command(arguments: &[String]) -> Command {
    let mut command = Command::new(&arguments[0]);
    command.args(&arguments[1..]);
    command
}

/// Returns the files and directories that a command line names, also in `--flag=PATH`, in a shell command, or
/// as an executable in `$PATH`.
pub(super) fn named_paths(arguments: &[String]) -> Vec<PathBuf> {
    let parts = arguments.iter().flat_map(|word| word.split([' ', '\t', '\n', '=']).chain([word.as_str()]));
    let search_path = env::var_os("PATH").unwrap_or_default();
    let executable = arguments.first().and_then(|name| {
        env::split_paths(&search_path).map(|directory| directory.join(name)).find(|path| path.is_file())
    });
    parts.map(PathBuf::from).chain(executable).filter_map(|path| path.canonicalize().ok()).collect()
}

/// Sets a client's environment, in which `kubeconfig` prevails.
pub(super) fn configure(command: &mut Command, kubeconfig: &Path, environment: &Environment) {
    command
        // In a pod, some clients would prefer the surrounding cluster.
        .env_remove("KUBERNETES_SERVICE_HOST")
        .envs(environment)
        .env("KUBECONFIG", kubeconfig)
        // kubectl would otherwise leave a cache for each cluster in the home directory.
        .env("KUBECACHEDIR", kubeconfig.with_extension("cache"))
        .env("NO_COLOR", "1")
        // Buffered output would be lost when the process is killed.
        .env("PYTHONUNBUFFERED", "1");
}

impl Log {
    pub(super) fn start() -> Self {
        Self { started: Instant::now(), lines: Arc::default() }
    }

    pub(super) fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.lines.lock()).into()
    }

    async fn follow(self, name: String, output: pipe::Receiver) {
        let (mut output, mut line) = (BufReader::new(output), Vec::new());
        while let Ok(1..) = (&mut output).take(LOG_LINE_BYTES_MAX).read_until(b'\n', &mut line).await {
            let text = String::from_utf8_lossy(line.trim_ascii_end()).replace(char::is_control, " ");
            let mut lines = self.lines.lock();
            if lines.len() == LOG_LINES_MAX {
                lines.pop_front();
            }
            lines.push_back(format!("{:8.3}s {name}: {text}", self.started.elapsed().as_secs_f64()));
            line.clear();
        }
    }
}

impl Process {
    pub(super) fn spawn(name: &str, mut command: Command, log: &Log) -> io::Result<Self> {
        let (input, mut lifeline) = io::pipe()?;
        let watchdog = Command::new("sh")
            .args(["-c", WATCHDOG])
            .stdin(input)
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .process_group(0)
            .spawn()?;
        let group = watchdog.id().and_then(|id| Pid::from_raw(id as i32)).expect("it has not been reaped");
        let (output, writer) = io::pipe()?;
        let child = command
            .stdin(Stdio::null())
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .process_group(group.as_raw_pid())
            .kill_on_drop(true)
            .spawn()?;
        writeln!(lifeline, "{}", child.id().expect("it has not been reaped"))?;
        let mut reader = JoinSet::new();
        reader.spawn(log.clone().follow(name.to_owned(), pipe::Receiver::from_owned_fd(output.into())?));
        Ok(Self { child, _watchdog: watchdog, _lifeline: lifeline, group, reader })
    }

    pub(super) fn has_exited(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Waits for the exit and for the last output.
    pub(super) async fn wait(mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await;
        self.signal(Signal::KILL);
        _ = timeout(RETRY, self.reader.join_next()).await;
        status
    }

    pub(super) fn signal(&self, signal: Signal) {
        // This fails only if no process is left.
        _ = kill_process_group(self.group, signal);
        // Wrappers such as `timeout` start their own group.
        if let Some(child) = self.child.id().and_then(|id| Pid::from_raw(id as i32)) {
            _ = kill_process_group(child, signal);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_named_by_a_word_a_flag_or_a_shell_command() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().canonicalize().unwrap();
        for word in ["PATH", "--config=PATH", "exec PATH --fast"] {
            let paths = named_paths(&["sh".to_owned(), word.replace("PATH", path.to_str().unwrap())]);
            assert!(paths.contains(&path) && paths.iter().any(|other| *other != path), "{word}");
        }
    }
}
