# A script is a list of steps. A step maps RESOURCE/NAME[/SUBRESOURCE] to a manifest, to a strategic merge patch if the
# object exists, to `delete`, or to `kill`, which has no grace period.
#
#   expect                          maps objects to regular expressions that must occur in the reference's normalized
#                                   JSON, or in "absent". They must describe the state in which the step ends.
#   events/OBJECT.REASON            an event, which is compared once `expect` has named it
#   volumeattachments/VOLUME@NODE   a VolumeAttachment
#   NS                              the script's namespace; the name of a cluster-scoped object must start with it
#   UID(RESOURCE/NAME)              the UID of an object of an earlier step
#   NOW(SECONDS)                    a time relative to the step
#   REQUEST(SUBJECT EXTENSION...)   a certificate signing request
#
# Nodes renew their Leases unless they have the label `silent`.

parts:
- &past "2020-01-01T00:00:00Z"
- &held {finalizers: [example.com/hold]}
- &release {metadata: {finalizers: null}}
- &terminating deletionTimestamp
- &untainted '^(?!.*"taints")(?=.*"Ready")'
- &ready {type: Ready, status: "True", lastHeartbeatTime: *past, lastTransitionTime: *past}
- &unready {<<: *ready, status: "False"}
- &healthy {conditions: [*ready], nodeInfo: {kubeletVersion: v1.34.0}}
# With a zone of its own, a script does not share a rate limit with others. With pod CIDRs, it does not affect `node-ipam`.
- &node
  metadata: {labels: {topology.kubernetes.io/zone: NS}, annotations: {volumes.kubernetes.io/controller-managed-attach-detach: "true"}}
  spec: {podCIDRs: [10.244.255.0/24, "fd00:10:244:ff::/64"]}
  status: *healthy
- &unscheduled {schedulerName: none, automountServiceAccountToken: false, containers: [{name: main, image: v1, resources: {requests: {cpu: 100m}}}]}
- &spec {<<: *unscheduled, nodeName: NS-a}
- &running {phase: Running, startTime: *past, conditions: [{type: Ready, status: "True", lastTransitionTime: *past}]}
- &pod {spec: *spec, status: *running}
- &out-of-service {spec: {taints: [{key: node.kubernetes.io/out-of-service, effect: NoExecute}]}}

- &claim {accessModes: [ReadWriteOnce], storageClassName: NS-class, volumeName: NS-v, resources: {requests: {storage: 1Gi}}}
- &volume {accessModes: [ReadWriteOnce], storageClassName: NS-class, capacity: {storage: 1Gi}, csi: {driver: NS, volumeHandle: v}}
- &bind
  nodes/NS-a: *node
  nodes/NS-b: *node
  storageclasses/NS-class: {provisioner: NS, allowVolumeExpansion: true}
  persistentvolumes/NS-v: {spec: *volume}
  persistentvolumeclaims/a: {spec: *claim}
  expect: {persistentvolumeclaims/a: '"Bound"', nodes/NS-a: *untainted, nodes/NS-b: *untainted}
- &mounts {<<: *spec, volumes: [{name: data, persistentVolumeClaim: {claimName: a}}]}
- &consume {pods/a: {spec: *mounts, status: *running}, expect: {volumeattachments/NS-v@NS-a: '"attached": false'}}
- &attach
  volumeattachments/NS-v@NS-a/status: {status: {attached: true}}
  nodes/NS-a/status: {status: {volumesInUse: [kubernetes.io/csi/NS^v]}}
  expect: {nodes/NS-a: volumesAttached, events/a.SuccessfulAttachVolume: Normal}
- &second-consumer {spec: {<<: *mounts, nodeName: NS-b}}

# No controller creates this ReplicaSet's pods, so an autoscaler's recommendation does not depend on its earlier ones.
- &web {app: web}
- &measured {metadata: {labels: *web, annotations: {usage: 150m}}, spec: *unscheduled, status: *running}
- &workload
  replicasets/web: {spec: {replicas: 2, selector: {matchLabels: *web}, template: {metadata: {labels: *web}, spec: *unscheduled}}, status: {replicas: 2}}
  pods/a: *measured
  pods/b: *measured
  expect: {}
- &autoscaler {scaleTargetRef: {apiVersion: apps/v1, kind: ReplicaSet, name: web}, maxReplicas: 10}
- &cpu {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}
- &missing {type: External, external: {metric: {name: missing}, target: {type: Value, value: "1"}}}
- &eager {scaleDown: {stabilizationWindowSeconds: 0}}

- &client {signerName: kubernetes.io/kube-apiserver-client, usages: [client auth], request: REQUEST(/O=a/O=b/CN=user)}
- &kubelet {signerName: kubernetes.io/kube-apiserver-client-kubelet, usages: [digital signature, client auth], request: "REQUEST(/O=system:nodes/CN=system:node:a)"}
- &serving {signerName: kubernetes.io/kubelet-serving, usages: [digital signature, server auth], request: "REQUEST(/O=system:nodes/CN=system:node:a subjectAltName=DNS:a,IP:192.0.2.9)"}
- &approve {status: {conditions: [{type: Approved, status: "True"}]}}

- &token {type: bootstrap.kubernetes.io/token, metadata: {namespace: kube-system}}
- &signing {token-secret: 0123456789abcdef, usage-bootstrap-signing: "true"}

scripts:
  namespace-deletion:
  - configmaps/a: {}
    configmaps/held: {metadata: *held}
    services/a: {spec: {ports: [{port: 80}]}}
    expect: {}
  - namespaces/NS: delete
    expect: {configmaps/a: absent, services/a: absent, namespaces/NS: SomeFinalizersRemain}
  - configmaps/held: *release
    expect: {namespaces/NS: absent}

  namespace-deletion-order:
  - {nodes/NS-a: *node, pods/a: {spec: {<<: *spec, terminationGracePeriodSeconds: 5}}, configmaps/a: {}, expect: {nodes/NS-a: *untainted}}
  - namespaces/NS: delete
    expect: {pods/a: *terminating, configmaps/a: '^(?!absent)', namespaces/NS: conditions}
  - pods/a: kill
    expect: {namespaces/NS: absent}

  pods-of-a-missing-node:
  - pods/a: *pod
    pods/held: {<<: *pod, metadata: *held}
    pods/succeeded: {metadata: *held, spec: *spec, status: {phase: Succeeded}}
    pods/unscheduled: {spec: *unscheduled}
    expect: {pods/a: absent, pods/held: 'deletionTimestamp.*DeletionByPodGC.*"Failed"', pods/succeeded: *terminating}

  terminating-pods:
  - nodes/NS-a: *node
    pods/a: *pod
    pods/held: {<<: *pod, metadata: *held}
    pods/tolerant: {<<: *pod, spec: {<<: *spec, tolerations: [{operator: Exists}]}}
    pods/unscheduled: {metadata: *held, spec: *unscheduled}
    expect: {nodes/NS-a: *untainted}
  - pods/unscheduled: delete
    nodes/NS-a: *out-of-service
    expect: {pods/unscheduled: '"Failed"', pods/a: *terminating}
  - nodes/NS-a/status: {status: {conditions: [*unready]}}
    expect: {pods/a: absent, pods/held: '"Failed"', nodes/NS-a: '"NoExecute", "key": "node.kubernetes.io/not-ready'}

  taint-eviction:
  - nodes/NS-a: *node
    pods/a: *pod
    pods/succeeded: {metadata: *held, spec: *spec, status: {phase: Succeeded}}
    pods/brief: {<<: *pod, spec: {<<: *spec, tolerations: [{key: a, value: a, effect: NoExecute, tolerationSeconds: 5}]}}
    pods/long: {<<: *pod, spec: {<<: *spec, tolerations: [{key: a, operator: Exists, effect: NoExecute, tolerationSeconds: 3600}]}}
    pods/other-value: {<<: *pod, spec: {<<: *spec, tolerations: [{key: a, value: b}]}}
    pods/forever: {<<: *pod, spec: {<<: *spec, tolerations: [{key: a, operator: Exists}]}}
    pods/tolerant: {<<: *pod, spec: {<<: *spec, tolerations: [{operator: Exists}]}}
    expect: {nodes/NS-a: *untainted}
  - nodes/NS-a: {spec: {taints: [{key: a, value: a, effect: NoExecute}, {key: b, effect: NoSchedule}]}}
    expect: {pods/a: DeletionByTaintManager, pods/brief: *terminating, events/a.TaintManagerEviction: Normal}
  - pods/late: {spec: *spec}
    expect: {pods/late: *terminating}
  - nodes/NS-a: {spec: {taints: [{key: b, effect: NoExecute}]}}
    expect: {pods/long: *terminating, pods/forever: *terminating}

  node-conditions:
  - nodes/NS-a: {<<: *node, metadata: {labels: {topology.kubernetes.io/zone: NS, kubernetes.io/os: linux, kubernetes.io/arch: amd64, beta.kubernetes.io/arch: arm64}}}
    nodes/NS-b: *node
    pods/a: *pod
    expect: {nodes/NS-a: *untainted}
  - nodes/NS-a: {spec: {unschedulable: true}}
    nodes/NS-a/status: {status: {conditions: [{<<: *ready, type: MemoryPressure}, {<<: *ready, type: DiskPressure}, {<<: *ready, type: PIDPressure}, {<<: *ready, type: NetworkUnavailable}]}}
    expect: {nodes/NS-a: disk-pressure.*memory-pressure.*network-unavailable.*pid-pressure.*io/unschedulable}
  - nodes/NS-a: {spec: {unschedulable: null}}
    nodes/NS-a/status: {status: {conditions: [{$patch: replace}, *unready]}}
    expect: {nodes/NS-a: '"NoExecute", "key": "node.kubernetes.io/not-ready'}
  - nodes/NS-a/status: {status: *healthy}
    expect: {nodes/NS-a: *untainted}

  silent-node:
  - nodes/NS-a: *node
    nodes/NS-b: *node
    pods/a: *pod
    pods/brief: {<<: *pod, spec: {<<: *spec, tolerations: [{key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 1}]}}
    expect: {nodes/NS-a: *untainted}
  - nodes/NS-a: {metadata: {labels: {silent: ""}}}
    expect: {nodes/NS-a: NodeStatusUnknown, pods/a: '"False", "type": "Ready"', pods/brief: *terminating, events/NS-a.NodeNotReady: Normal, events/a.NodeNotReady: Warning}
  - nodes/NS-a: {metadata: {labels: {silent: null}}}
    nodes/NS-a/status: {status: {conditions: [{<<: *ready, lastHeartbeatTime: NOW(0)}]}}
    expect: {nodes/NS-a: *untainted}

  node-without-status:
  - nodes/NS-a: {<<: *node, metadata: {labels: {topology.kubernetes.io/zone: NS, silent: ""}}, status: {}}
    nodes/NS-b: *node
    expect: {nodes/NS-a: '"NoExecute", "key": "node.kubernetes.io/unreachable.*NodeStatusNeverUpdated'}

  node-ipam:
  - {nodes/NS-a: {status: *healthy}, expect: {nodes/NS-a: '10.244.0.0/24", "fd00:10:244::/64'}}
  - {nodes/NS-b: {spec: {podCIDRs: [10.244.1.0/25, "fd00:10:244:2::/63"]}, status: *healthy}, expect: {nodes/NS-b: *untainted}}
  - {nodes/NS-c: {status: *healthy}, expect: {nodes/NS-c: '10.244.2.0/24", "fd00:10:244:1::/64'}}
  - {nodes/NS-a: delete, expect: {nodes/NS-a: absent}}
  - {nodes/NS-d: {status: *healthy}, expect: {nodes/NS-d: '10.244.3.0/24", "fd00:10:244:4::/64'}}

  attachment:
  - *bind
  - *consume
  - volumeattachments/NS-v@NS-a/status: {status: {attachError: {message: failed}}}
    expect: {events/a.FailedAttachVolume: Warning}
  - {<<: *attach, volumeattachments/NS-v@NS-a/status: {status: {attached: true, attachError: null}}}
  - {pods/b: *second-consumer, expect: {events/b.FailedAttachVolume: Warning}}
  - {pods/a: kill, expect: {volumeattachments/NS-v@NS-a: '"attached": true'}}
  - nodes/NS-a/status: {status: {volumesInUse: null}}
    expect: {volumeattachments/NS-v@NS-a: absent, volumeattachments/NS-v@NS-b: attacher}

  attachment-out-of-service:
  - *bind
  - *consume
  - *attach
  - {pods/a: kill, nodes/NS-a: *out-of-service, expect: {volumeattachments/NS-v@NS-a: absent}}

  attachment-of-a-deleted-node:
  - *bind
  - *consume
  - {<<: *attach, nodes/NS-a/status: {status: {volumesInUse: null}}}
  - {nodes/NS-a: delete, expect: {pods/a: absent, volumeattachments/NS-v@NS-a: absent}}

  attachment-shared:
  - <<: *bind
    persistentvolumes/NS-v: {spec: {<<: *volume, accessModes: [ReadWriteMany]}}
    persistentvolumeclaims/a: {spec: {<<: *claim, accessModes: [ReadWriteMany]}}
  - *consume
  - *attach
  - {pods/b: *second-consumer, expect: {volumeattachments/NS-v@NS-b: attacher}}
  - pods/a/status: {status: {phase: Succeeded}}
    nodes/NS-a/status: {status: {volumesInUse: null}}
    expect: {volumeattachments/NS-v@NS-a: absent}

  attachment-not-required:
  - {<<: *bind, csidrivers/NS: {spec: {attachRequired: false}}}
  - {pods/a: {spec: *mounts}, expect: {volumeattachments/NS-v@NS-a: absent}}
  - {pods/a: kill, csidrivers/NS: delete, expect: {pods/a: absent}}
  - *consume

  expansion:
  - *bind
  - persistentvolumeclaims/a: {spec: {resources: {requests: {storage: 2Gi}}}}
    expect: {events/a.ExternalExpanding: Normal}

  attributes-class:
  - volumeattributesclasses/NS-unused: &attributes {driverName: NS, parameters: {a: a}}
    volumeattributesclasses/NS-volume: *attributes
    volumeattributesclasses/NS-claim: *attributes
    persistentvolumes/NS-other: {spec: {<<: *volume, volumeAttributesClassName: NS-volume}}
    persistentvolumeclaims/a: {spec: {<<: *claim, volumeAttributesClassName: NS-claim}}
    expect: {volumeattributesclasses/NS-unused: vac-protection}
  - volumeattributesclasses/NS-unused: delete
    volumeattributesclasses/NS-volume: delete
    volumeattributesclasses/NS-claim: delete
    expect: {volumeattributesclasses/NS-unused: absent, volumeattributesclasses/NS-volume: *terminating, volumeattributesclasses/NS-claim: *terminating}
  - persistentvolumes/NS-other: {spec: {volumeAttributesClassName: NS-next}}
    persistentvolumeclaims/a: delete
    expect: {volumeattributesclasses/NS-volume: absent}
  - {persistentvolumeclaims/a: *release, expect: {volumeattributesclasses/NS-claim: absent}}

  service-cidr:
  - {servicecidrs/NS-a: {spec: {cidrs: [10.100.0.0/24]}}, expect: {servicecidrs/NS-a: 'service-cidr-finalizer.*"True"'}}
  - {services/a: {spec: {clusterIP: 10.100.0.9, ports: [{port: 80}]}}, expect: {}}
  - {servicecidrs/NS-a: delete, expect: {servicecidrs/NS-a: '"Terminating"'}}
  - {servicecidrs/NS-b: {spec: {cidrs: [10.100.0.0/23]}}, expect: {servicecidrs/NS-a: absent}}
  - {servicecidrs/NS-b: delete, expect: {servicecidrs/NS-b: '"Terminating"'}}
  - {services/a: delete, expect: {servicecidrs/NS-b: absent}}

  autoscaling-cpu:
  - *workload
  - horizontalpodautoscalers/web: {spec: {<<: *autoscaler, metrics: [*cpu]}}
    expect: {horizontalpodautoscalers/web: '"currentReplicas": 6', events/web.SuccessfulRescale: Normal}
  - pods/a: {metadata: {annotations: {usage: 10m}}}
    expect: {horizontalpodautoscalers/web: ScaleDownStabilized}
  - horizontalpodautoscalers/web: {spec: {behavior: *eager}}
    expect: {horizontalpodautoscalers/web: '"currentReplicas": 4'}

  autoscaling-unusual-pods:
  - <<: *workload
    pods/pending: {<<: *measured, status: {phase: Pending}}
    pods/failed: {<<: *measured, status: {phase: Failed}}
    pods/unmeasured: {<<: *measured, metadata: {labels: *web}}
    pods/starting: {<<: *measured, status: {phase: Running, startTime: NOW(0), conditions: [{type: Ready, status: "False"}]}}
  - horizontalpodautoscalers/web:
      spec: {<<: *autoscaler, metrics: [{type: ContainerResource, containerResource: {name: cpu, container: main, target: {type: AverageValue, averageValue: 40m}}}]}
    expect: {horizontalpodautoscalers/web: '"currentReplicas": 8'}

  autoscaling-custom:
  - *workload
  - horizontalpodautoscalers/web:
      spec:
        <<: *autoscaler
        metrics:
        - {type: Pods, pods: {metric: {name: load}, target: {type: AverageValue, averageValue: 100m}}}
        - {type: Object, object: {describedObject: {apiVersion: v1, kind: Service, name: a}, metric: {name: "20"}, target: {type: Value, value: "10"}}}
        - {type: External, external: {metric: {name: "50"}, target: {type: AverageValue, averageValue: "10"}}}
    expect: {horizontalpodautoscalers/web: '"currentReplicas": 5'}
  - horizontalpodautoscalers/web: {spec: {maxReplicas: 3}}
    expect: {horizontalpodautoscalers/web: 'TooManyReplicas.*"currentMetrics": \[{.*"currentReplicas": 3'}

  autoscaling-policies:
  - *workload
  - horizontalpodautoscalers/web:
      spec:
        <<: *autoscaler
        metrics: [*cpu]
        behavior: {scaleUp: {selectPolicy: Min, policies: [{type: Pods, value: 3, periodSeconds: 1800}, {type: Percent, value: 50, periodSeconds: 1800}]}}
    expect: {horizontalpodautoscalers/web: 'ScaleUpLimit.*"currentReplicas": 3'}

  autoscaling-failures:
  - *workload
  - horizontalpodautoscalers/web: {spec: {<<: *autoscaler, metrics: [*missing], minReplicas: 3}}
    horizontalpodautoscalers/lost: {spec: {<<: *autoscaler, scaleTargetRef: {apiVersion: apps/v1, kind: ReplicaSet, name: lost}}}
    expect: {horizontalpodautoscalers/web: FailedGetExternalMetric, horizontalpodautoscalers/lost: FailedGetScale, events/web.FailedGetExternalMetric: Warning}
  - horizontalpodautoscalers/web: {spec: {metrics: [*missing, *cpu]}}
    expect: {horizontalpodautoscalers/web: '"currentReplicas": 6'}
  - {replicasets/web: {spec: {replicas: 0}}, expect: {horizontalpodautoscalers/web: ScalingDisabled}}

  autoscaling-inactive:
  - *workload
  - horizontalpodautoscalers/web: {spec: {<<: *autoscaler, metrics: [{type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: 140m}}}]}}
    expect: {horizontalpodautoscalers/web: 'DesiredWithinRange.*"currentReplicas": 2'}
  - horizontalpodautoscalers/web: {spec: {metrics: [{type: Resource, resource: {name: memory, target: {type: Utilization, averageUtilization: 50}}}]}}
    expect: {horizontalpodautoscalers/web: FailedGetResourceMetric}
  - horizontalpodautoscalers/other: {spec: {<<: *autoscaler, metrics: [*cpu]}}
    expect: {horizontalpodautoscalers/web: AmbiguousSelector}

  certificates:
  - certificatesigningrequests/NS-kubelet: {spec: *kubelet}
    certificatesigningrequests/NS-kubelet-with-name: {spec: {<<: *kubelet, request: "REQUEST(/O=system:nodes/CN=system:node:a subjectAltName=DNS:a)"}}
    certificatesigningrequests/NS-client: {spec: {<<: *client, request: "REQUEST(/CN=user basicConstraints=CA:TRUE subjectAltName=email:a@example.com,URI:spiffe://a/b)"}}
    certificatesigningrequests/NS-brief: {spec: {<<: *client, expirationSeconds: 600}}
    certificatesigningrequests/NS-day: {spec: {<<: *client, expirationSeconds: 86400, usages: [client auth, digital signature, key encipherment]}}
    certificatesigningrequests/NS-wrong-usage: {spec: {<<: *client, usages: [server auth]}}
    certificatesigningrequests/NS-serving: {spec: *serving}
    certificatesigningrequests/NS-foreign: {spec: {<<: *client, signerName: example.com/a}}
    expect: {certificatesigningrequests/NS-kubelet: lifetime_s.*AutoApproved}
  - certificatesigningrequests/NS-kubelet-with-name/approval: *approve
    certificatesigningrequests/NS-client/approval: *approve
    certificatesigningrequests/NS-brief/approval: *approve
    certificatesigningrequests/NS-day/approval: *approve
    certificatesigningrequests/NS-wrong-usage/approval: *approve
    certificatesigningrequests/NS-serving/approval: *approve
    certificatesigningrequests/NS-foreign/approval: *approve
    expect: {certificatesigningrequests/NS-serving: lifetime_s, certificatesigningrequests/NS-wrong-usage: SignerValidationFailure}

  bootstrap-tokens:
  - secrets/bootstrap-token-aaaaaa: {<<: *token, stringData: {<<: *signing, token-id: aaaaaa}}
    secrets/bootstrap-token-bbbbbb: {<<: *token, stringData: {<<: *signing, token-id: bbbbbb, usage-bootstrap-signing: "false"}}
    secrets/bootstrap-token-cccccc: {<<: *token, stringData: {<<: *signing, token-id: cccccc, expiration: NOW(3600)}}
    secrets/bootstrap-token-dddddd: {<<: *token, stringData: {<<: *signing, token-id: dddddd, expiration: never}}
    secrets/bootstrap-token-eeeeee: {<<: *token, stringData: {<<: *signing, token-id: ffffff}}
    expect: {configmaps/cluster-info: 'aaaaaa": "valid.*cccccc": "valid', secrets/bootstrap-token-dddddd: absent}
  - secrets/bootstrap-token-aaaaaa: delete
    secrets/bootstrap-token-bbbbbb: {stringData: *signing}
    secrets/bootstrap-token-cccccc: {stringData: {expiration: NOW(5)}}
    expect: {configmaps/cluster-info: '^(?!.*(aaaaaa|cccccc)).*bbbbbb": "valid', secrets/bootstrap-token-cccccc: absent}
