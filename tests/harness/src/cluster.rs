//! A cluster of real processes: `kontiki up`, `status` and `down` on a temporary directory.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::Context;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{
    isolate, kontiki,
    process::{Signal, kill, log_tail, output, signal, stdout},
    program,
};

/// A cluster that runs until it is dropped.
pub struct Cluster {
    kontiki: PathBuf,
    dir: tempfile::TempDir,
    /// Whether to print the tail of each log on drop. Test runners show this output only for failed tests.
    pub shows_logs: bool,
}

/// The contents of the administrator's kubeconfig.
pub struct Credentials {
    /// The URL of the API.
    pub server: String,
    /// The cluster CA, in PEM.
    pub ca: Vec<u8>,
    /// The client certificate, in PEM.
    pub certificate: Vec<u8>,
    /// The client key, in PEM.
    pub key: Vec<u8>,
}

impl Credentials {
    /// Reads the first cluster and user of a kubeconfig.
    pub fn from_kubeconfig(config: &Value) -> anyhow::Result<Self> {
        let (user, cluster) = (&config["users"][0]["user"], &config["clusters"][0]["cluster"]);
        let pem =
            |value: &Value| anyhow::Ok(BASE64_STANDARD.decode(value.as_str().context("a key is missing")?)?);
        Ok(Self {
            server: cluster["server"].as_str().context("the server is missing")?.to_owned(),
            ca: pem(&cluster["certificate-authority-data"])?,
            certificate: pem(&user["client-certificate-data"])?,
            key: pem(&user["client-key-data"])?,
        })
    }
}

impl Cluster {
    /// [Isolates](isolate) the test and starts a cluster whose nodes have both versions of the
    /// `kontiki-hello` container image preloaded.
    pub fn up(servers: u16, agents: u16) -> anyhow::Result<Self> {
        Self::up_with(servers, agents, &[])
    }

    /// Like [`Self::up`], with additional flags for `kontiki up`.
    pub fn up_with(servers: u16, agents: u16, flags: &[&str]) -> anyhow::Result<Self> {
        isolate()?;
        let cluster = Self::new(&kontiki()?, &std::env::temp_dir())?;
        cluster.start(servers, agents, flags)?;
        Ok(cluster)
    }

    /// Creates the cluster's directory in `parent`. Nothing runs yet.
    pub fn new(kontiki: &Path, parent: &Path) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("kontiki-test-").tempdir_in(parent.canonicalize()?)?;
        Ok(Self { kontiki: kontiki.to_owned(), dir, shows_logs: true })
    }

    /// Starts the cluster for the first time, and waits until it is ready.
    pub fn start(&self, servers: u16, agents: u16, flags: &[&str]) -> anyhow::Result<()> {
        let mut up = self.command(&["up", "--isolated"]);
        up.args(["--servers", &servers.to_string(), "--agents", &agents.to_string()]).args(flags);
        if agents > 0 {
            for version in [1, 2] {
                up.arg("--image").arg(build_hello(&self.kontiki, self.dir(), version)?);
            }
        }
        output(&mut up).map(drop)
    }

    /// Restarts any stopped processes.
    pub fn again(&self) -> anyhow::Result<()> {
        output(&mut self.command(&["up"])).map(drop)
    }

    /// Stops all processes and keeps the data.
    pub fn down(&self) -> anyhow::Result<()> {
        output(&mut self.command(&["down"])).map(drop)
    }

    /// Sets whether the directory, with the logs and the data, outlives the cluster.
    pub fn keep_dir(&mut self, keep: bool) {
        self.dir.disable_cleanup(keep);
    }

    /// A `kontiki` command with the cluster's `--data-dir`.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.kontiki);
        command.args(arguments).arg("--data-dir").arg(self.data_dir());
        command
    }

    /// The binary under test.
    pub fn binary(&self) -> &Path {
        &self.kontiki
    }

    /// The temporary directory, in which a test may keep its own files too.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The cluster's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir().join("data")
    }

    /// The output of `kontiki status -o json`.
    pub fn status(&self) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&output(&mut self.command(&["status", "-o", "json"]))?)?)
    }

    /// The names, addresses and ports in `cluster.json`.
    pub fn plan<T: DeserializeOwned>(&self) -> anyhow::Result<T> {
        self.read("cluster.json")
    }

    /// Reads the administrator's kubeconfig.
    pub fn credentials(&self) -> anyhow::Result<Credentials> {
        Credentials::from_kubeconfig(&self.read("kubeconfig")?)
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> anyhow::Result<T> {
        let bytes = fs::read(self.data_dir().join(name)).with_context(|| format!("reading {name}"))?;
        Ok(serde_json::from_slice(&bytes)?)
    }

    /// Runs kubectl against any available server. Returns its stdout, or an error with its stderr.
    pub fn kubectl(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.kubectl_at("kontiki", arguments, None)
    }

    /// Like [`Self::kubectl`], but splits `line` into arguments at spaces.
    pub fn kubectl_line(&self, line: &str) -> anyhow::Result<String> {
        self.kubectl(&line.split(' ').collect::<Vec<_>>())
    }

    /// Applies a manifest in YAML or JSON.
    pub fn apply(&self, manifest: impl std::fmt::Display) -> anyhow::Result<String> {
        self.kubectl_with(&["apply", "-f", "-"], &manifest.to_string())
    }

    /// Runs kubectl with this text as its input.
    pub fn kubectl_with(&self, arguments: &[&str], input: &str) -> anyhow::Result<String> {
        self.kubectl_at("kontiki", arguments, Some(input))
    }

    /// Runs kubectl against the server selected by the kubeconfig `context`.
    pub fn kubectl_at(
        &self,
        context: &str,
        arguments: &[&str],
        input: Option<&str>,
    ) -> anyhow::Result<String> {
        let mut child = kubectl(&self.data_dir(), self.dir())?
            .args(["--context", context, "--request-timeout=60s"])
            .args(arguments)
            .stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("running kubectl")?;
        if let Some(input) = input {
            use std::io::Write as _;
            child.stdin.take().context("kubectl has no input")?.write_all(input.as_bytes())?;
        }
        stdout(&format!("kubectl {}", arguments.join(" ")), &child.wait_with_output()?)
    }

    /// Reads an object, or a list, as JSON.
    pub fn get(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        let mut all = vec!["get", "-o", "json"];
        all.extend(arguments);
        Ok(serde_json::from_str(&self.kubectl(&all)?)?)
    }

    /// Kills the process that `kontiki status` lists as `name`, and waits until it can be restarted.
    pub fn kill(&self, name: &str) -> anyhow::Result<()> {
        kill(&[self.pid(name)?])
    }

    /// Pauses processes, named as in `kontiki status`, until the returned guard is dropped.
    pub fn freeze(&self, names: &[&str]) -> anyhow::Result<Frozen> {
        Frozen::new(names.iter().map(|name| self.pid(name)).collect::<anyhow::Result<_>>()?)
    }

    fn pid(&self, name: &str) -> anyhow::Result<u32> {
        let status = self.status()?;
        let both =
            ["servers", "agents"].iter().flat_map(|kind| status[kind].as_array().into_iter().flatten());
        let mut found = both.filter(|process| process["name"] == name);
        let pid = found.next().and_then(|process| process["pid"].as_u64()?.try_into().ok());
        pid.with_context(|| format!("{name} is not running: {status}"))
    }

    /// Returns the name of the server that is the Raft leader.
    pub fn leader(&self) -> anyhow::Result<String> {
        let status = self.status()?;
        let mut servers = status["servers"].as_array().into_iter().flatten();
        let leader =
            servers.find(|server| server["leader"] == true).and_then(|server| server["name"].as_str());
        leader.map(str::to_owned).with_context(|| format!("no leader: {status}"))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.shows_logs {
            let kinds = ["servers", "agents"].map(|kind| fs::read_dir(self.data_dir().join(kind)));
            for entry in kinds.into_iter().flatten().flatten().flatten() {
                eprintln!("{}", log_tail(&entry.path().join("log")));
            }
        }
        if self.data_dir().join("cluster.json").exists()
            && let Err(error) = self.down()
        {
            // Keep the directory, because volumes may still be mounted in it.
            self.keep_dir(true);
            eprintln!("taking the cluster down: {error:#}");
        }
    }
}

/// A guard that resumes paused processes on drop.
pub struct Frozen(Vec<u32>);

impl Frozen {
    /// Sends SIGSTOP to these processes.
    pub fn new(pids: Vec<u32>) -> anyhow::Result<Self> {
        let frozen = Self(pids);
        frozen.0.iter().try_for_each(|pid| signal(*pid, Signal::STOP))?;
        Ok(frozen)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.0.iter().for_each(|pid| _ = signal(*pid, Signal::CONT));
    }
}

/// A kubectl command that uses the file `kubeconfig` in `dir`, and keeps its cache in `home`.
pub fn kubectl(dir: &Path, home: &Path) -> anyhow::Result<Command> {
    let mut command = Command::new(program("kubectl").context("kubectl is not installed")?);
    command.env("KUBECONFIG", dir.join("kubeconfig")).env("HOME", home);
    Ok(command)
}

/// Builds the example image `docker.io/library/kontiki-hello:VERSION`, and returns the path of its archive in
/// `dir`.
pub fn build_hello(kontiki: &Path, dir: &Path, version: u8) -> anyhow::Result<PathBuf> {
    fs::create_dir_all(dir)?;
    let archive = dir.join(format!("hello-{version}.tar"));
    let line = format!(
        "image build-hello --name docker.io/library/kontiki-hello:{version} --page-version {version}"
    );
    output(Command::new(kontiki).args(line.split(' ')).arg(&archive))?;
    Ok(archive)
}
