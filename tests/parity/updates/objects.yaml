# The objects whose fields are edited, including the fields that the servers default. Set whatever a server would choose at random.

shared:
- &labels {app: web}
- &selector {matchLabels: *labels}
- &template {metadata: {labels: *labels}, spec: {containers: [{name: main, image: "web:1"}]}}
- &job-template {spec: {restartPolicy: Never, containers: [{name: main, image: "web:1"}]}}
- &time "2026-01-01T00:00:00Z"
- &condition {type: Example, status: "True", reason: Tested, message: tested, lastTransitionTime: *time}
- &claim {accessModes: [ReadWriteOnce], storageClassName: fast, resources: {requests: {storage: 2Gi}}}
- &rule {apiGroups: [example.com], apiVersions: [v1], operations: [CREATE], resources: [boats]}

objects:
- apiVersion: v1
  kind: ConfigMap
  metadata:
    name: metadata
    labels: *labels
    annotations: {note: a}
    finalizers: [example.com/a]
    ownerReferences: [{apiVersion: v1, kind: Node, name: a, uid: a, controller: true}]
  data: {a: b}
  binaryData: {c: ZA==}
- {apiVersion: v1, kind: ConfigMap, metadata: {name: immutable}, immutable: true, data: {a: b}}
- {apiVersion: v1, kind: Secret, metadata: {name: a}, type: kubernetes.io/basic-auth, data: {username: YQ==}}
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: a}, secrets: [{name: a}], imagePullSecrets: [{name: a}], automountServiceAccountToken: false}
- {apiVersion: v1, kind: Namespace, metadata: {name: a}, status: {phase: Active, conditions: [*condition]}}
- apiVersion: v1
  kind: Pod
  metadata: {name: bound}
  spec:
    nodeName: a
    automountServiceAccountToken: false
    activeDeadlineSeconds: 100
    initContainers: [{name: init, image: "init:1"}]
    containers:
    - name: main
      image: "web:1"
      ports: [{containerPort: 80}]
      env: [{name: A, value: a}]
      resources: {limits: {cpu: "1"}}
      readinessProbe: {httpGet: {port: 80}}
      volumeMounts: [{name: a, mountPath: /a}]
    volumes: [{name: a, configMap: {name: a}}]
  status:
    phase: Pending
    conditions: [*condition]
    podIP: 10.244.0.2
    podIPs: [{ip: 10.244.0.2}]
    hostIP: 192.0.2.1
    hostIPs: [{ip: 192.0.2.1}]
    containerStatuses: [{name: main, image: "web:1", imageID: a, ready: false, restartCount: 1, state: {terminated: {exitCode: 1}}}]
- apiVersion: v1
  kind: Pod
  metadata: {name: gated}
  spec:
    automountServiceAccountToken: false
    containers: [{name: main, image: "web:1"}]
    schedulingGates: [{name: a}]
    nodeSelector: {zone: a}
    affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: a, operator: In, values: [a]}]}]}}}
- {apiVersion: v1, kind: Service, metadata: {name: plain}, spec: {clusterIP: 10.96.1.1, selector: *labels, ports: [{port: 80}], sessionAffinity: ClientIP}}
- {apiVersion: v1, kind: Service, metadata: {name: headless}, spec: {clusterIP: None, selector: *labels}}
- {apiVersion: v1, kind: Service, metadata: {name: external}, spec: {type: ExternalName, externalName: example.com}}
- apiVersion: v1
  kind: Service
  metadata: {name: balanced}
  spec:
    type: LoadBalancer
    ipFamilyPolicy: RequireDualStack
    clusterIP: 10.96.2.1
    clusterIPs: [10.96.2.1, "fd00:10:96::201"]
    ports: [{name: a, port: 80, nodePort: 30010}]
    externalTrafficPolicy: Local
    healthCheckNodePort: 30020
    loadBalancerClass: example.com/a
    loadBalancerSourceRanges: [192.0.2.0/24]
  status: {loadBalancer: {ingress: [{ip: 192.0.2.7}]}}
- {apiVersion: v1, kind: Endpoints, metadata: {name: a}, subsets: [{addresses: [{ip: 10.244.0.2, nodeName: a}], ports: [{port: 80}]}]}
- {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: a}, addressType: IPv4, endpoints: [{addresses: [10.244.0.2], conditions: {ready: true}}], ports: [{port: 80}]}
- apiVersion: v1
  kind: Node
  metadata: {name: a}
  spec: {podCIDR: 10.244.1.0/24, podCIDRs: [10.244.1.0/24], providerID: a, taints: [{key: a, effect: NoSchedule}]}
  status: {capacity: {cpu: "2"}, addresses: [{type: InternalIP, address: 192.0.2.2}], conditions: [*condition]}
- {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: a}, spec: {<<: *claim, volumeName: a}, status: {phase: Bound, capacity: {storage: 2Gi}}}
- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: a}
  spec:
    accessModes: [ReadWriteOnce]
    capacity: {storage: 2Gi}
    csi: {driver: example.com, volumeHandle: a}
    claimRef: {namespace: default, name: a}
    nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: a, operator: Exists}]}]}}
  status: {phase: Bound}
- {apiVersion: v1, kind: ReplicationController, metadata: {name: a}, spec: {template: *template}, status: {replicas: 1, readyReplicas: 1}}
- {apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: a}, spec: {selector: *selector, template: *template}, status: {replicas: 1, readyReplicas: 1}}
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: a, annotations: {note: a}}
  spec: {replicas: 2, minReadySeconds: 5, selector: *selector, template: *template}
  status: {replicas: 2, collisionCount: 1, conditions: [*condition]}
- apiVersion: apps/v1
  kind: StatefulSet
  metadata: {name: a}
  spec: {serviceName: a, ordinals: {start: 1}, selector: *selector, template: *template, volumeClaimTemplates: [{metadata: {name: a}, spec: *claim}]}
  status: {replicas: 1, currentRevision: a}
- {apiVersion: apps/v1, kind: DaemonSet, metadata: {name: a}, spec: {selector: *selector, template: *template}, status: {numberReady: 1}}
- {apiVersion: apps/v1, kind: ControllerRevision, metadata: {name: a}, revision: 1, data: {a: b}}
- apiVersion: batch/v1
  kind: Job
  metadata: {name: a}
  spec: {completionMode: Indexed, completions: 2, parallelism: 2, activeDeadlineSeconds: 100, ttlSecondsAfterFinished: 5, template: *job-template}
  status: {active: 1, succeeded: 1, completedIndexes: "0", startTime: *time}
- {apiVersion: batch/v1, kind: CronJob, metadata: {name: a}, spec: {schedule: "0 * * * *", timeZone: UTC, jobTemplate: {spec: {template: *job-template}}}, status: {lastScheduleTime: *time}}
- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  metadata: {name: a}
  spec: {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: a}, maxReplicas: 3, behavior: {scaleDown: {stabilizationWindowSeconds: 60}}}
  status: {desiredReplicas: 1}
- {apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: a}, spec: {minAvailable: 1, selector: *selector}, status: {disruptionsAllowed: 1}}
- {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: a}, spec: {podSelector: *selector, ingress: [{from: [{ipBlock: {cidr: 192.0.2.0/24}}], ports: [{port: 80}]}]}}
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: a}
  spec: {ingressClassName: a, tls: [{hosts: [example.com]}], rules: [{host: example.com, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: a, port: {number: 80}}}}]}}]}
  status: {loadBalancer: {ingress: [{ip: 192.0.2.7}]}}
- {apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: a}, spec: {controller: example.com/a, parameters: {kind: Boat, name: a}}}
- {apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, metadata: {name: a}, spec: {cidrs: [10.97.0.0/24]}}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: a}, rules: [{apiGroups: [apps], resources: [deployments], verbs: [get]}]}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: a}, roleRef: {kind: Role, name: a}, subjects: [{kind: User, name: a}]}
- {apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: a}, provisioner: example.com, parameters: {a: b}, allowVolumeExpansion: true, mountOptions: [ro]}
- {apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: a}, spec: {tokenRequests: [{audience: a}]}}
- {apiVersion: storage.k8s.io/v1, kind: CSINode, metadata: {name: a}, spec: {drivers: [{name: a, nodeID: a, topologyKeys: [a], allocatable: {count: 1}}]}}
- {apiVersion: storage.k8s.io/v1, kind: VolumeAttachment, metadata: {name: a}, spec: {attacher: a, nodeName: a, source: {persistentVolumeName: a}}, status: {attached: true}}
- {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: a}, value: 1, description: a}
- {apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: a}, handler: a, overhead: {podFixed: {cpu: "1"}}}
- {apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: a}, spec: {holderIdentity: a, leaseDurationSeconds: 1, leaseTransitions: 1}}
- {apiVersion: v1, kind: Event, metadata: {name: a}, involvedObject: {kind: Pod, namespace: default, name: a}, reason: A, count: 1, type: Normal}
- {apiVersion: resource.k8s.io/v1, kind: ResourceClaim, metadata: {name: a}, spec: {devices: {requests: [{name: a, exactly: {deviceClassName: a}}]}}}
- {apiVersion: resource.k8s.io/v1, kind: ResourceSlice, metadata: {name: a}, spec: {driver: example.com, nodeName: a, pool: {name: a, generation: 1, resourceSliceCount: 1}, devices: [{name: a}]}}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingWebhookConfiguration
  metadata: {name: a}
  webhooks: [{name: a.example.com, clientConfig: {service: {namespace: a, name: a}}, sideEffects: None, admissionReviewVersions: [v1], rules: [*rule]}]
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicy
  metadata: {name: a}
  spec: {matchConstraints: {resourceRules: [*rule]}, validations: [{expression: "true"}]}
  # Otherwise Kontiki's type checker writes the status during the test.
  status: {observedGeneration: 1}
# These come last, because they affect the other objects of their namespace.
- {apiVersion: v1, kind: LimitRange, metadata: {name: a}, spec: {limits: [{type: Container, max: {cpu: "2"}, min: {cpu: "1"}}]}}
- {apiVersion: v1, kind: ResourceQuota, metadata: {name: a}, spec: {hard: {pods: "5"}, scopes: [BestEffort]}, status: {used: {pods: "1"}}}
