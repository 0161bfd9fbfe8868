# A difference reads `KEY: REFERENCE => OURS`. An entry accepts those that match one of its `lines` in one of its `shapes` (default: all).
# Both are regular expressions that must match completely.

intended:
- reason: Our mounts are stricter. Volumes in memory are nosuid and nodev, and read-only mounts keep the host's restrictions.
  lines:
  - 'mount \S+: (tmpfs r[ow]),(relatime size=\w+) => \1,nosuid,nodev,\2'
  - 'mount \S+: tmpfs ro,relatime size=\w+ => tmpfs ro,nosuid,nodev,relatime'
  - 'mount \S+: (\w+ ro),(relatime.*) => \1,nosuid,nodev,noexec,\2'
- reason: On cgroup v1, a privileged container's hierarchies keep the host's nosuid, nodev and noexec flags, which have no effect there.
  shapes: .*privileged.*|host-(everything|read-only|not-recursive|slave|shared)
  lines: ['mount /sys/fs/cgroup/\S+: (cgroup2? rw),nosuid,nodev,noexec,(.*) => \1,\2']
- reason: Masked files are mounts of the container's own null device, even if a volume replaces /dev/null.
  shapes: host-dev-null
  lines: ['mount /proc/\S+: (\w+ rw),.* => \1,.*']
- reason: A volume at /sys gives an unprivileged container no writable cgroups, and the runtime creates nothing inside it.
  shapes: host-sys|mount-at-sys
  lines: ['mount /sys/fs/cgroup\S*: .* => (cgroup ro,.*|\(absent\))', 'kubelet /volumes/\S+/v0/fs\S*: .* => \(absent\)']
- reason: The directory of a ConfigMap, Secret, projected or downward API volume is not world-writable. Containers mount it read-only anyway.
  shapes: (config|secret|downward|projected|token|file-at|mount-on).*|\w+-nested.*|sub-path-missing-key
  lines: ['(file /(v|v/x/y|tmp|a/b|\S+/serviceaccount)|kubelet /volumes/\S+): drwxrw(?P<s>[xs])rw[xt] (?P<owner>\S+) => drwxr-(?P=s)r-x (?P=owner)']
- reason: The agent's private files differ. Access is restricted at /var/lib/kubelet/pods, and not again below it.
  lines:
  - 'kubelet /(|volumes|containers(/\w+)?): drwxr-x--- 0:0 => drwxr-xr-x 0:0'
  - 'kubelet /(volumes|plugins\S*|volume-subpaths\S*): .* => \(absent\)'
  - 'kubelet /(resources.json|subpaths\S*): \(absent\) => .*'
  - "kubelet /volumes/\\S+: -rwxr-xr-x 0:0 '' => -rw-r--r-- 0:0 ''"
- reason: The agent also keeps a link for each claim, so that it can restart a pod without the API. Access is restricted at /var/lib/kubelet/pods.
  shapes: claim.*
  lines:
  - 'kubelet /volumes/kubernetes.io~persistent-volume-claim\S*: \(absent\) => .*'
  - 'kubelet /volumes/kubernetes.io~local-volume: drwxr-x--- 0:0 => drwxr-xr-x 0:0'
- reason: We apply the group in an image's USER, as Docker and the OCI specification do. The reference ignores it.
  shapes: image-user-(app-extra|app-7|1000-extra|1234-5678|0-7|only-group|repeated|app-missing)
  lines: ['process (Gid|Groups): .* => (7|2000|5678)\b.*', 'outcome: Running => CreateContainerError']
- reason: An image's VOLUME inside a volume of the pod is left out, because it would hide the pod's data.
  shapes: image-volume-inside
  lines: ['\w+ \S*/v0?/a: .* => \(absent\)']
- reason: A request to drop a capability is never ignored. Names may start with CAP_, and an unknown name is an error.
  shapes: caps-prefix|caps-drop-unknown
  lines: ['process Cap\w+: 00000000a80425fb => 00000000a80435fa', 'outcome: Running => CreateContainerError']
- reason: A layer with `..` in a name is refused as an attempt at path traversal.
  shapes: root-dot-dot
  lines: ['outcome: Running => ErrImagePull']
- reason: These pods run here and fail on the reference. No working manifest depends on the failure.
  shapes: pod-group-only|config-nested-file|image-workdir-relative|mount-at-dev
  lines: ['outcome: Failed\w* => (Running|Succeeded)']
- reason: Errors are worded differently. A command that cannot run is always a StartError, and the cause is also in the log.
  shapes: command-(not-in-path|missing|directory|not-executable)|workdir-file|binary-no-(interpreter|shebang)|resources-(too-much-.*|huge-pages)
  lines:
  - 'status\S*\.message: .* => (unable to start container process|Pod was rejected): .*'
  - 'log stderr: .* => F (exec:|entering) .*'
  - 'status\S*\.(exitCode: 1 => 128|reason: Error => StartError)'
- reason: A failed mount is worded differently.
  shapes: mount-(on-file|at-proc(-sys)?)|file-at-tmp|root-(hostname-loop|hosts-directory|proc-link|sys-file)
  lines: ['status\S*\.message: .* => unable to start container process: .*']
- reason: The status names an image as the pod does. containerd reports one of its tags, or its ID.
  shapes: format-(.*digest|untagged)
  lines: ['status\S*\.image: (sha256:\w+|\S+:latest) => localhost:5000/format-\S+']
- reason: HOME is never empty, and comes from the image's passwd file even if a volume replaces that.
  shapes: user-homeless|image-user-overridden|file-at-etc-passwd|mount-at-etc
  lines: ['env HOME: /? => /(root)?']

older reference:
- reason: Kubelet 1.34 and containerd 1.7 do not report a container's user or the resources of a whole pod.
  lines: ['status\.(\w+\.\w+\.user\.linux|allocatedResources|resources)\.\S+: \(absent\) => .*']
- reason: Older versions of runc do not make all mounts shared in a container with a Bidirectional volume.
  shapes: host-shared
  lines: ['mount \S+: .* => \S+ \S+ shared.*']
- reason: Kubelet 1.34 keeps the quotes of a value in an environment file.
  shapes: env-file
  lines: ["env A: 'a' => a"]
- reason: Older versions of runc leave a container's root a slave of the host's mount. Version 1.5 makes it private.
  lines: ['mount /: (overlay r[ow],relatime) master => \1']
- reason: Kubelet 1.34 does not give the symlink of a token the owner of its file.
  shapes: token-(non-root|fs-group)|projected-fs-group
  lines: ['\w+ \S+: lrwxrwxrwx 0:(\d+ \S+) => lrwxrwxrwx 1000:\1']
