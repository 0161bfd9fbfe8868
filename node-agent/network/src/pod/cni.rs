//! CNI plugins.
//!
//! Supports nodes that use a Container Network Interface plugin instead of the built-in network: loads the
//! configuration, invokes plugins, and caches the results needed for DEL.
//!
//! Follows CNI specification 1.0. Chained plugins are called in order for ADD and in reverse for DEL. Each
//! plugin receives the previous plugin's result. For DEL, `prevResult` is the cached ADD result.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Map, Value, json};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::Attachment;
use super::error::{Error, Result};
use super::options::Cni;
use crate::limits::CNI_TIMEOUT;

/// The interface name inside the pod.
const INTERFACE: &str = "eth0";

/// The pod identity passed to plugins. Calico, Cilium and Multus use it to look up the pod in the API.
#[derive(Clone, Debug, Default)]
pub struct PodIdentity {
    /// The pod's Kubernetes namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The pod's UID.
    pub uid: String,
}

/// A network configuration and the directories of its plugin binaries.
#[derive(Clone, Debug)]
pub struct Plugins {
    list: Value,
    bin_dirs: Vec<PathBuf>,
    /// The value of `CNI_ARGS`.
    arguments: String,
}

impl Plugins {
    /// Loads the first valid configuration in the directory, in file name order.
    pub fn load(options: &Cni) -> Option<Self> {
        let directory = options.conf_dir.as_ref()?;
        let mut paths: Vec<_> = fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path()).collect();
        paths.sort();
        paths.iter().find_map(|path| {
            let extension = path.extension()?.to_str()?;
            let value: Value = api::json::from_slice(&fs::read(path).ok()?).ok()?;
            let list = match extension {
                "conflist" => value,
                "conf" | "json" => json!({
                    "cniVersion": value["cniVersion"], "name": value["name"], "plugins": [value],
                }),
                _ => return None,
            };
            let usable =
                list["name"].is_string() && list["plugins"].as_array().is_some_and(|all| !all.is_empty());
            usable.then(|| Self { list, bin_dirs: options.bin_dirs.clone(), arguments: String::new() })
        })
    }

    /// Loads the cached configuration that a pod was attached with, ignoring the current one.
    pub fn of_attachment(id: &str, cache: &Path, options: &Cni) -> Result<Option<Self>> {
        let path = cache.join(id);
        if !path.exists() {
            return Ok(None);
        }
        let bytes = fs::read(&path).map_err(Error::file("reading", &path))?;
        let cached: Value = api::json::from_slice(&bytes)
            .map_err(|error| Error::Invalid(format!("{} is corrupt: {error}", path.display())))?;
        let arguments = cached["arguments"].as_str().unwrap_or_default().to_owned();
        Ok(Some(Self { list: cached["list"].clone(), bin_dirs: options.bin_dirs.clone(), arguments }))
    }

    /// Passes the pod's identity in `CNI_ARGS`, as containerd does.
    pub fn for_pod(self, id: &str, PodIdentity { namespace, name, uid }: &PodIdentity) -> Self {
        // Without `IgnoreUnknown`, plugins reject unknown arguments.
        let arguments = format!(
            "IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};K8S_POD_INFRA_CONTAINER_ID={id};K8S_POD_UID={uid}"
        );
        Self { arguments, ..self }
    }

    /// Attaches a pod. Rolls back if a plugin fails.
    pub async fn add(&self, id: &str, namespace: &Path, cache: &Path) -> Result<Attachment> {
        fs::create_dir_all(cache).map_err(Error::file("creating", cache))?;
        // Save the CNI configuration before calling the first plugin, so that a later detach can clean up
        // after a crash.
        self.remember(id, cache, &Value::Null)?;
        let mut result = Value::Null;
        for plugin in self.plugins() {
            match self.call("ADD", plugin, id, namespace, &result).await {
                Ok(next) => result = next,
                Err(error) => {
                    self.delete(id, namespace, cache).await?;
                    return Err(error);
                }
            }
        }
        self.remember(id, cache, &result)?;
        let addresses = addresses(&result);
        if addresses.is_empty() {
            self.delete(id, namespace, cache).await?;
            return Err(Error::Program {
                program: "CNI".into(),
                reason: "the plugins did not assign an IP address to the pod".into(),
            });
        }
        Ok(Attachment { addresses })
    }

    /// Detaches a pod.
    pub async fn delete(&self, id: &str, namespace: &Path, cache: &Path) -> Result<()> {
        let path = cache.join(id);
        let cached: Value = api::json::from_slice(&fs::read(&path).unwrap_or_default()).unwrap_or_default();
        for plugin in self.plugins().iter().rev() {
            self.call("DEL", plugin, id, namespace, &cached["result"]).await?;
        }
        fs::remove_file(&path).map_err(Error::file("removing", path))
    }

    fn plugins(&self) -> &[Value] {
        self.list["plugins"].as_array().map_or(&[], Vec::as_slice)
    }

    fn remember(&self, id: &str, cache: &Path, result: &Value) -> Result<()> {
        let path = cache.join(id);
        let document = json!({"list": self.list, "arguments": self.arguments, "result": result}).to_string();
        // Skip fsync, because a reboot removes the network namespace that this file describes.
        durable_file::Options::new().no_sync().write(&path, document).map_err(Error::file("writing", path))
    }

    async fn call(
        &self,
        verb: &str,
        plugin: &Value,
        id: &str,
        namespace: &Path,
        previous: &Value,
    ) -> Result<Value> {
        let kind = plugin["type"].as_str().unwrap_or_default();
        let failed = |reason: String| Error::Program { program: format!("CNI plugin {kind} {verb}"), reason };
        if kind.is_empty() || kind.contains('/') {
            return Err(failed("missing or invalid plugin type in the configuration".into()));
        }
        let program = self.bin_dirs.iter().map(|directory| directory.join(kind)).find(|path| path.exists());
        let program = program.ok_or_else(|| failed(format!("no such binary in {:?}", self.bin_dirs)))?;
        let search: Vec<String> = self.bin_dirs.iter().map(|path| path.display().to_string()).collect();
        let mut child = Command::new(program)
            .env("CNI_COMMAND", verb)
            .env("CNI_CONTAINERID", id)
            .env("CNI_NETNS", namespace)
            .env("CNI_IFNAME", INTERFACE)
            .env("CNI_ARGS", &self.arguments)
            .env("CNI_PATH", search.join(":"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| failed(error.to_string()))?;
        let group = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
        let run = std::pin::pin!(async {
            if let Some(mut stdin) = child.stdin.take() {
                stdin.write_all(self.configuration(plugin, previous).to_string().as_bytes()).await?;
            }
            child.wait_with_output().await
        });
        let Ok(output) = tokio::time::timeout(CNI_TIMEOUT, run).await else {
            // Also kill delegated plugins, which could otherwise allocate an address after the rollback.
            _ = group.map(|group| kill_process_group(group, Signal::KILL));
            return Err(failed(format!("timed out after {CNI_TIMEOUT:?}")));
        };
        let output = output.map_err(|error| failed(error.to_string()))?;
        let response: Value = api::json::from_slice(&output.stdout).unwrap_or(Value::Null);
        if output.status.success() {
            return Ok(response);
        }
        let error_message = response["msg"]
            .as_str()
            .map(|text| format!("{text} {}", response["details"].as_str().unwrap_or("")));
        Err(failed(
            error_message
                .unwrap_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned())
                .trim()
                .to_string(),
        ))
    }

    /// Builds a plugin's input: its own configuration, the list's name and version, and the previous result.
    fn configuration(&self, plugin: &Value, previous: &Value) -> Value {
        let mut all: Map<String, Value> = plugin.as_object().cloned().unwrap_or_default();
        all.insert("name".into(), self.list["name"].clone());
        all.insert("cniVersion".into(), self.list["cniVersion"].clone());
        if !previous.is_null() {
            all.insert("prevResult".into(), previous.clone());
        }
        Value::Object(all)
    }
}

fn addresses(result: &Value) -> Vec<IpAddr> {
    let all = result["ips"].as_array().map_or(&[][..], Vec::as_slice);
    all.iter().filter_map(|ip| ip["address"].as_str()?.split('/').next()?.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    /// Creates two plugins that log their invocations. The second adds an address to the result of the first.
    fn prepare(directory: &Path) -> Cni {
        for (name, address) in [("first", "10.9.0.2/24"), ("second", "fd09::2/64")] {
            let script = format!(
                "#!/bin/sh\ninput=$(cat)\necho \"$CNI_COMMAND {name} $CNI_IFNAME\" >> {0}/calls\n\
                 case \"$input\" in *prevResult*) previous=yes;; *) previous=no;; esac\n\
                 echo \"prev $previous\" >> {0}/calls\necho \"$CNI_ARGS\" >> {0}/arguments\n\
                 echo '{{\"cniVersion\":\"1.0.0\",\"ips\":[{{\"address\":\"{address}\"}}]}}'\n",
                directory.display()
            );
            fs::write(directory.join(name), script).unwrap();
            fs::set_permissions(directory.join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        let list = json!({"cniVersion": "1.0.0", "name": "test", "plugins": [{"type": "first"}, {"type": "second"}]});
        fs::write(directory.join("10-test.conflist"), list.to_string()).unwrap();
        Cni { conf_dir: Some(directory.into()), bin_dirs: vec![directory.into()] }
    }

    #[tokio::test]
    async fn plugins_are_chained_and_undone_in_reverse() {
        let directory = tempfile::tempdir().unwrap();
        let options = prepare(directory.path());
        let cache = directory.path().join("cache");
        let pod = PodIdentity { namespace: "shop".into(), name: "web".into(), uid: "u".into() };
        let plugins = Plugins::load(&options).unwrap().for_pod("pod", &pod);
        let attached = plugins.add("pod", Path::new("/ns"), &cache).await.unwrap();
        assert_eq!(attached.addresses, ["fd09::2".parse::<IpAddr>().unwrap()]);
        let again = Plugins::of_attachment("pod", &cache, &options).unwrap().unwrap();
        again.delete("pod", Path::new("/ns"), &cache).await.unwrap();
        assert!(Plugins::of_attachment("pod", &cache, &options).unwrap().is_none());
        let cni_args = "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web;K8S_POD_INFRA_CONTAINER_ID=pod;K8S_POD_UID=u\n";
        assert_eq!(fs::read_to_string(directory.path().join("arguments")).unwrap(), cni_args.repeat(4));
        let calls = fs::read_to_string(directory.path().join("calls")).unwrap();
        assert_eq!(
            calls.lines().collect::<Vec<_>>(),
            [
                "ADD first eth0",
                "prev no",
                "ADD second eth0",
                "prev yes",
                "DEL second eth0",
                "prev yes",
                "DEL first eth0",
                "prev yes",
            ]
        );
    }

    #[tokio::test]
    async fn a_network_that_selects_cni_waits_for_its_configuration() {
        let directory = tempfile::tempdir().unwrap();
        let mut options = crate::pod::Options::new("test", directory.path().join("state"));
        assert_eq!(options.cni.conf_dir, None, "CNI must be selected deliberately");
        options.cni.conf_dir = Some(directory.path().into());
        options.pod_cidrs = vec!["10.244.1.0/24".parse().unwrap()];
        let network = crate::pod::PodNetwork::new(options).unwrap();
        assert!(network.not_ready().unwrap().contains("no CNI configuration"));
        prepare(directory.path());
        assert_eq!(network.not_ready(), None);
    }

    #[tokio::test]
    async fn a_hung_plugin_is_killed_with_its_children_and_undone() {
        let directory = tempfile::tempdir().unwrap();
        let plugins = Plugins::load(&prepare(directory.path())).unwrap();
        let [cache, lock, hung] = ["cache", "lock", "hung"].map(|name| directory.path().join(name));
        // DEL needs the lock that a child process of ADD holds.
        let script = format!(
            "#!/bin/sh\ncat\n\
             flock -w 20 {lock:?} sh -c '[ $CNI_COMMAND = DEL ] || (touch {hung:?}; sleep 60)'"
        );
        fs::write(directory.path().join("second"), script).unwrap();
        let expire = async {
            while !hung.exists() {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
            tokio::time::pause();
            tokio::time::advance(CNI_TIMEOUT).await;
            tokio::time::resume();
        };
        let (added, ()) = tokio::join!(plugins.add("pod", Path::new("/ns"), &cache), expire);
        let error = added.unwrap_err().to_string();
        assert!(error.contains("ADD") && error.contains("timed out"), "{error}");
        assert!(fs::read_to_string(directory.path().join("calls")).unwrap().contains("DEL first"));
    }
}
