//! Tests for container isolation and user identity.

use std::path::Path;

use kontiki_runtime::image::build::{Content, Recipe, build};
use proto::cri::security_profile::ProfileType;
use proto::cri::*;

use crate::support::{Node, host_mount, in_a_pod, on_a_node, sandbox_with, shell, strings, until, with};

fn adding(capabilities: &[&str]) -> Option<Capability> {
    Some(Capability { add_capabilities: strings(capabilities), ..Capability::default() })
}

/// Disables AppArmor, whose default profile would mask the protection under test.
fn unconfined() -> Option<SecurityProfile> {
    Some(SecurityProfile { profile_type: ProfileType::Unconfined.into(), ..SecurityProfile::default() })
}

fn privileged() -> ContainerConfig {
    let security = LinuxContainerSecurityContext { privileged: true, ..Default::default() };
    with(shell("main", "sleep 1000"), security)
}

#[test]
fn a_shared_pid_namespace_does_not_expose_the_host() {
    on_a_node("pause", async |node| {
        let options = NamespaceOption { pid: NamespaceMode::Pod.into(), ..NamespaceOption::default() };
        let sandbox = sandbox_with(node, "pause", &options);
        let pod = node.run_pod(&sandbox).await;
        let security = LinuxContainerSecurityContext {
            namespace_options: Some(options.clone()),
            capabilities: adding(&["SYS_PTRACE"]),
            apparmor: unconfined(),
            ..LinuxContainerSecurityContext::default()
        };
        let id = node.run_container(&pod, with(shell("main", "sleep 1000"), security.clone())).await;
        // The pause process can be inspected, but exposes nothing from the host.
        let (seen, _) =
            node.exec(&id, &["ls", "-a", "/proc/1/root/", "/proc/1/root/../../../", "/proc/1/cwd/.."]).await;
        let names: Vec<&str> =
            seen.lines().filter(|line| !line.starts_with("/proc") && !line.is_empty()).collect();
        assert!(
            names.iter().all(|name| [".", "..", "pause"].contains(name)) && names.contains(&"pause"),
            "{seen}"
        );
        assert_eq!(node.exec(&id, &["readlink", "/proc/1/exe"]).await, ("/pause\n".into(), 0));
        assert_eq!(node.exec(&id, &["ls", "/proc/1/fd"]).await, (String::new(), 0), "no open files");
        let (status, _) = node.exec(&id, &["cat", "/proc/1/status"]).await;
        assert!(status.contains("CapPrm:\t0000000000000000") && status.contains("Seccomp:\t2"), "{status}");
        // The pause process reaps orphans.
        let orphan = "(sh -c 'sleep 0.01 & exec true' &); sleep 0.3; ps -o stat,args | grep -c ^Z";
        assert_eq!(node.exec(&id, &["sh", "-c", orphan]).await.0, "0\n");

        // The runtime enters the working directory while still privileged, so the directory must not resolve
        // to a path outside the container.
        let other = node.details(&id).await["pid"].as_i64().unwrap();
        let (inside, _) = node.exec(&id, &["sh", "-c", "ps -o pid,args | grep 'sleep 100[0]'"]).await;
        let inside = inside.split_whitespace().next().unwrap().to_string();
        assert_ne!(inside, other.to_string());
        for (name, directory) in [("link", format!("/proc/{inside}/root/bin")), ("cwd", "/proc/1/cwd".into())]
        {
            let mut config = with(shell(name, "ls"), security.clone());
            config.working_dir = directory;
            let why = node.fail_to_start(&pod, config).await;
            assert!(why.contains("is outside of the container"), "{name}: {why}");
            let log = node.path(&format!("logs/pause/{name}/0.log"));
            node.wait_for_text(&log, "is outside of the container").await;
        }
        node.remove_pod(&pod).await;
    });
}

/// Freezes the pod during an exec, which stops the helper when it joins the container's cgroup. Checks what
/// the helper holds, and returns whether it is a fork of the shim.
async fn is_exec_helper_forked(node: &mut Node, name: &str, pod: &str, id: &str) -> bool {
    let (shim, init) = (node.shim_pid(pod).await.to_string(), node.details(id).await["pid"].to_string());
    let read =
        |pid: &str, file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let freezer = |pid: &str| {
        let groups = read(pid, "cgroup");
        groups.lines().find(|line| line.contains(":freezer:")).or(groups.lines().last()).map(str::to_owned)
    };
    let find_helper = || {
        let names = std::fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.file_name());
        let group = freezer(&init);
        names.filter_map(|name| name.into_string().ok()).find(|pid| *pid != init && freezer(pid) == group)
    };
    let freeze = |v1, v2| {
        crate::stalls::set(node, name, [("freezer", "freezer.state", v1), ("", "cgroup.freeze", v2)])
    };
    freeze("FROZEN", "1");
    let inspect = async {
        until("the helper is frozen", async || find_helper().is_some()).await;
        let helper = find_helper().unwrap();
        let files = std::fs::read_dir(format!("/proc/{helper}/fd")).unwrap().flatten();
        let files: Vec<_> = files.filter_map(|file| file.path().read_link().ok()).collect();
        let seen = (files, read(&helper, "status"), read(&helper, "cmdline"));
        freeze("THAWED", "0");
        seen
    };
    let mut runtime = node.runtime.clone();
    let request = ExecSyncRequest { container_id: id.into(), cmd: strings(&["true"]), timeout: 0 };
    let (reply, (mut files, status, arguments)) = tokio::join!(runtime.exec_sync(request), inspect);
    assert_eq!(reply.unwrap().into_inner().exit_code, 0);
    files.retain(|file| !file.starts_with("/sys/fs/cgroup"));
    assert_eq!(files.len(), 5, "the standard streams, the reply pipe and the pidfd: {files:?}");
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:\t")).unwrap();
    let stack_overflow = 1 << (nix::libc::SIGSEGV - 1) | 1 << (nix::libc::SIGBUS - 1);
    assert_eq!(u64::from_str_radix(caught, 16).unwrap() & 0x7fff_ffff & !stack_overflow, 0, "{status}");
    arguments == read(&shim, "cmdline")
}

#[test]
fn an_exec_inherits_no_files_and_no_memory_that_the_pod_could_read() {
    let _inheritable = rustix::io::dup(std::fs::File::open("/dev/null").unwrap()).unwrap();
    in_a_pod("helper", async |node, pod| {
        let id = node.run_container(pod, shell("main", "exec sleep 1000")).await;
        assert!(is_exec_helper_forked(node, "helper", pod, &id).await);
        let security =
            LinuxContainerSecurityContext { capabilities: adding(&["SYS_PTRACE"]), ..Default::default() };
        node.run_container(pod, with(shell("debugger", "exec sleep 1000"), security)).await;
        assert!(!is_exec_helper_forked(node, "helper", pod, &id).await);
    });
}

#[test]
fn image_symlinks_cannot_escape_to_the_host() {
    on_a_node("links", async |node| {
        let outside = node.path("outside");
        std::fs::create_dir(&outside).unwrap();
        let link = || Content::Link(outside.display().to_string());
        for path in ["data", "dev"] {
            let name = format!("docker.io/library/linked-{path}:1");
            // The link target also exists inside the image.
            let recipe = Recipe::hello(&name, "1", Path::new("/bin/busybox")).file(path, 0o777, link()).file(
                &outside.display().to_string(),
                0o755,
                Content::Directory,
            );
            build(&recipe, &node.path(&format!("images/{path}.tar"))).unwrap();
        }
        node.kill_and_restart().await;
        let pod = node.run_pod(&node.pod("links")).await;
        let from = |image: &str| {
            let mut config = shell(image, "sleep 1000");
            let image = format!("docker.io/library/linked-{image}:1");
            config.image = Some(ImageSpec { image, ..ImageSpec::default() });
            config.mounts = vec![host_mount("/data/sub", &node.path("volume"))];
            config
        };
        let (data, dev) = (from("data"), from("dev"));
        let id = node.run_container(&pod, data).await;
        assert_eq!(node.exec(&id, &["touch", "/data/sub/file"]).await, (String::new(), 0));
        assert!(node.path("volume/file").exists());
        let refused = node.try_create(&pod, dev).await.unwrap_err();
        assert!(refused.message().contains("/dev in the image is not a directory"), "{refused}");
        assert_eq!(std::fs::read_dir(&outside).unwrap().count(), 0);
        node.remove_pod(&pod).await;
    });
}

#[test]
fn a_device_may_be_anywhere_in_a_container() {
    in_a_pod("anywhere", async |node, pod| {
        let mut config = shell("main", "sleep 1000");
        // `/dev/kmsg` exists on every machine and is denied to containers by default.
        let (host_path, container_path) = ("/dev/kmsg".into(), "/mnt/disk".into());
        config.devices = vec![Device { host_path, container_path, permissions: "w".into() }];
        let id = node.run_container(pod, config).await;
        let script = "test -c /mnt/disk && true > /mnt/disk";
        assert_eq!(node.exec(&id, &["sh", "-c", script]).await, (String::new(), 0));
    });
}

#[test]
fn a_storage_driver_gets_the_hosts_devices_and_leaves_no_mounts_there() {
    on_a_node("driver", async |node| {
        let [devices, pods, etc] = ["devices", "pods", "etc"].map(|name| node.path(name));
        for directory in [&devices, &pods, &etc] {
            std::fs::create_dir(directory).unwrap();
            rustix::mount::mount_bind(directory, directory).unwrap();
            rustix::mount::mount_change(directory, rustix::mount::MountPropagationFlags::SHARED).unwrap();
        }
        for (file, text) in [(devices.join("ptmx"), "of the host"), (node.path("words"), "last words")] {
            std::fs::write(file, text).unwrap();
        }
        let pod = node.run_pod(&node.pod("driver")).await;
        let mut config = privileged();
        config.mounts = [
            ("/dev/termination-log", node.path("words"), MountPropagation::PropagationPrivate),
            ("/dev", devices.clone(), MountPropagation::PropagationPrivate),
            ("/etc", etc.clone(), MountPropagation::PropagationPrivate),
            ("/pods", pods.clone(), MountPropagation::PropagationBidirectional),
        ]
        .map(|(path, host, propagation)| Mount { propagation: propagation.into(), ..host_mount(path, &host) })
        .into();
        let id = node.run_container(&pod, config).await;
        let read = node.exec(&id, &["cat", "/dev/ptmx", "/dev/termination-log"]).await;
        assert_eq!(read, ("of the hostlast words".to_owned(), 0));
        let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        for directory in [&devices, &etc] {
            assert!(!table.contains(&format!("{}/", directory.display())), "{table}");
        }
        node.remove_pod(&pod).await;
        for directory in [&devices, &pods, &etc] {
            rustix::mount::unmount(directory, rustix::mount::UnmountFlags::DETACH).unwrap();
        }
    });
}

#[test]
fn mounts_propagate_as_requested() {
    on_a_node("spread", async |node| {
        let shared = node.path("shared");
        std::fs::create_dir(&shared).unwrap();
        rustix::mount::mount_bind(&shared, &shared).unwrap();
        rustix::mount::mount_change(&shared, rustix::mount::MountPropagationFlags::SHARED).unwrap();
        let pod = node.run_pod(&node.pod("spread")).await;
        let mut config = privileged();
        config.mounts = [
            ("/both", MountPropagation::PropagationBidirectional),
            ("/in", MountPropagation::PropagationHostToContainer),
            ("/none", MountPropagation::PropagationPrivate),
            ("/none/in", MountPropagation::PropagationHostToContainer),
        ]
        .map(|(path, propagation)| Mount { propagation: propagation.into(), ..host_mount(path, &shared) })
        .into();
        let id = node.run_container(&pod, config).await;
        let mount = |at: &str| format!("mkdir -p {at}/x && mount -t tmpfs x {at}/x && touch {at}/x/file");

        std::fs::create_dir(shared.join("host")).unwrap();
        rustix::mount::mount("tmpfs", shared.join("host"), "tmpfs", rustix::mount::MountFlags::empty(), None)
            .unwrap();
        std::fs::write(shared.join("host/file"), "").unwrap();
        let mut seen = Vec::new();
        for at in ["/both", "/in", "/none", "/none/in"] {
            seen.push(node.exec(&id, &["test", "-e", &format!("{at}/host/file")]).await.1 == 0);
        }
        assert_eq!(seen, [true, true, false, true]);

        for (at, on_host) in [("/none", false), ("/in", false), ("/both", true)] {
            let (output_text, code) = node.exec(&id, &["sh", "-c", &mount(at)]).await;
            assert_eq!(code, 0, "{output_text}");
            assert_eq!(shared.join("x/file").exists(), on_host, "{at}");
        }
        node.remove_pod(&pod).await;
        for inner in ["x", "host"] {
            rustix::mount::unmount(shared.join(inner), rustix::mount::UnmountFlags::DETACH).unwrap();
        }
        rustix::mount::unmount(&shared, rustix::mount::UnmountFlags::DETACH).unwrap();
    });
}

/// Returns namespace options with a user namespace.
fn own_users(pid: NamespaceMode) -> NamespaceOption {
    let ids = vec![IdMapping { host_id: 327_680, container_id: 0, length: 65_536 }];
    let users = UserNamespace { mode: NamespaceMode::Pod.into(), uids: ids.clone(), gids: ids };
    NamespaceOption { pid: pid.into(), userns_options: Some(users), ..NamespaceOption::default() }
}

#[test]
fn a_user_namespace_grants_no_host_privileges() {
    use std::os::unix::fs::MetadataExt;
    on_a_node("users", async |node| {
        let options = own_users(NamespaceMode::Container);
        let mut sandbox = sandbox_with(node, "users", &options);
        sandbox.linux.as_mut().unwrap().sysctls = [
            ("net.ipv4.ip_unprivileged_port_start".into(), "80".into()),
            ("kernel.msgmax".into(), "4096".into()),
        ]
        .into();
        let pod = node.run_pod(&sandbox).await;
        let ids = options.userns_options.as_ref().unwrap().uids.clone();
        let data = node.path("data");
        std::fs::create_dir(&data).unwrap();
        std::fs::write(data.join("file"), "secret").unwrap();
        let (mode, owner) = (std::os::unix::fs::PermissionsExt::from_mode(0o640), Some(1000));
        std::fs::set_permissions(data.join("file"), mode).unwrap();
        std::os::unix::fs::chown(data.join("file"), owner, Some(2000)).unwrap();
        let volume = Mount { uid_mappings: ids.clone(), gid_mappings: ids, ..host_mount("/data", &data) };
        let security = LinuxContainerSecurityContext {
            namespace_options: Some(options.clone()),
            capabilities: adding(&["SYS_ADMIN", "NET_ADMIN"]),
            apparmor: unconfined(),
            seccomp: Some(SecurityProfile {
                profile_type: ProfileType::RuntimeDefault.into(),
                ..SecurityProfile::default()
            }),
            ..LinuxContainerSecurityContext::default()
        };
        let mut config = with(shell("root", "echo begun; sleep 1000"), security.clone());
        config.mounts = vec![volume.clone()];
        config.working_dir = "/made/up".into();
        let root = node.run_container(&pod, config).await;
        node.wait_for_text(&node.path("logs/users/root/0.log"), "begun").await;

        let pid = node.details(&root).await["pid"].as_i64().unwrap();
        assert_eq!(std::fs::metadata(format!("/proc/{pid}")).unwrap().uid(), 327_680);
        let run = async |node: &mut Node, id: &str, script: &str| node.exec(id, &["sh", "-c", script]).await;
        let owners =
            "stat -c '%u:%g' /bin /proc/self/. /made/up /etc/resolv.conf /dev /dev/null /data /data/file";
        let expected = "0:0\n0:0\n0:0\n0:0\n0:0\n0:0\n0:0\n1000:2000\n";
        assert_eq!(run(node, &root, owners).await, (expected.into(), 0));
        assert_eq!(
            run(node, &root, "id -u; touch /new /data/new; cat /data/file").await,
            ("0\nsecret".into(), 0)
        );
        assert_eq!(data.join("new").metadata().unwrap().uid(), 0, "on disk it is the same user");

        // The pod's root can administer the pod's resources and nothing else.
        assert_eq!(run(node, &root, "ip addr add 10.9.9.9/32 dev lo && mount -t tmpfs x /tmp").await.1, 0);
        for forbidden in [
            "umount /data",
            "umount /proc/kcore",
            "mknod /disk b 254 0",
            "echo 1 > /proc/sys/kernel/panic",
            "mount -o remount,rw /sys",
        ] {
            assert_ne!(run(node, &root, forbidden).await.1, 0, "{forbidden}");
        }
        let settings = "cat /proc/sys/net/ipv4/ip_unprivileged_port_start /proc/sys/kernel/msgmax";
        assert_eq!(run(node, &root, settings).await, ("80\n4096\n".into(), 0));

        let user = LinuxContainerSecurityContext {
            run_as_user: Some(Int64Value { value: 1001 }),
            supplemental_groups: vec![2000],
            capabilities: None,
            ..security
        };
        let mut config = with(shell("user", "echo begun > /dev/stdout; sleep 1000"), user);
        config.mounts = vec![volume];
        let user = node.run_container(&pod, config).await;
        node.wait_for_text(&node.path("logs/users/user/0.log"), "begun").await;
        assert_eq!(
            run(node, &user, "id -u; id -G; cat /data/file").await,
            ("1001\n0 2000\nsecret".into(), 0)
        );
        assert_ne!(run(node, &user, "echo x > /data/file").await.1, 0, "the group may only read");
        // Target another container's PID namespace, as `kubectl debug` does.
        let target =
            NamespaceOption { pid: NamespaceMode::Target.into(), target_id: user.clone(), ..options.clone() };
        let debug = LinuxContainerSecurityContext {
            namespace_options: Some(target),
            ..LinuxContainerSecurityContext::default()
        };
        let debug = node.run_container(&pod, with(shell("debug", "sleep 4712"), debug)).await;
        let (seen, _) = run(node, &debug, "cat /proc/self/uid_map; ps -o user,args").await;
        assert!(seen.contains("327680") && seen.contains("sleep 1000"), "{seen}");
        node.remove_pod(&pod).await;

        // Repeat with a shared PID namespace.
        let options = own_users(NamespaceMode::Pod);
        let sandbox = sandbox_with(node, "together", &options);
        let pod = node.run_pod(&sandbox).await;
        let security = LinuxContainerSecurityContext {
            namespace_options: Some(options),
            ..LinuxContainerSecurityContext::default()
        };
        let id = node.run_container(&pod, with(shell("main", "sleep 1000"), security)).await;
        let (seen, _) = run(node, &id, "cat /proc/self/uid_map; ps -o user,args").await;
        assert!(seen.contains("327680") && seen.contains("sleep 1000"), "{seen}");
        node.remove_pod(&pod).await;
    });
}

#[test]
fn a_volume_that_lands_on_the_root_writes_nothing_to_the_host() {
    in_a_pod("cover", async |node, pod| {
        let [outer, inner, victim] = ["outer", "inner", "victim"].map(|name| node.path(name));
        [&outer, &inner, &victim].into_iter().for_each(|path| std::fs::create_dir(path).unwrap());
        std::os::unix::fs::symlink("/", outer.join("root")).unwrap();
        std::os::unix::fs::symlink(&victim, inner.join("dev")).unwrap();
        let mounts = vec![host_mount("/a/b/c/d", &outer), host_mount("/a/b/c/d/root", &inner)];
        let covered = ContainerConfig { mounts, ..shell("covered", "true") };
        node.fail_to_start(pod, covered).await;
        assert_eq!(std::fs::read_dir(&victim).unwrap().count(), 0);

        let id = node.run_container(pod, shell("plain", "sleep 1000")).await;
        let (seen, _) = node.exec(&id, &["sh", "-c", "ls -a /; cat /proc/self/mountinfo"]).await;
        assert!(seen.contains("/dev/pts") && !seen.contains("covered"), "{seen}");
    });
}

#[test]
fn writes_to_the_sandbox_files_count_as_disk_usage() {
    in_a_pod("etc-usage", async |node, pod| {
        let id = node.run_container(pod, shell("main", "exec sleep 1000")).await;
        let fill = "for f in hostname resolv.conf; do printf %1000000s x >>/etc/$f; done";
        assert_eq!(node.exec(&id, &["sh", "-c", fill]).await.1, 0);
        let request = ContainerStatsRequest { container_id: id };
        let stats = node.runtime.container_stats(request).await.unwrap().into_inner().stats.unwrap();
        assert!(stats.writable_layer.unwrap().used_bytes.unwrap().value > 1_900_000);
    });
}
