//! Runs one plugin binary.

use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Map, Value};
use tokio::io::{self, AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

use super::{Cni, Error, INTERFACE, Record, Result, list};
use crate::limits::{CNI_LOG_BYTES_MAX, CNI_MESSAGE_BYTES_MAX, CNI_RESULT_BYTES_MAX};

/// The parameters that all plugins of a chain share.
pub(super) struct Call<'a> {
    pub options: &'a Cni,
    pub id: &'a str,
    pub namespace: &'a Path,
    pub timeout: Duration,
}

impl Call<'_> {
    /// Runs a plugin and returns its result.
    pub async fn run(&self, verb: &str, plugin: &Value, record: &Record, previous: &Value) -> Result<Value> {
        let Self { options: Cni { bin_dirs, .. }, id, namespace, timeout } = *self;
        let kind = plugin["type"].as_str().unwrap_or_default();
        let failed = |reason: String| Error::Program { program: format!("CNI plugin {kind} {verb}"), reason };
        if kind.is_empty() || kind.contains('/') {
            return Err(failed("missing or invalid plugin type in the configuration".into()));
        }
        let program = bin_dirs.iter().map(|directory| directory.join(kind)).find(|path| path.exists());
        let program = program.ok_or_else(|| failed(format!("no such binary in {bin_dirs:?}")))?;
        let search: Vec<String> = bin_dirs.iter().map(|path| path.display().to_string()).collect();
        let mut child = Command::new(program)
            .env("CNI_COMMAND", verb)
            .env("CNI_CONTAINERID", id)
            .env("CNI_NETNS", namespace)
            .env("CNI_IFNAME", INTERFACE)
            .env("CNI_ARGS", &record.arguments)
            .env("CNI_PATH", search.join(":"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| failed(error.to_string()))?;
        let group = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
        let run = Box::pin(communicate(&mut child, input(plugin, record, previous).to_string()));
        let timed_out = |_| Err(io::Error::other(format!("timed out after {timeout:?}")));
        let output = tokio::time::timeout(timeout, run).await.unwrap_or_else(timed_out).map_err(|error| {
            // Also kill delegated plugins, which could otherwise allocate an address after the rollback.
            _ = group.map(|group| kill_process_group(group, Signal::KILL));
            failed(error.to_string())
        })?;
        let response: Value = api::json::from_slice(&output.stdout).unwrap_or(Value::Null);
        if output.status.success() {
            return Ok(response);
        }
        let error_message = response["msg"]
            .as_str()
            .map(|text| format!("{text} {}", response["details"].as_str().unwrap_or("")));
        let printed = || {
            let text = [output.stderr, output.stdout].concat();
            format!("{}: {}", output.status, String::from_utf8_lossy(&text))
        };
        let message = error_message.unwrap_or_else(printed);
        Err(failed(message[..message.floor_char_boundary(CNI_MESSAGE_BYTES_MAX)].trim().to_owned()))
    }
}

/// Sends a plugin its input, and collects its result and the end of its log.
async fn communicate(child: &mut Child, input: String) -> io::Result<Output> {
    let pipes = child.stdin.take().zip(child.stdout.take()).zip(child.stderr.take());
    let ((mut stdin, stdout), stderr) = pipes.expect("all three streams are piped");
    let send = async move {
        // A plugin may exit without reading its input. Its output and exit status decide.
        _ = stdin.write_all(input.as_bytes()).await;
        Ok(())
    };
    let ((), stdout, stderr) = tokio::try_join!(send, read_result(stdout), read_log(stderr))?;
    Ok(Output { status: child.wait().await?, stdout, stderr })
}

async fn read_result(pipe: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let (mut pipe, mut result) = (pipe.take(CNI_RESULT_BYTES_MAX + 1), Vec::new());
    pipe.read_to_end(&mut result).await?;
    if pipe.limit() == 0 {
        return Err(io::Error::other(format!("the result exceeds {CNI_RESULT_BYTES_MAX} bytes")));
    }
    Ok(result)
}

async fn read_log(mut pipe: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut log = Vec::with_capacity(2 * CNI_LOG_BYTES_MAX);
    while pipe.read_buf(&mut log).await? > 0 {
        log.drain(..log.len().saturating_sub(CNI_LOG_BYTES_MAX));
    }
    Ok(log)
}

/// Builds a plugin's input from its own configuration.
fn input(plugin: &Value, Record { list, capabilities, .. }: &Record, previous: &Value) -> Value {
    let mut all: Map<String, Value> = plugin.as_object().cloned().unwrap_or_default();
    let version = Value::from(list.cni_version.clone().unwrap_or_default());
    if let Some(mut previous) = previous.as_object().cloned() {
        previous.entry("cniVersion").or_insert_with(|| version.clone());
        all.insert("prevResult".into(), previous.into());
    }
    all.insert("name".into(), list.name.clone().into());
    all.insert("cniVersion".into(), version);
    let mut declared = capabilities.clone();
    declared.retain(|name, _| list::declares(plugin, name));
    if !declared.is_empty() {
        all.insert("runtimeConfig".into(), declared.into());
    }
    all.into()
}
