//! Tests for cgroup v2. On a host with v1, they use the controllers that no v1 hierarchy has claimed.

use std::fs;
use std::path::Path;

use crate::support::*;

/// Returns the type, source and superblock options of the topmost mount at `/sys/fs/cgroup`.
fn cgroup_mount(mountinfo: &str) -> &str {
    mountinfo.lines().rfind(|line| line.contains(" /sys/fs/cgroup ")).unwrap().split_once(" - ").unwrap().1
}

#[test]
fn a_container_with_nested_cgroups_can_be_entered_and_removed() {
    if !isolate() {
        return;
    }
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    // Prefer an existing mount, because a new one resets the hierarchy's options.
    let script = "mount --make-rprivate / && cd $0 &&
        { [ -e cgroup.controllers ] || mount --bind unified $0 || mount -t cgroup2 none $0; }";
    assert!(run("sh", &["-c", script, "/sys/fs/cgroup"]));
    let available = fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").unwrap();
    let is_domain = |name: &&str| ["memory", "io", "hugetlb", "rdma", "misc"].contains(name);
    let Some(controller) = available.split_whitespace().find(is_domain) else {
        return test_support::skip("a cgroup v2 domain controller");
    };
    let mounts = fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
    on_a_node("nested", async |node| {
        let pod = node.run_pod(&node.pod("nested")).await;
        let id = node.run_container(&pod, shell("main", "exec sleep 1000")).await;
        let own_group = ["grep", "^0::", "/proc/self/cgroup"];
        assert_eq!(node.exec(&id, &own_group).await, ("0::/\n".into(), 0));

        let group = format!("/sys/fs/cgroup{}/kubepods/nested/{id}", node.cgroup());
        let group = Path::new(&group);
        fs::create_dir(group.join("init.scope")).unwrap();
        fs::write(group.join("init.scope/cgroup.procs"), node.details(&id).await["pid"].to_string()).unwrap();
        fs::write(group.join("cgroup.subtree_control"), format!("+{controller}")).unwrap();
        assert_eq!(node.exec(&id, &own_group).await, ("0::/init.scope\n".into(), 0));

        // Unlike a bind mount, a new mount would have another source and no options.
        let security = proto::cri::LinuxContainerSecurityContext { privileged: true, ..Default::default() };
        let id = node.run_container(&pod, with(shell("privileged", "exec sleep 1000"), security)).await;
        let (inside, _) = node.exec(&id, &["cat", "/proc/self/mountinfo"]).await;
        assert_eq!(cgroup_mount(&inside), cgroup_mount(&mounts));
        assert_eq!(node.exec(&id, &["mkdir", group.join("writable").to_str().unwrap()]).await.1, 0);

        let (original, moved) = (group.with_file_name(&id), group.with_file_name("moved"));
        fs::create_dir(&moved).unwrap();
        fs::write(moved.join("cgroup.procs"), node.details(&id).await["pid"].to_string()).unwrap();
        fs::remove_dir(original).unwrap();
        assert!(node.exec(&id, &own_group).await.0.ends_with("/nested/moved\n"));
        node.remove_pod(&pod).await;
        assert!(!group.exists());
    });
}
