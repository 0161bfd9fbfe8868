# A scenario maps RESOURCE/NAME to a manifest. Seeds take turns among the scenarios.
#
#   !once [...]         a random value, chosen at creation; null omits the field
#   !any [...]          the same, and an edit chooses again
#   chance              the probability that the object exists from the start (default: 1)
#   NS                  the seed's namespace; the name of a cluster-scoped object must start with it
#   UID(RESOURCE/NAME)  the UID of that object
#
# An object without a manifest is created by a controller. Templates that differ must have different images.

parts:
- &web {app: web}
- &selector {matchLabels: *web}
- &v1 [{name: main, image: v1, ports: [{name: http, containerPort: 8080}], resources: {requests: {cpu: 100m}}}]
- &v2 [{name: main, image: v2, ports: [{name: http, containerPort: 9090}]}]
- &v3 [{name: main, image: v3}]
- &spec {nodeName: node, automountServiceAccountToken: false, containers: *v1}
# Without a deletion cost, a ReplicaSet chooses among pods of similar age by UID.
- &templates !any
  - {metadata: {labels: *web, annotations: {controller.kubernetes.io/pod-deletion-cost: "1"}}, spec: *spec}
  - {metadata: {labels: *web, annotations: {controller.kubernetes.io/pod-deletion-cost: "2"}}, spec: {<<: *spec, containers: *v2}}
  - {metadata: {labels: *web, annotations: {controller.kubernetes.io/pod-deletion-cost: "3"}}, spec: {<<: *spec, containers: *v3}}
- &replicas !any [0, 1, 2, 3, 4]
- &history !any [0, 1, 10]
- &pod {metadata: {labels: *web}, spec: *spec}
- &stray {<<: *pod, chance: 0.3}
- &finalizers !any [null, null, [example.com/hold]]
- &claim {accessModes: [ReadWriteOnce], storageClassName: NS-class, resources: {requests: {storage: 1Gi}}}
- &batch {metadata: {labels: *web}, spec: {<<: *spec, restartPolicy: Never}}

scenarios:
  replicaset:
    pods/stray: *stray
    replicasets/web: {spec: {selector: *selector, replicas: *replicas, template: *templates}}

  replicationcontroller:
    pods/stray: *stray
    replicationcontrollers/web: {spec: {selector: *web, replicas: *replicas, template: *templates}}

  deployment:
    deployments/web:
      metadata: {annotations: {kubernetes.io/change-cause: !any [null, a, b]}}
      spec:
        selector: *selector
        replicas: *replicas
        template: *templates
        paused: !any [null, null, null, true]
        minReadySeconds: !any [null, 5]
        revisionHistoryLimit: *history
        progressDeadlineSeconds: 100000
        strategy: !any [null, {type: Recreate}]

  rollout:
    deployments/web:
      spec:
        selector: *selector
        replicas: !any [1, 2, 3, 5]
        template: *templates
        progressDeadlineSeconds: !once [100000, 2147483647]
        strategy: !once [null, {type: Recreate}, {rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}, {rollingUpdate: {maxSurge: 2, maxUnavailable: 50%}}]

  statefulset:
    statefulsets/web:
      spec:
        selector: *selector
        serviceName: web
        replicas: *replicas
        template: *templates
        podManagementPolicy: !once [OrderedReady, Parallel]
        revisionHistoryLimit: !once [0, 1, 10]
        updateStrategy: !any [null, null, {type: OnDelete}, {rollingUpdate: {partition: 1}}]

  statefulset-claims:
    statefulsets/web:
      spec:
        selector: *selector
        replicas: !any [0, 1, 2, 3]
        template: *pod
        podManagementPolicy: !once [OrderedReady, Parallel]
        ordinals: !any [null, {start: 1}]
        volumeClaimTemplates: [{metadata: {name: data}, spec: *claim}]
        persistentVolumeClaimRetentionPolicy: {whenDeleted: !any [Retain, Delete], whenScaled: !any [Retain, Delete]}

  daemonset:
    nodes/NS-a: {metadata: {labels: {pool: NS}}}
    nodes/NS-b:
      metadata: {labels: {pool: !any [NS, NS, other]}}
      spec: {taints: !any [null, null, [{key: a, effect: NoSchedule}], [{key: a, effect: NoExecute}]]}
    daemonsets/web:
      # Upstream does not update adopted pods whose template generation happens to match.
      metadata: {annotations: {deprecated.daemonset.template.generation: !once ["100", "200", "300", "400", "500", "600", "700", "800"]}}
      spec:
        selector: *selector
        revisionHistoryLimit: !once [0, 1, 10]
        # Upstream visits nodes in random order, so the limits allow all of them at once.
        updateStrategy: !any [{type: OnDelete}, {rollingUpdate: {maxUnavailable: 2}}, {rollingUpdate: {maxUnavailable: 0, maxSurge: 100%}}]
        template:
          metadata: {labels: *web}
          spec:
            automountServiceAccountToken: false
            schedulerName: none
            nodeSelector: {pool: NS}
            tolerations: [{key: node.kubernetes.io/not-ready, operator: Exists, effect: NoSchedule}]
            containers: !any [*v1, *v2, *v3]

  job:
    jobs/web:
      spec: &job
        template: *batch
        parallelism: !any [0, 1, 2, 3]
        completions: !once [null, 1, 3]
        suspend: !any [false, false, false, true]
        backoffLimit: !once [0, 1, 6]
        ttlSecondsAfterFinished: !any [null, null, 0, 100000]
        podFailurePolicy: !once [null, {rules: [{action: !once [FailJob, Ignore], onExitCodes: {operator: In, values: [42, 137]}}]}]

  indexed-job:
    jobs/web:
      spec:
        <<: *job
        completionMode: Indexed
        completions: !once [2, 3]
        # Upstream has no rule for which index to stop first.
        parallelism: !once [1, 2, 3]
        backoffLimitPerIndex: !once [null, 0, 1]
        successPolicy: !once [null, {rules: [{succeededIndexes: "0"}]}, {rules: [{succeededCount: 2}]}]

  # Moving the last run into the past, or the schedule to a later minute, makes a run due.
  cronjob:
    cronjobs/web:
      spec:
        schedule: !any ["0 0 1 1 *", "1 0 1 1 *", "2 0 1 1 *", "3 0 1 1 *"]
        timeZone: Etc/UTC
        concurrencyPolicy: !once [Allow, Forbid, Replace]
        successfulJobsHistoryLimit: !once [0, 1]
        failedJobsHistoryLimit: !once [0, 1]
        jobTemplate: {metadata: {labels: *web}, spec: {backoffLimit: 0, template: *batch}}
      status: {lastScheduleTime: !any ["2020-01-01T00:00:00Z", "2021-01-01T00:00:00Z"]}

  service:
    pods/a: *pod
    pods/b: {<<: *pod, spec: {<<: *spec, hostname: b, subdomain: web, containers: !once [*v1, *v2, *v3]}}
    services/web:
      metadata: {labels: *web}
      spec:
        selector: !any [*web, *web, *web, {app: other}, null]
        clusterIP: !once [null, None]
        ipFamilyPolicy: SingleStack
        publishNotReadyAddresses: !any [null, true]
        trafficDistribution: !any [null, PreferClose, PreferSameNode]
        ports: !any [[{port: 80}], [{port: 80, targetPort: http}], [{name: a, port: 80, targetPort: http, appProtocol: http}, {name: b, port: 53, protocol: UDP}]]

  mirroring:
    services/web: {spec: {clusterIP: !once [null, None], ipFamilyPolicy: SingleStack, ports: [{port: 80}], selector: !once [null, null, null, null, *web]}}
    endpoints/web:
      metadata:
        labels: {app: web, endpointslice.kubernetes.io/skip-mirror: !any [null, null, null, "true"]}
        annotations: {note: !any [null, a]}
      subsets: !any
      - null
      - [{addresses: [{ip: 192.0.2.1, hostname: a, nodeName: node}], notReadyAddresses: [{ip: 192.0.2.2}], ports: [{port: 80}]}]
      - [{addresses: [{ip: 192.0.2.1}, {ip: "2001:db8::1"}], ports: [{port: 80}]}]
      - [{addresses: [{ip: 192.0.2.1}], ports: [{name: a, port: 80}]}, {addresses: [{ip: 192.0.2.3}], ports: [{name: a, port: !once [80, 81]}]}]

  garbage:
    clusterroles/NS-root: {metadata: {finalizers: *finalizers}}
    configmaps/a:
      metadata:
        finalizers: *finalizers
        ownerReferences: !any [null, [&root {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, name: NS-root, uid: UID(clusterroles/NS-root), blockOwnerDeletion: true}]]
    configmaps/b:
      metadata:
        finalizers: *finalizers
        ownerReferences: !any [[*root], [&a {apiVersion: v1, kind: ConfigMap, name: a, uid: UID(configmaps/a), blockOwnerDeletion: !once [true, false]}]]
    secrets/c:
      metadata:
        finalizers: *finalizers
        ownerReferences: !any [[&b {<<: *a, name: b, uid: UID(configmaps/b)}], [*a, *b], [*root, *b]]

  disruption:
    pods/stray: *stray
    deployments/web: {spec: {selector: *selector, replicas: !any [1, 2, 3], template: *pod, progressDeadlineSeconds: 100000}}
    poddisruptionbudgets/web:
      spec: !any
      - {selector: !once [*selector, *selector, {}, null], minAvailable: !once [0, 1, 50%]}
      - {selector: *selector, maxUnavailable: !once [0, 1, 50%]}

  quota:
    resourcequotas/all:
      spec:
        hard: !any
        - {pods: "9", count/pods: "9", secrets: "9", services: "9", services.nodeports: "9"}
        - {requests.cpu: "1", requests.storage: 9Gi, persistentvolumeclaims: "9", count/replicasets.apps: "9"}
    resourcequotas/scoped: {spec: {hard: {pods: !any ["1", "9"]}, scopes: [!once [BestEffort, NotBestEffort, Terminating, NotTerminating]]}}
    pods/a: *pod
    pods/b: {spec: {<<: *spec, containers: !once [*v1, *v3], activeDeadlineSeconds: !once [null, 100000]}}
    secrets/a: {metadata: {finalizers: *finalizers}}
    services/a: {spec: {ports: [{port: 80}]}}
    persistentvolumeclaims/a: {spec: *claim}
    replicasets/a: {spec: {replicas: 0, selector: {matchLabels: {a: a}}, template: {metadata: {labels: {a: a}}, spec: *spec}}}

  volumes:
    storageclasses/NS-class: {chance: 0.5, provisioner: example.com/csi, volumeBindingMode: !once [Immediate, Immediate, WaitForFirstConsumer]}
    persistentvolumes/NS-small:
      metadata: {labels: *web}
      spec: &volume
        capacity: {storage: 1Gi}
        accessModes: [ReadWriteOnce]
        storageClassName: NS-class
        csi: {driver: example.com, volumeHandle: a}
        claimRef: !any [null, null, {namespace: NS, name: a}]
    persistentvolumes/NS-large: {chance: 0.6, spec: {<<: *volume, capacity: {storage: 3Gi}, claimRef: null, volumeMode: !once [null, null, Block]}}
    persistentvolumeclaims/a: {spec: {<<: *claim, selector: !once [null, *selector], volumeName: !once [null, null, NS-small]}}
    persistentvolumeclaims/b: {chance: 0.6, spec: {<<: *claim, resources: {requests: {storage: 2Gi}}}}
    pods/a: {spec: {<<: *spec, volumes: [{name: data, persistentVolumeClaim: {claimName: a}}]}}

  pod-claims:
    resourceclaimtemplates/gpu: {spec: {metadata: {labels: *web}, spec: {devices: {requests: [{name: a, exactly: {deviceClassName: gpu}}]}}}}
    pods/a: {spec: {<<: *spec, volumes: [{name: data, ephemeral: {volumeClaimTemplate: {metadata: {labels: *web}, spec: *claim}}}]}}
    pods/b: {spec: {<<: *spec, resourceClaims: [{name: gpu, resourceClaimTemplateName: gpu}]}}

  accounts:
    serviceaccounts/default:
    configmaps/kube-root-ca.crt: {chance: 0, data: !any [null, {ca.crt: wrong}, {other: a}]}
    serviceaccounts/a: {secrets: !any [null, [{name: token}]]}
    secrets/token: {type: kubernetes.io/service-account-token, metadata: {annotations: {kubernetes.io/service-account.name: !once [a, a, default]}}}
    clusterroles/NS-a: &role
      metadata: {labels: {app: web, pool: NS}}
      rules: !any [null, [&read {apiGroups: [""], resources: [pods], verbs: [get]}], [*read, {nonResourceURLs: [/a], verbs: [get]}]]
    clusterroles/NS-b: *role
    clusterroles/NS-all:
      aggregationRule: {clusterRoleSelectors: !any [[{matchLabels: {app: web, pool: NS}}], [{matchLabels: {app: other, pool: NS}}, {matchLabels: {pool: NS}}]]}
