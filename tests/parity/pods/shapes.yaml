# Each line is a pod. Its keys are fields of the container `main`, which runs probe.c, except for these:
#
#   metadata, spec         fields of the pod
#   security, podSecurity  the securityContext of the container and of the pod
#   sh                     a script as the command; one that keeps running ends with `exec /probe`
#   init, second           init containers and a second container
#   volumes, mounts        volumes are named v0, v1, ...; a mount defaults to v0 at /v
#   claim                  v0 is a claim for a local persistent volume
#   config, format         the image's config, and options of `build` in images.py
#   layers                 more layers, of entries `PATH[/] [text= copy= link= hardlink= fifo char mode= owner= mtime= xattr=]`; | is a newline
#   then                   `delete` or a patch, once the pod is ready
#   until                  when to observe: `exit`, the event `Unhealthy`, or values in the status, joined by `and`. The default is readiness or a failure
plain: {}

# Commands and exits
command: {command: [/probe, a]}
command-args: {command: [/probe], args: [a, "", "b c", "ü"]}
command-expansion: {command: [/probe, $(A), $$(A), $(MISSING), "$(A", $$$(A), $(), $A, $(PATH), $(KUBERNETES_SERVICE_PORT)], env: [{name: A, value: a}]}
command-relative: {command: [./probe]}
command-relative-to-workdir: {command: [../probe], workingDir: /tmp}
command-in-path: {command: [probe], env: [{name: PATH, value: "/missing:/"}]}
command-not-in-path: {command: [probe], until: exit}
command-missing: {command: [/missing], until: exit}
command-directory: {command: [/tmp], until: exit}
command-not-executable: {command: [/etc/passwd], until: exit}
command-in-volume: {command: [/v/probe], volumes: [emptyDir: {}], init: [{sh: cp /probe /v, mounts: [{}]}]}
command-in-memory-volume: {command: [/v/probe], volumes: [emptyDir: {medium: Memory, sizeLimit: 8Mi}], init: [{sh: cp /probe /v, mounts: [{}]}]}
workdir: {workingDir: /tmp}
workdir-missing: {workingDir: /a/b}
workdir-missing-non-root: {workingDir: /a/b, security: {runAsUser: 1000}}
workdir-missing-read-only: {workingDir: /a/b, security: {readOnlyRootFilesystem: true}}
workdir-in-volume: {workingDir: /v/a, volumes: [emptyDir: {}]}
workdir-file: {workingDir: /etc/passwd, until: exit}
workdir-forbidden: {workingDir: /a, layers: [[a/ mode=700]], security: {runAsUser: 1000}}
stdin: {stdin: true}
stdin-once: {stdin: true, stdinOnce: true}
tty: {tty: true}
tty-stdin-non-root: {tty: true, stdin: true, security: {runAsUser: 1000}}
exit-0: {sh: "true", until: exit}
exit-255: {sh: exit 255, until: exit}
exit-signal: {sh: sleep 1; kill -9 $$$$, spec: {shareProcessNamespace: true}, until: exit}
exit-with-children: {sh: "sleep 1000 & exit 3", until: exit}
exit-one-of-two: {second: {sh: exit 1}, until: exitCode=1 and phase=Running}
log-streams: {sh: "echo a; echo b >&2; echo; printf c", until: exit}
log-long-line: {sh: "printf '%20000s\\n' a", until: exit}
message: {sh: echo bye >/dev/termination-log, until: exit}
message-path: {sh: echo bye >/a/b, terminationMessagePath: /a/b, security: {runAsUser: 1000}, until: exit}
message-long: {sh: seq 3000 >/dev/termination-log, until: exit}
message-from-log: {sh: seq 100; exit 1, terminationMessagePolicy: FallbackToLogsOnError, until: exit}
message-from-log-success: {sh: echo a, terminationMessagePolicy: FallbackToLogsOnError, until: exit}
message-in-volume: {terminationMessagePath: /v/message, volumes: [emptyDir: {}]}

# Environment
env: {env: [{name: A, value: "a=b\nü"}, {name: EMPTY}, {name: 1 a.b-c, value: a}]}
env-duplicate: {env: [{name: A, value: a}, {name: A, value: $(A)b}]}
env-expansion: {env: [{name: A, value: $(B)}, {name: B, value: b}, {name: C, value: $(A)$(B)$$(B)$(KUBERNETES_PORT)}]}
env-overrides: {env: [{name: HOME, value: /a}, {name: HOSTNAME, value: a}, {name: KUBERNETES_SERVICE_HOST, value: a}, {name: TERM, value: a}], tty: true}
env-empty-home: {env: [name: HOME]}
env-empty-path: {env: [name: PATH]}
env-service-links: {spec: {enableServiceLinks: true}}
env-metadata-name: {env: [{name: A, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]}
env-metadata-namespace: {env: [{name: A, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}]}
env-metadata-uid: {env: [{name: A, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}]}
env-spec-nodename: {env: [{name: A, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]}
env-spec-serviceaccountname: {env: [{name: A, valueFrom: {fieldRef: {fieldPath: spec.serviceAccountName}}}]}
env-status-hostip: {env: [{name: A, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}]}
env-status-hostips: {env: [{name: A, valueFrom: {fieldRef: {fieldPath: status.hostIPs}}}]}
env-status-podip: {env: [{name: A, valueFrom: {fieldRef: {fieldPath: status.podIP}}}]}
env-status-podips: {env: [{name: A, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}]}
env-labels: {metadata: {labels: {a: b}}, env: [{name: A, valueFrom: {fieldRef: {fieldPath: "metadata.labels['a']"}}}]}
env-annotations: {metadata: {annotations: {a: b}}, env: [{name: A, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['a']"}}}]}
env-cpu: {resources: {limits: {cpu: 150m, memory: 65M, ephemeral-storage: 1M}}, env: [{name: A, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}]}
env-millicores: {resources: {limits: {cpu: 150m, memory: 65M, ephemeral-storage: 1M}}, env: [{name: A, valueFrom: {resourceFieldRef: {resource: requests.cpu, divisor: 1m}}}]}
env-memory: {resources: {limits: {cpu: 150m, memory: 65M, ephemeral-storage: 1M}}, env: [{name: A, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Mi}}}]}
env-storage: {resources: {limits: {cpu: 150m, memory: 65M, ephemeral-storage: 1M}}, env: [{name: A, valueFrom: {resourceFieldRef: {resource: requests.ephemeral-storage}}}]}
env-no-request: {env: [{name: A, valueFrom: {resourceFieldRef: {resource: requests.memory}}}]}
env-no-limit: {env: [{name: A, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}]}
env-config: {env: [{name: A, valueFrom: {configMapKeyRef: {name: config, key: b.conf}}}]}
env-config-binary: {env: [{name: A, valueFrom: {configMapKeyRef: {name: config, key: binary}}}]}
env-config-missing: {env: [{name: A, valueFrom: {configMapKeyRef: {name: missing, key: a}}}]}
env-config-optional: {env: [{name: A, valueFrom: {configMapKeyRef: {name: config, key: missing, optional: true}}}]}
env-secret: {env: [{name: A, valueFrom: {secretKeyRef: {name: secret, key: key}}}]}
env-secret-missing: {env: [{name: A, valueFrom: {secretKeyRef: {name: secret, key: missing}}}]}
env-secret-optional: {env: [{name: A, valueFrom: {secretKeyRef: {name: missing, key: a, optional: true}}}]}
env-from-config: {envFrom: [configMapRef: {name: config}]}
env-from-prefix: {envFrom: [{prefix: P_, secretRef: {name: secret}}]}
env-from-both: {envFrom: [configMapRef: {name: config}, secretRef: {name: secret}]}
env-from-missing: {envFrom: [secretRef: {name: missing}]}
env-from-optional: {envFrom: [configMapRef: {name: missing, optional: true}]}
env-file: {volumes: [emptyDir: {}], init: [{sh: "echo \"K='a'\" >/v/env", mounts: [{}]}], env: [{name: A, valueFrom: {fileKeyRef: {volumeName: v0, path: env, key: K}}}]}

# Users and privileges
user-known: {security: {runAsUser: 1000}}
user-unknown: {security: {runAsUser: 1234}}
user-homeless: {security: {runAsUser: 1002}}
user-largest: {security: {runAsUser: 2147483647, runAsGroup: 2147483647}}
user-group: {security: {runAsUser: 1000, runAsGroup: 5}}
group-only: {security: {runAsGroup: 5}}
non-root-refused: {security: {runAsNonRoot: true}}
non-root-zero: {security: {runAsNonRoot: true, runAsUser: 0}}
privileged: {security: {privileged: true}}
privileged-non-root: {security: {privileged: true, runAsUser: 1000}}
privileged-read-only: {security: {privileged: true, readOnlyRootFilesystem: true}}
privileged-drop: {security: {privileged: true, capabilities: {drop: [ALL]}}}
privileged-seccomp: {security: {privileged: true, seccompProfile: {type: RuntimeDefault}}}
read-only: {security: {readOnlyRootFilesystem: true}}
no-escalation: {security: {allowPrivilegeEscalation: false}}
proc-mount: {security: {procMount: Default}}
selinux: {security: {seLinuxOptions: {level: "s0:c1,c2"}}}
apparmor-unconfined: {security: {appArmorProfile: {type: Unconfined}}}
apparmor-default: {security: {appArmorProfile: {type: RuntimeDefault}}}
caps-non-root: {security: {runAsUser: 1000, capabilities: {add: [NET_ADMIN]}}}
seccomp-sys-admin: {security: {seccompProfile: {type: RuntimeDefault}, capabilities: {add: [SYS_ADMIN]}}}
seccomp-non-root: {security: {seccompProfile: {type: RuntimeDefault}, runAsUser: 1000, capabilities: {drop: [ALL]}}}
restricted: {security: {runAsUser: 1000, runAsNonRoot: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}}
caps-add: {security: {capabilities: {add: [NET_ADMIN, SYS_PTRACE, BPF, CHECKPOINT_RESTORE]}}}
caps-drop: {security: {capabilities: {drop: [NET_RAW, MKNOD]}}}
caps-drop-all: {security: {capabilities: {drop: [ALL]}}}
caps-add-all: {security: {capabilities: {add: [ALL]}}}
caps-all-but-one: {security: {capabilities: {add: [ALL], drop: [CHOWN]}}}
caps-only-one: {security: {capabilities: {add: [CHOWN], drop: [ALL]}}}
caps-add-and-drop: {security: {capabilities: {add: [NET_ADMIN], drop: [NET_ADMIN]}}}
caps-add-and-drop-all: {security: {capabilities: {add: [ALL], drop: [ALL]}}}
caps-lower-case: {security: {capabilities: {add: [net_admin], drop: [all]}}}
caps-prefix: {security: {capabilities: {add: [CAP_NET_ADMIN], drop: [CAP_CHOWN]}}}
caps-add-unknown: {security: {capabilities: {add: [UNKNOWN]}}}
caps-drop-unknown: {security: {capabilities: {drop: [UNKNOWN]}}}
seccomp-runtimedefault: {podSecurity: {seccompProfile: {type: RuntimeDefault}}}
seccomp-unconfined: {podSecurity: {seccompProfile: {type: Unconfined}}}
seccomp-file: {podSecurity: {seccompProfile: {type: Localhost, localhostProfile: profile.json}}}
seccomp-missing: {podSecurity: {seccompProfile: {type: Localhost, localhostProfile: missing.json}}}
pod-user: {podSecurity: {runAsUser: 1000, runAsGroup: 7}}
pod-group-only: {podSecurity: {runAsGroup: 7}}
pod-groups: {podSecurity: {supplementalGroups: [9, 3]}}
pod-groups-merged: {podSecurity: {runAsUser: 1000, supplementalGroups: [2000, 3], fsGroup: 4, supplementalGroupsPolicy: Merge}}
pod-overridden: {podSecurity: {runAsUser: 1000, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}, security: {runAsUser: 0, runAsNonRoot: false, seccompProfile: {type: Unconfined}}}
sysctl-ports: {podSecurity: {sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "500"}]}, sh: sysctl net.ipv4.ip_unprivileged_port_start; exec /probe}
sysctl-range: {podSecurity: {sysctls: [{name: net.ipv4.ip_local_port_range, value: "2000 3000"}]}, sh: sysctl net.ipv4.ip_local_port_range; exec /probe}
sysctl-ping: {podSecurity: {sysctls: [{name: net.ipv4.ping_group_range, value: "5 6"}]}, sh: sysctl net.ipv4.ping_group_range; exec /probe}
sysctl-ipc: {podSecurity: {sysctls: [{name: kernel.shm_rmid_forced, value: "1"}]}, sh: sysctl kernel.shm_rmid_forced; exec /probe}
sysctl-slashes: {podSecurity: {sysctls: [{name: net/ipv4/tcp_keepalive_time, value: "99"}]}, sh: sysctl net/ipv4/tcp_keepalive_time; exec /probe}
sysctl-unsafe: {podSecurity: {sysctls: [{name: net.core.somaxconn, value: "9"}]}, sh: sysctl net.core.somaxconn; exec /probe}
sysctl-invalid: {podSecurity: {sysctls: [{name: net.ipv4.tcp_syncookies, value: "a"}]}, sh: sysctl net.ipv4.tcp_syncookies; exec /probe}

# Namespaces, names and DNS
host-network: {spec: {hostNetwork: true}}
host-pid: {spec: {hostPID: true}}
host-ipc: {spec: {hostIPC: true}}
host-users: {spec: {hostUsers: true}}
hostname: {spec: {hostname: a}}
hostname-subdomain: {spec: {hostname: a, subdomain: b}}
hostname-fqdn: {spec: {subdomain: b, setHostnameAsFQDN: true}}
hostname-fqdn-too-long-for-the-kernel: {spec: {subdomain: long-subdomain, setHostnameAsFQDN: true}}
hostname-override: {spec: {hostnameOverride: a.example.com}}
hostname-host-network: {spec: {hostname: a, hostNetwork: true}}
hostname.with.dots: {}
hostname-that-is-truncated-just-after-a-hyphen-at-63-character-limit: {}
aliases: {spec: {hostAliases: [{ip: 192.0.2.9, hostnames: [a, b]}, {ip: "2001:db8::1", hostnames: [c]}]}}
aliases-host-network: {spec: {hostNetwork: true, hostAliases: [{ip: 192.0.2.9, hostnames: [a]}]}}
dns-default: {spec: {dnsPolicy: Default}}
dns-host-network: {spec: {dnsPolicy: ClusterFirstWithHostNet, hostNetwork: true}}
dns-none: {spec: {dnsPolicy: None, dnsConfig: {nameservers: [192.0.2.9]}}}
dns-merged: {spec: {dnsConfig: {nameservers: [192.0.2.9], searches: [a.example, cluster.local], options: [{name: ndots, value: "2"}]}}}
dns-too-many: {spec: {dnsConfig: {nameservers: [192.0.2.7, 192.0.2.8, 192.0.2.9]}}}
dns-flag: {spec: {dnsPolicy: None, dnsConfig: {nameservers: [192.0.2.9], searches: [.], options: [name: edns0]}}}
shared-pid: {spec: {shareProcessNamespace: true}, second: {}}
shared-shm: {init: [sh: echo a >/dev/shm/a]}
host-everything: {spec: {hostNetwork: true, hostPID: true, hostIPC: true}, security: {privileged: true}}
host-network-non-root: {spec: {hostNetwork: true}, security: {runAsUser: 1000}}
ports: {ports: [{containerPort: 80, hostPort: 8080, hostIP: 192.0.2.1}, {containerPort: 53, protocol: UDP}]}

# Admission and resources
os-linux: {spec: {os: {name: linux}}}
os-windows: {spec: {os: {name: windows}}}
selector: {spec: {nodeSelector: {kubernetes.io/os: linux}}}
selector-mismatch: {spec: {nodeSelector: {a: b}}}
affinity-mismatch: {spec: {affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [matchExpressions: [{key: a, operator: Exists}]]}}}}}
priority: {spec: {priorityClassName: system-node-critical}}
readiness-gate: {spec: {readinessGates: [conditionType: example.com/a]}}
runtime-unknown: {spec: {runtimeClassName: unknown}}
pull-secret-missing: {spec: {imagePullSecrets: [name: missing]}}
resources-pod: {spec: {resources: {limits: {cpu: 200m, memory: 64Mi}}}}
resources-pod-requests: {spec: {resources: {requests: {cpu: 50m, memory: 64Mi}}}}
resources-guaranteed: {resources: {limits: {cpu: 200m, memory: 64Mi}}}
resources-burstable: {resources: {requests: {cpu: 50m, memory: 256Mi}}}
resources-cpu: {resources: {requests: {cpu: 1m}, limits: {cpu: 1500m}}}
resources-memory: {resources: {limits: {memory: "50000001"}}}
resources-zero: {resources: {limits: {cpu: "0", memory: "0"}}}
resources-storage: {resources: {limits: {ephemeral-storage: 10Mi}}}
resources-too-much-cpu: {resources: {requests: {cpu: "9999"}}}
resources-too-much-memory: {resources: {requests: {memory: 99Ti}}}
resources-unknown: {resources: {limits: {example.com/a: "1"}}}
resources-huge-pages: {resources: {limits: {hugepages-2Mi: 1Ti, memory: 64Mi}}}
resources-overhead: {spec: {runtimeClassName: runc}, resources: &small {limits: {cpu: 100m, memory: 32Mi}}}
resources-partial: {resources: *small, second: {}}
resources-init: {resources: *small, init: [{sh: "true", resources: {limits: {cpu: 200m, memory: 64Mi}}}]}
resources-sidecar: {resources: *small, init: [{restartPolicy: Always, resources: *small}]}
resize: {resources: *small, then: {subresource: /resize, spec: {containers: [{name: main, resources: {limits: {cpu: 150m}, requests: {cpu: 150m}}}]}}, until: main.resources.limits.cpu=150m}
resize-memory: {resources: *small, then: {subresource: /resize, spec: {containers: [{name: main, resources: {limits: {memory: 24Mi}, requests: {memory: 24Mi}}}]}}, until: main.resources.limits.memory=24Mi}
out-of-memory: {resources: {limits: {memory: 32Mi}}, sh: sleep 5; exec dd if=/dev/zero of=/dev/null bs=64M count=1, until: exit}
# On cgroup v2, the container delegates a controller, as systemd and Docker do. Its own cgroup then accepts no process.
nested-cgroups-privileged:
  security: {privileged: true}
  sh: set -e; cd /sys/fs/cgroup; if [ -e cgroup.controllers ]; then cd .$(cut -c4- /proc/1/cgroup); mkdir a; echo 1 >a/cgroup.procs; echo +memory >cgroup.subtree_control; fi; cd /; unset OLDPWD; exec /probe
  readinessProbe: {periodSeconds: 5, timeoutSeconds: 60, exec: {command: [sh, -c, "grep -q ^probe /proc/1/comm && cmp /proc/1/cgroup /proc/self/cgroup"]}}

# Life cycle
init-order: {volumes: [emptyDir: {}], init: [{sh: echo a >>/v/a, mounts: [{}]}, {sh: echo b >>/v/a, mounts: [{}]}]}
init-fails: {init: [sh: exit 2], until: exit}
init-running: {init: [{}], until: init0.started=True}
sidecar: {init: [restartPolicy: Always, sh: "true"]}
sidecar-stopped: {init: [restartPolicy: Always], sh: sleep 5, until: exit}
restart-on-failure: {spec: {restartPolicy: OnFailure}, <<: &fails-once {volumes: [emptyDir: {}], sh: "[ -e /v/a ] && exec /probe; touch /v/a /tmp/a; exit 3"}}
restart-always: {spec: {restartPolicy: Always}, <<: *fails-once}
restart-container: {restartPolicy: OnFailure, <<: *fails-once}
restart-rule: {restartPolicy: Never, restartPolicyRules: [{action: Restart, exitCodes: {operator: In, values: [3]}}], <<: *fails-once}
restart-not-on-success: {spec: {restartPolicy: OnFailure}, sh: "true", until: exit}
deadline: {then: {spec: {activeDeadlineSeconds: 1}}, until: exit}
delete: {then: delete, until: exit}
delete-grace: {spec: {terminationGracePeriodSeconds: 1}, config: {StopSignal: SIGWINCH}, then: delete, until: exit}
pre-stop: {lifecycle: {preStop: {exec: {command: [sh, -c, echo hook >/dev/termination-log]}}}, then: delete, until: exit}
pre-stop-sleep: {lifecycle: {preStop: {sleep: {seconds: 1}}}, then: delete, until: exit}
post-start-holds: {lifecycle: {postStart: {exec: {command: [sh, -c, "sleep 3; echo >/dev/shm/ready"]}}}, second: {sh: test -e /dev/shm/ready}, until: exitCode= and phase=Running and main.started=True}
post-start-fails: {lifecycle: {postStart: {exec: {command: [sh, -c, sleep 5; exit 1]}}}, until: exit}
exec: {lifecycle: &exec {postStart: {exec: {command: [sh, -c, "(id; env | sort; grep -E 'Umask|Cap|NoNew|Seccomp:' /proc/self/status; cat /proc/self/oom_score_adj) >/tmp/exec"]}}}}
exec-non-root: {lifecycle: *exec, workingDir: /tmp, podSecurity: {runAsUser: 1000, fsGroup: 5}}
exec-restricted: {lifecycle: *exec, security: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}}
exec-privileged: {lifecycle: *exec, security: {privileged: true}}
ephemeral: {then: {subresource: /ephemeralcontainers, spec: {ephemeralContainers: [{name: debug, image: "localhost:5000/default:1", targetContainerName: main}]}}, until: debug.state.running.startedAt}
ready-exec: {readinessProbe: {periodSeconds: 1, timeoutSeconds: 30, exec: {command: [sh, -c, "[ $(A) = a ]"]}}, env: [{name: A, value: a}]}
ready-tcp: {sh: &server httpd -p 81; exec /probe, readinessProbe: {periodSeconds: 1, successThreshold: 2, tcpSocket: {port: 81}}}
ready-http: {sh: *server, ports: [{name: web, containerPort: 81}], readinessProbe: {periodSeconds: 1, httpGet: {port: web, path: "etc/group?a", httpHeaders: [{name: Host, value: a}]}}}
ready-http-url: {sh: *server, readinessProbe: {periodSeconds: 1, httpGet: {port: 81, path: "http://a:1/etc/group", httpHeaders: [{name: Host, value: ""}]}}}
unready-http: {sh: *server, readinessProbe: {periodSeconds: 1, httpGet: {port: 81, path: /missing}}, until: Unhealthy}
unready-grpc: {readinessProbe: {periodSeconds: 1, grpc: {port: 81}}, until: Unhealthy}
startup: {sh: *server, startupProbe: {periodSeconds: 1, failureThreshold: 60, tcpSocket: {port: 81}}}
startup-fails: {startupProbe: {initialDelaySeconds: 3, periodSeconds: 1, tcpSocket: {port: 81}}, until: exit}
liveness-fails: {livenessProbe: {initialDelaySeconds: 5, periodSeconds: 1, failureThreshold: 1, terminationGracePeriodSeconds: 5, tcpSocket: {port: 81}}, until: exit}
liveness-cannot-run: {volumes: [emptyDir: {}], sh: sleep 6; touch /v/b; exec /probe, readinessProbe: &has-b {periodSeconds: 1, timeoutSeconds: 30, exec: {command: [sh, -c, "[ -e /v/b ]"]}}, livenessProbe: {periodSeconds: 1, failureThreshold: 1, terminationGracePeriodSeconds: 1, exec: {command: [/missing]}}}
liveness-fails-exit-zero: {spec: {restartPolicy: OnFailure}, volumes: [emptyDir: {}], sh: "[ -e /v/a ] && touch /v/b && exec /probe; trap 'exit 0' TERM; touch /v/a; while sleep 0.2; do :; done", readinessProbe: *has-b, livenessProbe: {<<: *has-b, initialDelaySeconds: 3, failureThreshold: 1}}

# Volumes
token: {spec: {automountServiceAccountToken: true}}
token-non-root: {spec: {automountServiceAccountToken: true, serviceAccountName: other}, podSecurity: {runAsUser: 1000}}
token-fs-group: {spec: {automountServiceAccountToken: true}, podSecurity: {runAsUser: 1000, fsGroup: 5}}
token-through-link: {spec: {automountServiceAccountToken: true}, layers: [[run/, var/, var/run link=/run]]}
token-in-volume: {spec: {automountServiceAccountToken: true}, layers: [[run/, var/, var/run link=../run]], volumes: [emptyDir: {}], mounts: [mountPath: /run]}
empty: {volumes: [&empty {emptyDir: {}}]}
memory: {volumes: [&memory {emptyDir: {medium: Memory, sizeLimit: 1Mi}}]}
config: {volumes: [&config {configMap: {name: config}}]}
secret: {volumes: [&secret {secret: {secretName: secret, defaultMode: 0400}}]}
downward: {volumes: [&downward {downwardAPI: {items: [{path: a, fieldRef: {fieldPath: metadata.name}}]}}]}
projected: {volumes: [&projected {projected: {sources: [secret: {name: secret}, serviceAccountToken: {path: b/token, audience: a}]}}]}
empty-fs-group: {volumes: [*empty], podSecurity: {runAsUser: 1000, fsGroup: 5}}
memory-fs-group: {volumes: [*memory], podSecurity: {runAsUser: 1000, fsGroup: 5}}
config-fs-group: {volumes: [*config], podSecurity: {runAsUser: 1000, fsGroup: 5}}
secret-fs-group: {volumes: [*secret], podSecurity: {runAsUser: 1000, fsGroup: 5}}
downward-fs-group: {volumes: [*downward], podSecurity: {runAsUser: 1000, fsGroup: 5}}
projected-fs-group: {volumes: [*projected], podSecurity: {runAsUser: 1000, fsGroup: 5}}
empty-sub-path: {volumes: [*empty], mounts: [subPath: a]}
memory-sub-path: {volumes: [*memory], mounts: [subPath: a]}
config-sub-path: {volumes: [*config], mounts: [subPath: a]}
secret-sub-path: {volumes: [*secret], mounts: [subPath: a]}
downward-sub-path: {volumes: [*downward], mounts: [subPath: a]}
projected-sub-path: {volumes: [*projected], mounts: [subPath: a]}
empty-nested: {volumes: [*empty, *secret], mounts: [{name: v1, mountPath: /v/x/y}, {}]}
memory-nested: {volumes: [*memory, *secret], mounts: [{name: v1, mountPath: /v/x/y}, {}]}
config-nested: {volumes: [*config, *secret], mounts: [{name: v1, mountPath: /v/x/y}, {}]}
secret-nested: {volumes: [*secret, *secret], mounts: [{name: v1, mountPath: /v/x/y}, {}]}
downward-nested: {volumes: [*downward, *secret], mounts: [{name: v1, mountPath: /v/x/y}, {}]}
projected-nested: {volumes: [*projected, *secret], mounts: [{name: v1, mountPath: /v/x/y}, {}]}
empty-nested-file: {volumes: [*empty, *secret], mounts: [{}, {name: v1, mountPath: /v/x, subPath: a}]}
config-nested-file: {volumes: [*config, *secret], mounts: [{}, {name: v1, mountPath: /v/x, subPath: a}]}
empty-limit: {volumes: [emptyDir: {sizeLimit: 1Mi}]}
config-items: {volumes: [configMap: {name: config, defaultMode: 0755, items: [{key: a, path: x/y/z, mode: 0}, {key: binary, path: b}]}]}
config-empty: {volumes: [configMap: {name: empty}]}
config-missing: {volumes: [configMap: {name: missing}]}
config-optional: {volumes: [configMap: {name: missing, optional: true}]}
config-missing-key: {volumes: [configMap: {name: config, items: [{key: x, path: x}]}]}
secret-missing: {volumes: [secret: {secretName: missing}]}
secret-optional-key: {volumes: [secret: {secretName: secret, optional: true, items: [{key: x, path: x}, {key: a, path: a}]}]}
projected-overlap: {volumes: [projected: {defaultMode: 0440, sources: [configMap: {name: config}, secret: {name: secret}]}]}
projected-empty: {volumes: [projected: {sources: []}]}
memory-of-pod: {volumes: [emptyDir: {medium: Memory}], resources: *small}
downward-labels: {metadata: {labels: {b: "", a: x}}, volumes: [downwardAPI: {items: [{path: a, fieldRef: {fieldPath: metadata.labels}}]}]}
downward-annotations: {metadata: {annotations: {a: "\"ü\n\t\x01"}}, volumes: [downwardAPI: {items: [{path: a, fieldRef: {fieldPath: metadata.annotations}}]}]}
downward-resources: {resources: *small, volumes: [downwardAPI: {items: [{path: a, resourceFieldRef: {containerName: main, resource: limits.memory}}]}]}
volume-unused: {volumes: [*empty, secret: {secretName: missing}], mounts: []}
claim: {claim: {}}
claim-read-only: {claim: {readOnly: true}, podSecurity: {fsGroup: 5}}
claim-fs-group: {claim: {}, podSecurity: {fsGroup: 5, fsGroupChangePolicy: OnRootMismatch}}
claim-sub-path: {claim: {}, podSecurity: {fsGroup: 5}, mounts: [subPath: a/b]}
sub-path-expression: {volumes: [*empty], env: [{name: A, value: a}], mounts: [subPathExpr: $(A)/b]}
sub-path-expression-empty: {volumes: [*empty], env: [{name: A, value: ""}], mounts: [subPathExpr: a/$(A)]}
sub-path-expression-missing: {volumes: [*empty], mounts: [subPathExpr: $(A)]}
sub-path-missing-key: {volumes: [*config], mounts: [subPath: missing]}
sub-path-dot: {volumes: [*empty], mounts: [subPath: .]}
sub-path-escape: {volumes: [hostPath: {path: /var/lib/host/directory}], mounts: [subPath: escape]}
sub-path-inside: {volumes: [hostPath: {path: /var/lib/host/directory}], mounts: [subPath: inside]}
sub-path-sub-file: {volumes: [hostPath: {path: /var/lib/host/directory}], mounts: [subPath: sub/file]}
mount-read-only: {volumes: [*empty], mounts: [readOnly: true]}
mount-twice: {volumes: [*empty], mounts: [{}, {mountPath: /w, readOnly: true}]}
mount-relative: {volumes: [*empty], mounts: [mountPath: a/b]}
mount-unclean: {volumes: [*empty], mounts: [mountPath: //a/./b/]}
mount-dot-dot: {volumes: [*empty], mounts: [mountPath: /a/b/../c]}
mount-space: {volumes: [*empty], mounts: [mountPath: "/a b:c,d"]}
mount-on-file: {volumes: [*empty], mounts: [mountPath: /etc/passwd]}
mount-at-etc: {volumes: [*memory], mounts: [mountPath: /etc]}
mount-at-tmp: {volumes: [*memory], mounts: [mountPath: /tmp]}
mount-at-dev: {volumes: [*memory], mounts: [mountPath: /dev]}
mount-at-dev-shm: {volumes: [*memory], mounts: [mountPath: /dev/shm]}
mount-at-dev-a: {volumes: [*memory], mounts: [mountPath: /dev/a]}
mount-at-sys: {volumes: [*memory], mounts: [mountPath: /sys]}
mount-at-sys-fs-cgroup: {volumes: [*memory], mounts: [mountPath: /sys/fs/cgroup]}
mount-at-sys-firmware: {volumes: [*memory], mounts: [mountPath: /sys/firmware]}
mount-at-proc: {volumes: [*memory], mounts: [mountPath: /proc]}
mount-at-proc-sys: {volumes: [*memory], mounts: [mountPath: /proc/sys]}
file-at-etc-hosts: {volumes: [*config], mounts: [{subPath: a, mountPath: /etc/hosts}]}
file-at-etc-hostname: {volumes: [*config], mounts: [{subPath: a, mountPath: /etc/hostname}]}
file-at-etc-resolv-conf: {volumes: [*config], mounts: [{subPath: a, mountPath: /etc/resolv.conf}]}
file-at-etc-passwd: {volumes: [*config], mounts: [{subPath: a, mountPath: /etc/passwd}]}
file-at-tmp: {volumes: [*config], mounts: [{subPath: a, mountPath: /tmp}]}
file-at-new-file: {volumes: [*config], mounts: [{subPath: a, mountPath: /new/file}]}
mount-on-read-only-root: {volumes: [*empty], mounts: [mountPath: /a/b], security: {readOnlyRootFilesystem: true}}
host-directory: {volumes: [hostPath: {path: /var/lib/host/directory, type: Directory}]}
host-file: {volumes: [hostPath: {path: /var/lib/host/file, type: File}]}
host-socket: {volumes: [hostPath: {path: /var/lib/host/socket, type: Socket}]}
host-fifo: {volumes: [hostPath: {path: /var/lib/host/fifo}]}
host-link: {volumes: [hostPath: {path: /var/lib/host/link, type: Directory}]}
host-with-space: {volumes: [hostPath: {path: /var/lib/host/with space}]}
host-missing: {volumes: [hostPath: {path: /var/lib/host/new/a}]}
host-create-directory: {volumes: [hostPath: {path: /var/lib/host/new/b, type: DirectoryOrCreate}]}
host-create-file: {volumes: [hostPath: {path: /var/lib/host/new-file, type: FileOrCreate}]}
host-create-file-no-parent: {volumes: [hostPath: {path: /var/lib/host/missing/a, type: FileOrCreate}]}
host-not-directory: {volumes: [hostPath: {path: /var/lib/host/file, type: Directory}]}
host-not-file: {volumes: [hostPath: {path: /var/lib/host/directory, type: File}]}
host-not-socket: {volumes: [hostPath: {path: /var/lib/host/missing, type: Socket}]}
host-mounts: {volumes: [hostPath: {path: /var/lib/host/mounts}]}
host-mounts-restricted: {volumes: [hostPath: {path: /var/lib/host/mounts/restricted}]}
host-mounts-read-only: {volumes: [hostPath: {path: /var/lib/host/mounts/read-only}]}
host-read-only: {volumes: [hostPath: {path: /var/lib/host/mounts}], mounts: [readOnly: true], security: {privileged: true}}
host-not-recursive: {volumes: [hostPath: {path: /var/lib/host/mounts}], mounts: [{readOnly: true, recursiveReadOnly: Disabled}], security: {privileged: true}}
host-slave: {volumes: [hostPath: {path: /var/lib/host/mounts}], mounts: [mountPropagation: HostToContainer], security: {privileged: true}}
host-shared: {volumes: [hostPath: {path: /var/lib/host/mounts}], mounts: [mountPropagation: Bidirectional], security: {privileged: true}}
host-restricted-read-only: {volumes: [hostPath: {path: /var/lib/host/mounts/restricted}], mounts: [readOnly: true]}
host-fs-group: {volumes: [hostPath: {path: /var/lib/host/directory}], podSecurity: {fsGroup: 5}}
host-dev-net-tun: {volumes: [hostPath: {path: /dev/net/tun}], mounts: [mountPath: /dev/net/tun]}
host-dev-fuse: {volumes: [hostPath: {path: /dev/fuse}], mounts: [mountPath: /dev/fuse]}
host-dev-null: {volumes: [hostPath: {path: /dev/null}], mounts: [mountPath: /dev/null]}
host-sys: {volumes: [hostPath: {path: /sys}], mounts: [mountPath: /sys]}
host-dev-net-tun-privileged: {volumes: [hostPath: {path: /dev/net/tun}], mounts: [mountPath: /dev/net/tun], security: {privileged: true}}
host-dev-net-privileged: {volumes: [hostPath: {path: /dev/net}], mounts: [mountPath: /dev/net], security: {privileged: true}}
host-dev-disk0-privileged: {volumes: [hostPath: {path: /dev/disk0}], mounts: [mountPath: /dev/disk0], security: {privileged: true}}
host-sys-fs-cgroup-privileged: {volumes: [hostPath: {path: /sys/fs/cgroup}], mounts: [mountPath: /sys/fs/cgroup], security: {privileged: true}}
host-dev-privileged: {volumes: [hostPath: {path: /dev}], mounts: [mountPath: /dev], security: {privileged: true, runAsUser: 1000}, terminationMessagePath: /message}
host-proc: {volumes: [hostPath: {path: /proc}], mounts: [{mountPath: /host/proc, readOnly: true}]}
host-char-device: {volumes: [hostPath: {path: /dev/fuse, type: CharDevice}]}
host-block-device: {volumes: [hostPath: {path: /dev/disk0, type: BlockDevice}]}

# Image references and formats
pull-always: {imagePullPolicy: Always}
pull-never: {imagePullPolicy: Never, image: "localhost:5000/missing:1"}
pull-missing: {image: "localhost:5000/missing:1"}
pull-invalid-name: {image: "localhost:5000/UPPER:1"}
format-docker: {format: [docker]}
format-index: {format: [index]}
format-docker-index: {format: [docker, index]}
format-index-index: {format: [index, index]}
format-uncompressed: {format: [uncompressed]}
format-untagged: {format: [untagged]}
format-digest: {format: [digest]}
format-untagged-digest: {format: [untagged, digest]}
format-index-digest: {format: [index, digest]}
format-foreign: {format: [foreign]}
format-index-foreign: {format: [index, foreign]}
format-deep: {format: [deep]}
format-scratch: {format: [scratch]}

# Image config
image-user-app: {config: {User: "app"}}
image-user-1000: {config: {User: "1000"}}
image-user-1234: {config: {User: "1234"}}
image-user-root: {config: {User: "root"}}
image-user-app-extra: {config: {User: "app:extra"}}
image-user-app-7: {config: {User: "app:7"}}
image-user-1000-extra: {config: {User: "1000:extra"}}
image-user-1234-5678: {config: {User: "1234:5678"}}
image-user-0-7: {config: {User: "0:7"}}
image-user-missing: {config: {User: "missing"}}
image-user-app-missing: {config: {User: "app:missing"}}
image-user-no-group: {config: {User: "1000:"}}
image-user-only-group: {config: {User: ":7"}}
image-user-overridden: {config: {User: "app:extra"}, security: {runAsUser: 1002}}
image-user-group-overridden: {config: {User: "app:extra"}, security: {runAsGroup: 7}}
image-user-name-non-root: {config: {User: "app:extra"}, security: {runAsNonRoot: true}}
image-user-repeated: {config: {User: "1000:7"}, security: {runAsUser: 1000, runAsNonRoot: true}}
image-user-scratch: {config: {User: "65532"}, format: [scratch]}
image-user-root-scratch: {config: {User: root}, format: [scratch]}
image-entrypoint-cmd: {config: {Entrypoint: [/probe, a], Cmd: [$(A)]}, env: [{name: A, value: a}]}
image-entrypoint-args: {config: {Entrypoint: [/probe, a], Cmd: [$(A)]}, args: [c]}
image-entrypoint-command: {config: {Entrypoint: [/probe, a], Cmd: [$(A)]}, command: [/probe]}
image-entrypoint-both: {config: {Entrypoint: [/probe, a], Cmd: [$(A)]}, command: [/probe], args: [c]}
image-no-command: {config: {Cmd: null}}
image-empty-entrypoint: {config: {Entrypoint: [""]}}
image-nulls: {config: {Entrypoint: null, Env: null, Volumes: null, Labels: null, User: null, WorkingDir: null}}
image-env: {config: {Env: [A=a=b, B=, PATH=/a, HOME=/b, HOSTNAME=c]}}
image-env-duplicate: {config: {Env: [A=a, A=b]}}
image-env-no-value: {config: {Env: [A]}}
image-workdir: {config: {WorkingDir: /a/b/, User: app}}
image-workdir-relative: {config: {WorkingDir: tmp}}
image-ignored: {config: {ExposedPorts: {80/tcp: {}}, Labels: {a: b}, Healthcheck: {Test: [CMD, "false"]}, Shell: [a], OnBuild: [a], ArgsEscaped: true}}
image-volume-missing: {config: {Volumes: {/a/b: {}}, User: app}}
image-volume-relative: {config: {Volumes: {a: {}}}}
image-volume-etc: {config: {Volumes: {/etc/: {}}}}
image-env-overridden: {config: {Env: [A=a, B=b]}, env: [name: A, {name: C, value: $(B)}]}
image-volume: {config: {Volumes: {/a: {}}}, layers: [["a/ owner=5:6 mode=2750", "a/b text=b owner=7:8", a/c link=b]], security: {readOnlyRootFilesystem: true}}
image-volume-replaced: {config: {Volumes: {/v: {}}}, layers: [[v/, v/a]], volumes: [*empty]}
image-volume-inside: {config: {Volumes: {/v/a: {}}}, volumes: [*empty]}
image-volume-link: {config: {Volumes: {/a: {}}}, layers: [[a link=/home]]}
image-stop-sigquit: {config: {StopSignal: "SIGQUIT"}, then: delete, until: exit}
image-stop-usr1: {config: {StopSignal: "usr1"}, then: delete, until: exit}
image-stop-2: {config: {StopSignal: "2"}, then: delete, until: exit}
image-stop-sigrtmin-3: {config: {StopSignal: "SIGRTMIN+3"}, then: delete, until: exit}

# Root file systems
root-whiteout: {layers: [[a, b/, b/c], [.wh.a, .wh.b, .wh.missing]]}
root-opaque: {layers: [[a/, a/b], [a/, a/c, a/.wh..wh..opq]]}
root-recreated: {layers: [[a/, a/b], [.wh.a], [a/, a/c]]}
root-file-to-directory: {layers: [[a], [a/, a/b]]}
root-directory-to-file: {layers: [[a/, a/b], [a]]}
root-directory-to-link: {layers: [[a/, a/b], [a link=tmp]]}
root-duplicate-entry: {layers: [[a text=1, a text=2, b/, b, c, c/]]}
root-duplicate-layer: {layers: [[a text=1], [a text=2], [a text=1]]}
root-empty-layer: {layers: [[]]}
root-implicit-parents: {layers: [[a/b/c]]}
root-inherited-parents: {layers: [[tmp/a, home/app/b]]}
root-late-parent: {layers: [[a/b, a/ mode=700]]}
root-through-link: {layers: [[a/, b link=a, b/c]]}
root-through-absolute-link: {layers: [[a/, b link=/a, b/c]]}
root-through-lower-link: {layers: [[a/, b link=a], [b/c]]}
root-absolute-names: {layers: [[/a/, /a/b, ./c]]}
root-dot-dot: {layers: [[a/, a/../b]]}
root-hardlink: {layers: [[a text=a, b hardlink=a, c hardlink=/a]]}
root-hardlink-lower: {layers: [[a text=a], [b hardlink=a]]}
root-hardlink-to-link: {layers: [[a link=tmp, b hardlink=a]]}
root-special-files: {layers: [[a fifo, b char]]}
root-modes: {layers: [[a mode=0, "b mode=6755 owner=5:6", c/ mode=3555, c/d]]}
root-owners: {layers: [["a owner=3000000:3000000", "b link=a owner=5:6"]]}
root-times: {layers: [[a mtime=0, b mtime=999999999]]}
root-xattrs: {layers: [["a xattr=user.a:61", "b/ xattr=user.b:62", "c xattr=trusted.c:63"]]}
root-names: {layers: [[ü, "'a b'", longlonglonglonglonglonglonglonglonglonglonglonglonglonglonglonglonglonglonglonglonglonglonglonglonglong]]}
root-mode: {layers: [["./ mode=750 owner=5:6"]]}
root-no-etc: {layers: [[.wh.etc]]}
root-etc-link: {layers: [[a/, etc link=a]]}
root-etc-files: {layers: [[etc/hosts text=a, etc/hostname text=a, etc/resolv.conf text=a]]}
root-resolv-dangling: {layers: [[etc/resolv.conf link=../run/systemd/resolv.conf]]}
root-hosts-link: {layers: [[a, etc/hosts link=/a]]}
root-hosts-directory: {layers: [[etc/hosts/]]}
root-hostname-loop: {layers: [[etc/hostname link=hostname]]}
root-dev-filled: {layers: [[dev/, dev/null text=a, dev/shm link=/tmp]]}
root-proc-filled: {layers: [[proc/, proc/a, sys/, sys/a]]}
root-proc-link: {layers: [[proc link=tmp]]}
root-sys-file: {layers: [[sys]]}
root-run-filled: {layers: [[run/, run/a]]}
passwd-deleted: {security: {runAsUser: 1000}, layers: [[etc/.wh.passwd]]}
passwd-group-deleted: {security: {runAsUser: 1000}, layers: [[etc/.wh.group]]}
passwd-opaque: {security: {runAsUser: 1000}, layers: [[etc/, etc/.wh..wh..opq]]}
passwd-link: {security: {runAsUser: 1000}, layers: [["a text=b:x:1000:7::/b:", etc/passwd link=/a]]}
passwd-link-to-lower: {security: {runAsUser: 1000}, layers: [["a text=b:x:1000:7::/b:"], [etc/passwd link=../a]]}
passwd-malformed: {security: {runAsUser: 1000}, layers: [["etc/passwd text=#a||broken|b:x:1000:7::/b:|c:x:1000:8::/c:"]]}
passwd-unreadable: {security: {runAsUser: 1000}, layers: [["etc/passwd mode=0 text=b:x:1000:7::/b:"]]}
mount-on-absolute-link: {volumes: [*config], layers: [[v link=/tmp]]}
mount-on-dangling-link: {volumes: [*config], layers: [[v link=/a/b]]}
mount-on-escaping-link: {volumes: [*config], layers: [[v link=../../../tmp]]}
binary-setuid: {command: [/a], security: {runAsUser: 1000}, layers: [[a copy=probe mode=6755]]}
binary-capability: {command: [/a], security: {runAsUser: 1000}, layers: [["a copy=probe xattr=security.capability:0100000200200000000000000000000000000000"]]}
binary-owner-only: {command: [/a], security: {runAsUser: 1000}, layers: [["a copy=probe mode=500 owner=1000:0"]]}
binary-link: {command: [/a], security: {runAsUser: 1000}, layers: [[a link=/probe]]}
binary-script: {command: [/a], security: {runAsUser: 1000}, layers: [["a mode=755 text=#!/probe|"]]}
binary-forbidden: {command: [/a], security: {runAsUser: 1000}, layers: [[a copy=probe mode=700]]}
binary-no-interpreter: {command: [/a], security: {runAsUser: 1000}, layers: [["a mode=755 text=#!/missing|"]], until: exit}
binary-no-shebang: {command: [/a], security: {runAsUser: 1000}, layers: [[a mode=755 text=true|]], until: exit}
