//! Pulls from a real registry, Debian's `docker-registry`: with TLS and a password, and through a mirror.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, ensure};
use harness::{Cluster, process::Process, program, wait_for};
use runtime::image::{
    build::{Content, Recipe, build},
    config,
};
use serde_json::{Value, json};

use crate::api::{
    attacks::pods::{container, pod, run},
    listeners::Listeners,
};

/// The user `ann` with the password `secret`.
const HTPASSWD: &str = "ann:$2y$04$Ue5HqBbSVgiT8xxs.73V2edraUmswU8mlIgdL3zq7c5m9cMUk4mY6\n";

/// A registry that runs until it is dropped.
struct Registry {
    address: SocketAddr,
    log: PathBuf,
    _process: Process,
}

impl Registry {
    /// Starts a registry. Registries with the same `dir` share their images.
    fn start(binary: &Path, dir: &Path, host: IpAddr, is_private: bool) -> anyhow::Result<Self> {
        let address = TcpListener::bind((host, 0))?.local_addr()?;
        let mut settings = json!({
            "version": "0.1", "log": {"level": "error"}, "http": {"addr": address.to_string()},
            "storage": {"filesystem": {"rootdirectory": dir.join("storage")}},
        });
        if is_private {
            // A self-signed server certificate marked as a CA, as `openssl req -x509` creates.
            let mut certificate = rcgen::CertificateParams::new([host.to_string()])?;
            certificate.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            let key = key_pair::generate()?;
            fs::write(dir.join("tls.crt"), certificate.self_signed(&key)?.pem())?;
            fs::write(dir.join("tls.key"), key.serialize_pem())?;
            fs::write(dir.join("htpasswd"), HTPASSWD)?;
            settings["http"]["tls"] = json!({"certificate": dir.join("tls.crt"), "key": dir.join("tls.key")});
            settings["auth"] = json!({"htpasswd": {"realm": "test", "path": dir.join("htpasswd")}});
        }
        let [file, log] = ["yaml", "log"].map(|end| dir.join(format!("{}.{end}", address.port())));
        fs::write(&file, settings.to_string())?;
        let mut command = Command::new(binary);
        command.arg("serve").arg(file);
        let registry = Self { address, _process: Process::spawn(command, log.clone())?, log };
        wait_for("the registry listens", || Ok(TcpStream::connect(address)?))?;
        Ok(registry)
    }

    /// Pushes busybox with a file `/data/name`, where `/data` is a `VOLUME`. Returns the layer digest.
    fn push(&self, dir: &Path, repository: &str, user: &str) -> anyhow::Result<String> {
        let name = Content::Bytes(repository.into());
        let mut recipe = Recipe::busybox("image:1", Path::new("/bin/busybox")).file("data/name", 0o644, name);
        recipe.defaults.volumes.insert("/data".into(), json!({}));
        recipe.defaults.user = user.into();
        build(&recipe, &dir.join("image.tar"))?;
        ensure!(Command::new("tar").args(["xf", "image.tar"]).current_dir(dir).status()?.success());
        let digest = |descriptor: &Value| descriptor["digest"].as_str().unwrap_or_default().to_owned();
        let blob = |digest: &str| fs::read(dir.join("blobs").join(digest.replace(':', "/")));
        let index: Value = serde_json::from_slice(&fs::read(dir.join("index.json"))?)?;
        let bytes = blob(&digest(&index["manifests"][0]))?;
        let manifest: Value = serde_json::from_slice(&bytes)?;
        for digest in [&manifest["config"], &manifest["layers"][0]].map(digest) {
            let response = self.send("POST", &format!("/v2/{repository}/blobs/uploads/"), &[])?;
            let location =
                response.lines().find_map(|line| line.strip_prefix("Location: ")).context("no upload")?;
            self.send("PUT", &format!("{location}&digest={digest}"), &blob(&digest)?)?;
        }
        self.send("PUT", &format!("/v2/{repository}/manifests/1"), &bytes)?;
        Ok(digest(&manifest["layers"][0]))
    }

    fn send(&self, method: &str, target: &str, body: &[u8]) -> anyhow::Result<String> {
        let (host, kind, length) = (self.address, config::MANIFEST, body.len());
        let head = format!(
            "{method} {target} HTTP/1.0\r\nHost: {host}\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\n\r\n"
        );
        let (mut stream, mut response) = (TcpStream::connect(host)?, String::new());
        stream.write_all(&[head.as_bytes(), body].concat())?;
        stream.read_to_string(&mut response)?;
        ensure!(response.starts_with("HTTP/1.0 20"), "{method} {target}: {response}");
        Ok(response)
    }

    fn downloads(&self, digest: &str) -> anyhow::Result<usize> {
        let is_it =
            |line: &&str| line.contains("\"GET ") && line.contains(digest) && line.contains("\" 200 ");
        Ok(fs::read_to_string(&self.log)?.lines().filter(is_it).count())
    }
}

/// Mirror, CA and credential settings apply without a restart, and only authorized pods can use an image.
pub fn images_come_from_a_real_registry(cluster: &Cluster) -> anyhow::Result<()> {
    let Some(binary) = program("docker-registry") else {
        harness::skip("docker-registry");
        return Ok(());
    };
    let (dir, listeners) = (cluster.data_dir().with_file_name("registry"), Listeners::of(cluster)?);
    fs::create_dir_all(&dir)?;
    let mirror = Registry::start(&binary, &dir, listeners.api.ip(), false)?;
    let private = Registry::start(&binary, &dir, listeners.api.ip(), true)?;
    let host = private.address.to_string();
    let sleeper = |name: &str, more: Value, spec: Value| {
        let mut pod = pod(name, &[container("c", "sleep 3600", &more)], &spec);
        pod["metadata"]["labels"] = json!({"test": "registry"});
        pod
    };
    let create = |pod: &Value| cluster.kubectl_with(&["create", "-f", "-"], &pod.to_string());
    let refused = |pod: Value, why: &str| {
        create(&pod)?;
        let name = pod["metadata"]["name"].as_str().unwrap_or_default();
        wait_for(&format!("{name} is refused"), || {
            let status = cluster.get(&["pod", name])?["status"].take();
            ensure!(status["containerStatuses"][0]["state"]["waiting"].to_string().contains(why), "{status}");
            Ok(())
        })
    };
    let secret_layer = mirror.push(&dir, "secret", "")?;
    let (image, login) = (format!("{host}/secret:1"), json!({"imagePullSecrets": [{"name": "login"}]}));
    let user = "--docker-username=ann --docker-password=secret";
    cluster.kubectl_line(&format!("create secret docker-registry login --docker-server={host} {user}"))?;
    refused(sleeper("unknown-authority", json!({"image": image}), login.clone()), "certificate")?;

    let mut settings = json!({
        "mirrors": {"docker.io": {"endpoint": [format!("http://{}", mirror.address)], "rewrite": {"^library/(.*)": "hub/$1"}}},
        "configs": {&host: {"tls": {"ca_file": dir.join("tls.crt")}}},
    });
    let file = cluster.data_dir().join("registries.yaml");
    fs::write(&file, settings.to_string())?;
    let layer = mirror.push(&dir, "hub/app", "")?;
    let read_only = json!({"image": "docker.io/app:1", "imagePullPolicy": "Always", "securityContext": {"readOnlyRootFilesystem": true}});
    create(&sleeper("mirrored-too", read_only.clone(), Value::Null))?;
    run(cluster, &sleeper("mirrored", read_only, Value::Null))?;
    let script = "echo ' is writable' >> /data/name && cat /data/name && ! touch /file";
    ensure!(cluster.kubectl(&["exec", "mirrored", "--", "sh", "-c", script])? == "hub/app is writable\n");

    mirror.push(&dir, "hub/minus-one", "4294967295")?;
    let non_root = json!({"image": "minus-one:1", "securityContext": {"runAsNonRoot": true}});
    refused(sleeper("non-root", non_root, Value::Null), "invalid user id")?;
    refused(sleeper("any-user", json!({"image": "minus-one:1"}), Value::Null), "must be between")?;

    run(cluster, &sleeper("owner", json!({"image": image}), login.clone()))?;
    cluster.kill(&listeners.node)?;
    cluster.again()?;
    let digest = cluster.get(&["pod", "owner"])?["status"]["containerStatuses"][0]["imageID"].take();
    refused(sleeper("by-tag", json!({"image": image}), Value::Null), "401")?;
    refused(sleeper("by-digest", json!({"image": digest}), Value::Null), "401")?;
    let never = json!({"image": image, "imagePullPolicy": "Never"});
    refused(sleeper("never", never.clone(), Value::Null), "ErrImageNeverPull")?;
    let volumes = json!({"volumes": [{"name": "v", "image": {"reference": image}}]});
    refused(
        sleeper("as-volume", json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]}), volumes),
        "401",
    )?;
    run(cluster, &sleeper("same-secret", never, login))?;

    settings["configs"][&host]["auth"] = json!({"username": "ann", "password": "secret"});
    fs::write(&file, settings.to_string())?;
    run(cluster, &sleeper("password-of-the-node", json!({"image": image}), Value::Null))?;
    let downloads = (mirror.downloads(&layer)?, private.downloads(&secret_layer)?);
    ensure!(downloads == (1, 1), "layers were downloaded {downloads:?} times");
    fs::remove_file(file)?;
    cluster.kubectl(&["delete", "pod", "-l", "test=registry", "--timeout=60s"]).map(drop)
}
