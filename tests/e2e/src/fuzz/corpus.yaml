# Valid objects that refer to each other, from which the fuzzer derives its inputs. Every kind that can be
# created needs one. The name defaults to `x`. Include an example of each string with a syntax of its own.
# The fuzzer fills in $CA, $CERTIFICATE and $KEY, and encodes the values that start with `base64:`.
- apiextensions.k8s.io/v1:
  - kind: CustomResourceDefinition
    metadata: {name: widgets.example.com}
    spec:
      group: example.com
      scope: Namespaced
      names: {kind: Widget, plural: widgets}
      versions:
        - name: v1
          served: true
          storage: true
          subresources: {status: {}, scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas}}
          additionalPrinterColumns: [{name: a, type: date, jsonPath: .spec.time}, {name: b, type: integer, jsonPath: ".spec.ports[0].port"}]
          selectableFields: [{jsonPath: .spec.name}]
          schema:
            openAPIV3Schema:
              type: object
              properties:
                status: &any {type: object, x-kubernetes-preserve-unknown-fields: true}
                spec:
                  type: object
                  x-kubernetes-validations: [{rule: "self.replicas + 1 != 0 && self.time + self.timeout != self.time"}]
                  properties:
                    name: {type: string, pattern: "^[a-z]{1,9}", maxLength: 99}
                    replicas: {type: integer, default: 1, multipleOf: 1}
                    time: {type: string, format: date-time}
                    timeout: {type: string, format: duration}
                    ports: {type: array, x-kubernetes-list-type: map, x-kubernetes-list-map-keys: [port],
                      items: {type: object, required: [port], properties: {port: {type: integer}}}}
        - {name: v2, served: true, storage: false, schema: {openAPIV3Schema: *any}}
- scheduling.k8s.io/v1:
  - {kind: PriorityClass, value: 1}
- node.k8s.io/v1:
  - {kind: RuntimeClass, handler: x, overhead: {podFixed: &amounts {cpu: 10m, memory: 10Mi}}}
- v1:
  - {kind: ServiceAccount, automountServiceAccountToken: false, imagePullSecrets: [{name: x}]}
  - kind: Namespace
    metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.30}}
  - kind: ConfigMap
    metadata:
      managedFields: [{manager: m, operation: Update, apiVersion: v1, fieldsType: FieldsV1, time: &time "2026-01-01T00:00:00Z",
        fieldsV1: {"f:data": {"f:x": {}}, 'k:{"a":1}': {}, "v:[1]": {}, "i:1": {}}}]
      finalizers: [example.com/x]
    data: {x: x, ca.crt: "$CA"}
  - kind: Secret
    type: kubernetes.io/dockerconfigjson
    data: {.dockerconfigjson: 'base64:{"auths":{"example.com":{"auth":"eDp4"}}}', auth: "base64:x:$apr1$x$x"}
  - {kind: Secret, metadata: {name: tls}, type: kubernetes.io/tls, data: {tls.crt: "base64:$CERTIFICATE", tls.key: "base64:$KEY"}}
  - {kind: Secret, metadata: {name: token, annotations: {kubernetes.io/service-account.name: x}}, type: kubernetes.io/service-account-token}
  - kind: Node
    metadata: {labels: {kubernetes.io/hostname: x, topology.kubernetes.io/zone: x}}
    spec: {taints: [{key: x, effect: PreferNoSchedule, timeAdded: *time}]}
    status:
      capacity: &capacity {cpu: "4", memory: 4Gi, pods: "10", example.com/x: "1"}
      allocatable: *capacity
      addresses: [{type: InternalIP, address: 192.0.2.1}]
      conditions: &conditions [{type: Ready, status: "True", reason: X, message: x, lastTransitionTime: *time}]
      images: [{names: ["example.com/x:1"], sizeBytes: 1000}]
  - kind: PersistentVolume
    spec: {capacity: &storage {storage: 1Gi}, accessModes: [ReadWriteOnce], storageClassName: x, csi: {driver: x, volumeHandle: x},
      nodeAffinity: {required: &nodes {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}}
  - kind: PersistentVolumeClaim
    metadata: {annotations: {volumes.kontiki.io/backup-interval: 1h}}
    spec: &claim {accessModes: [ReadWriteOnce], storageClassName: x, resources: {requests: *storage}}
    status: {capacity: *storage}
  - kind: Pod
    metadata:
      labels: {app: x}
      annotations:
        scheduler.alpha.kubernetes.io/tolerations: '[{"key":"x","operator":"Exists"}]'
        volumes.kontiki.io/pre-backup: '["true"]'
        controller.kubernetes.io/pod-deletion-cost: "1"
    spec:
      nodeName: sim-1
      serviceAccountName: x
      priorityClassName: x
      activeDeadlineSeconds: 600
      terminationGracePeriodSeconds: 1
      containers:
        - name: x
          image: example.com/x:1
          args: ["$(A)"]
          ports: [{name: x, containerPort: 80}]
          resources: {requests: *amounts, limits: *amounts}
          env: [{name: A, valueFrom: {resourceFieldRef: {resource: limits.cpu, divisor: 1m}}}, {name: B, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
          readinessProbe: {httpGet: {port: 80, path: /x}, periodSeconds: 10, initialDelaySeconds: 0}
          lifecycle: {preStop: {sleep: {seconds: 0}}}
          volumeMounts: [{name: x, mountPath: /x}]
      volumes:
        - {name: x, projected: {sources: [{configMap: {name: x}}, {serviceAccountToken: {path: t, expirationSeconds: 600}}]}}
        - {name: e, emptyDir: {sizeLimit: 1Mi}}
    status:
      startTime: *time
      conditions: *conditions
      containerStatuses: [{name: x, image: x, imageID: x, ready: true, restartCount: 1, lastState: {terminated: {exitCode: 1, finishedAt: *time}}}]
  - kind: Pod
    metadata: {name: scheduled, labels: {app: x}}
    spec:
      serviceAccountName: x
      priorityClassName: x
      containers: &containers [{name: x, image: "example.com/x:1", resources: {requests: *amounts}}]
      initContainers: [{name: i, image: x, restartPolicy: Always, resources: {requests: *amounts}}]
      tolerations: [{operator: Exists, effect: NoExecute, tolerationSeconds: 1}]
      topologySpreadConstraints:
        - {maxSkew: 1, minDomains: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: &selector {matchLabels: {app: x}}}
        - {maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway, labelSelector: *selector}
      affinity:
        nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, preference: {matchExpressions: [{key: x, operator: Gt, values: ["1"]}]}}]}
        podAntiAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: *selector}}]}
  - kind: Pod
    metadata: {name: claims, labels: {pod-group.scheduling.sigs.k8s.io/name: x, pod-group.scheduling.sigs.k8s.io/min-available: "1"}}
    spec:
      serviceAccountName: x
      priorityClassName: x
      runtimeClassName: x
      containers: *containers
      resourceClaims: [{name: x, resourceClaimName: x}, {name: t, resourceClaimTemplateName: x}]
      volumes: [{name: x, persistentVolumeClaim: {claimName: x}}]
  - {kind: Pod, metadata: {name: unbound}, spec: {serviceAccountName: x, priorityClassName: x, schedulerName: x, containers: *containers}}
  - {kind: Binding, metadata: {name: unbound}, target: {kind: Node, name: sim-1}}
  - {kind: PodTemplate, template: &template {metadata: {labels: {app: w}}, spec: {containers: *containers}}}
  - {kind: ReplicationController, spec: {replicas: 1, minReadySeconds: 1, template: *template}, status: {replicas: 1}}
  - kind: Service
    metadata: {annotations: {service.kubernetes.io/topology-mode: Auto}}
    spec: {selector: {app: x}, ports: [{name: x, port: 80, targetPort: x}]}
  - kind: Service
    metadata: {name: balanced}
    spec: {type: LoadBalancer, ports: &ports [{name: x, port: 81}], loadBalancerSourceRanges: [192.0.2.0/24],
      sessionAffinity: ClientIP, sessionAffinityConfig: {clientIP: {timeoutSeconds: 1}}}
    status: &balanced {loadBalancer: {ingress: [{ip: 192.0.2.2, ports: [{port: 81, protocol: TCP}]}]}}
  - {kind: Endpoints, metadata: {name: balanced}, subsets: [{addresses: [{ip: 192.0.2.3}], ports: *ports}]}
  - {kind: Event, involvedObject: &pod {kind: Pod, namespace: fuzz, name: x}, count: 1, firstTimestamp: *time, lastTimestamp: *time}
  - {kind: LimitRange, spec: {limits: [{type: Container, defaultRequest: *amounts}, {type: PersistentVolumeClaim, min: {storage: "1"}}]}}
  - kind: ResourceQuota
    spec: {hard: {pods: "99", requests.cpu: 1E}, scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: Exists}]}}
    status: {used: {pods: "1"}}
- apps/v1:
  - {kind: ControllerRevision, metadata: {labels: {app: w}}, revision: 1, data: {spec: {template: *template}}}
  - kind: Deployment
    metadata: {annotations: {deployment.kubernetes.io/revision: "1"}}
    spec: {replicas: 2, selector: &workload {matchLabels: {app: w}}, template: *template, minReadySeconds: 1,
      progressDeadlineSeconds: 60, revisionHistoryLimit: 1, strategy: {rollingUpdate: {maxSurge: 25%, maxUnavailable: 1}}}
    status: {replicas: 2, collisionCount: 1, conditions: [{type: Progressing, status: "True", lastUpdateTime: *time}]}
  - kind: ReplicaSet
    metadata:
      labels: {app: w}
      annotations: {deployment.kubernetes.io/revision: "1", deployment.kubernetes.io/desired-replicas: "2", deployment.kubernetes.io/max-replicas: "3"}
    spec: {replicas: 1, selector: *workload, template: *template}
    status: {replicas: 1, readyReplicas: 1, availableReplicas: 1}
  - kind: StatefulSet
    spec: {replicas: 2, selector: *workload, template: *template, podManagementPolicy: Parallel, ordinals: {start: 5},
      updateStrategy: {rollingUpdate: {partition: 0}}, volumeClaimTemplates: [{metadata: {name: x}, spec: *claim}]}
    status: {replicas: 2, collisionCount: 1, currentRevision: x}
  - kind: DaemonSet
    metadata: {annotations: {deprecated.daemonset.template.generation: "1"}}
    spec: {selector: *workload, template: *template, minReadySeconds: 1, updateStrategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}}
    status: {collisionCount: 1}
- batch/v1:
  - kind: Job
    spec: &job {parallelism: 1, backoffLimit: 1, activeDeadlineSeconds: 600, ttlSecondsAfterFinished: 600,
      template: {spec: &once {restartPolicy: Never, containers: *containers}}}
    status: {succeeded: 1, failed: 1}
  - kind: Job
    metadata: {name: indexed}
    spec:
      completionMode: Indexed
      completions: 5
      backoffLimitPerIndex: 1
      successPolicy: {rules: [{succeededIndexes: "0,2-4", succeededCount: 3}]}
      podFailurePolicy: {rules: [{action: FailIndex, onExitCodes: {operator: In, values: [2]}}]}
      template: {metadata: {annotations: {simulated.kontiki.io/exit-code: "1", simulated.kontiki.io/run-for: 2s}}, spec: *once}
    status: {completedIndexes: 1-2, failedIndexes: "3"}
  - kind: CronJob
    spec: {schedule: "*/1 0-23 * * *", timeZone: Etc/UTC, startingDeadlineSeconds: 600, jobTemplate: {spec: *job}}
    status: {lastScheduleTime: *time}
- autoscaling/v2:
  - kind: HorizontalPodAutoscaler
    spec:
      scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: x}
      minReplicas: 1
      maxReplicas: 2
      metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}]
      behavior: {scaleUp: {stabilizationWindowSeconds: 1, policies: [{type: Percent, value: 100, periodSeconds: 1}]}}
- autoscaling/v1:
  - {kind: Scale, spec: {replicas: 3}}
  - kind: HorizontalPodAutoscaler
    metadata:
      name: old
      annotations:
        autoscaling.alpha.kubernetes.io/behavior: '{"scaleDown":{"stabilizationWindowSeconds":60,"policies":[{"type":"Pods","value":1,"periodSeconds":1}]}}'
        autoscaling.alpha.kubernetes.io/metrics: "[]"
    spec: {scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: x}, maxReplicas: 2, targetCPUUtilizationPercentage: 50}
- policy/v1:
  - {kind: Eviction, deleteOptions: {gracePeriodSeconds: 1}}
  - {kind: PodDisruptionBudget, spec: {selector: *workload, maxUnavailable: 50%}, status: {disruptionsAllowed: 1, disruptedPods: {x: *time}}}
  - {kind: PodDisruptionBudget, metadata: {name: pods}, spec: {selector: *selector, minAvailable: 0}, status: {disruptedPods: {x: *time}}}
- coordination.k8s.io/v1:
  - {kind: Lease, spec: {holderIdentity: x, leaseDurationSeconds: 1, renewTime: &micro "2026-01-01T00:00:00.000000Z"}}
- events.k8s.io/v1:
  - {kind: Event, metadata: {name: new}, regarding: *pod, eventTime: *micro, series: {count: 2, lastObservedTime: *micro},
    type: Normal, action: x, reason: X, reportingController: example.com/x, reportingInstance: x}
- discovery.k8s.io/v1:
  - {kind: EndpointSlice, metadata: {labels: {kubernetes.io/service-name: x}}, addressType: IPv4, endpoints: [{addresses: [192.0.2.4]}], ports: *ports}
- networking.k8s.io/v1:
  - {kind: IngressClass, spec: {controller: kontiki.io/ingress}}
  - kind: Ingress
    metadata:
      annotations: {kontiki.io/use-regex: "true", kontiki.io/rewrite-target: /$1, kontiki.io/server-alias: b.example.com,
        kontiki.io/proxy-body-size: 1m, kontiki.io/proxy-read-timeout: "1", kontiki.io/limit-rps: "1", kontiki.io/limit-rpm: "1",
        kontiki.io/limit-burst-multiplier: "2", kontiki.io/allowlist-source-range: 192.0.2.0/24, kontiki.io/auth-type: basic,
        kontiki.io/auth-secret: x, kontiki.io/auth-url: "http://x.fuzz.svc:80/$host", kontiki.io/affinity: cookie,
        kontiki.io/session-cookie-max-age: "1", kontiki.io/enable-cors: "true", kontiki.io/cors-allow-origin: "https://*.example.com"}
    spec: &ingress
      ingressClassName: x
      tls: [{hosts: [a.example.com], secretName: tls}]
      rules: [{host: a.example.com, http: {paths: [{path: "/(x{1,2})", pathType: ImplementationSpecific, backend: {service: {name: x, port: {number: 80}}}}]}}]
    status: *balanced
  - kind: Ingress
    metadata:
      name: canary
      annotations: {kontiki.io/canary: "true", kontiki.io/canary-weight: "1", kontiki.io/canary-weight-total: "2",
        kontiki.io/canary-by-header: x, kontiki.io/canary-by-header-pattern: "x{2}"}
    spec: *ingress
  - kind: NetworkPolicy
    spec: {podSelector: *selector, ingress: [{ports: [{port: 80, endPort: 81}], from: [{ipBlock: {cidr: 192.0.2.0/24, except: [192.0.2.0/28]}}]}]}
  - {kind: IPAddress, metadata: {name: 192.0.2.5}, spec: {parentRef: {resource: services, namespace: fuzz, name: x}}}
  - {kind: ServiceCIDR, spec: {cidrs: [198.51.100.0/24]}}
- gateway.networking.k8s.io/v1:
  - {kind: GatewayClass, spec: {controllerName: kontiki.io/gateway}, status: {conditions: *conditions}}
  - kind: Gateway
    spec:
      gatewayClassName: x
      allowedListeners: {namespaces: {from: Same}}
      listeners:
        - {name: a, protocol: HTTP, port: 80, hostname: "*.example.org"}
        - {name: b, protocol: HTTPS, port: 443, hostname: b.example.org, tls: {certificateRefs: [{name: tls}]}}
        - {name: c, protocol: TLS, port: 8443, tls: {mode: Passthrough}}
        - {name: d, protocol: TCP, port: 8000}
        - {name: e, protocol: UDP, port: 8000}
    status: {conditions: *conditions, listeners: [{name: a, conditions: *conditions}]}
  - kind: Gateway
    metadata: {name: own}
    spec: {gatewayClassName: x, listeners: &listeners [{name: f, protocol: HTTP, port: 8080}],
      addresses: [{type: IPAddress, value: 192.0.2.6}], infrastructure: {labels: {x: x}, annotations: {x: x}}}
  - {kind: ListenerSet, spec: {parentRef: {name: x}, listeners: *listeners}}
  - kind: HTTPRoute
    spec:
      parentRefs: [{name: x}]
      hostnames: [a.example.org]
      rules:
        - matches: [{path: {type: PathPrefix, value: /x}, method: GET, headers: [{type: RegularExpression, name: x, value: "x{2}"}]}]
          backendRefs: &backends [{name: x, port: 80, weight: 1}, {name: balanced, port: 81, weight: 1}]
          timeouts: {request: 2s, backendRequest: 1s}
          retry: {codes: [500], attempts: 1, backoff: 1s}
          filters:
            - {type: URLRewrite, urlRewrite: {hostname: x, path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}
            - {type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: x, value: x}]}}
            - {type: RequestMirror, requestMirror: {backendRef: {name: x, port: 80}, fraction: {numerator: 1, denominator: 2}}}
        - filters: [{type: RequestRedirect, requestRedirect: {scheme: https, port: 443, statusCode: 301}}]
    status: {parents: [{controllerName: kontiki.io/gateway, parentRef: {name: x}, conditions: *conditions}]}
  - {kind: GRPCRoute, spec: {parentRefs: [{name: x}], rules: [{matches: [{method: {service: x, method: x}}], backendRefs: *backends}]}}
  - {kind: TLSRoute, spec: &route {parentRefs: [{name: x}], hostnames: [c.example.org], rules: [{backendRefs: *backends}]}}
  - {kind: TCPRoute, spec: *route}
  - {kind: UDPRoute, spec: *route}
  - {kind: ReferenceGrant, spec: {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: x}], to: [{group: "", kind: Service}]}}
  - kind: BackendTLSPolicy
    spec: {targetRefs: [{group: "", kind: Service, name: x}], validation: {hostname: x, caCertificateRefs: [{group: "", kind: ConfigMap, name: x}]}}
- rbac.authorization.k8s.io/v1:
  - {kind: Role, rules: &rules [{apiGroups: [""], resources: [pods], verbs: [get]}]}
  - {kind: ClusterRole, rules: *rules}
  - {kind: ClusterRole, metadata: {name: aggregated}, aggregationRule: {clusterRoleSelectors: [*selector]}}
  - {kind: RoleBinding, roleRef: {kind: Role, name: x}, subjects: [{kind: ServiceAccount, name: x}]}
  - {kind: ClusterRoleBinding, roleRef: {kind: ClusterRole, name: x}, subjects: [{kind: User, name: x}]}
- authentication.k8s.io/v1:
  - {kind: TokenRequest, spec: {audiences: [x], expirationSeconds: 600}}
  - {kind: TokenReview, spec: {token: eyJhbGciOiJFUzI1NiJ9.e30.eA}}
  - {kind: SelfSubjectReview}
- authorization.k8s.io/v1:
  - {kind: SubjectAccessReview, metadata: &unnamed {name: ""}, spec: {user: "system:node:x",
    resourceAttributes: &attributes {namespace: fuzz, verb: list, resource: pods, fieldSelector: {rawSelector: spec.nodeName=x}}}}
  - {kind: LocalSubjectAccessReview, metadata: *unnamed, spec: {user: x, resourceAttributes: *attributes}}
  - {kind: SelfSubjectAccessReview, metadata: *unnamed, spec: {nonResourceAttributes: {verb: get, path: /x}}}
  - {kind: SelfSubjectRulesReview, metadata: *unnamed, spec: {namespace: fuzz}}
- certificates.k8s.io/v1:
  - kind: CertificateSigningRequest
    spec:
      signerName: kubernetes.io/kube-apiserver-client
      usages: [client auth]
      expirationSeconds: 600
      request: |
        base64:-----BEGIN CERTIFICATE REQUEST-----
        MIHGMG4CAQAwDDEKMAgGA1UEAwwBeDBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IA
        BC1e6eZZFrpYziUrwxbB7ddjeVTXvgLwjU3ExBxrKZpQgwYEjwfRScrqSqpMyPll
        yzT00Wnl7eNvgR5EyxKCNhagADAKBggqhkjOPQQDAgNIADBFAiAHH31vGNpTBMPN
        8OZjD+GjmVRQREoQaEQA1KtIuOM2oQIhAOziYhMYKupB0b63OdNL19pQZL6LQbgV
        B3Q4vWRSqkOe
        -----END CERTIFICATE REQUEST-----
    status: {conditions: [{type: Approved, status: "True", lastUpdateTime: *time}]}
  - {kind: ClusterTrustBundle, spec: {trustBundle: "$CA"}}
  - kind: PodCertificateRequest
    spec: {signerName: example.com/x, podName: x, podUID: x, serviceAccountName: x, serviceAccountUID: x, nodeName: x, nodeUID: x,
      stubPKCS10Request: "MIHGMG4CAQAwDDEKMAgGA1UEAwwBeDBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IA\
        BC1e6eZZFrpYziUrwxbB7ddjeVTXvgLwjU3ExBxrKZpQgwYEjwfRScrqSqpMyPll\
        yzT00Wnl7eNvgR5EyxKCNhagADAKBggqhkjOPQQDAgNIADBFAiAHH31vGNpTBMPN\
        8OZjD+GjmVRQREoQaEQA1KtIuOM2oQIhAOziYhMYKupB0b63OdNL19pQZL6LQbgV\
        B3Q4vWRSqkOe"}
- storage.k8s.io/v1:
  - {kind: StorageClass, provisioner: kontiki.io/local, volumeBindingMode: WaitForFirstConsumer, allowVolumeExpansion: true}
  - {kind: CSIDriver, spec: {storageCapacity: true}}
  - {kind: CSINode, spec: {drivers: [{name: x, nodeID: x, allocatable: {count: 1}}]}}
  - {kind: CSIStorageCapacity, storageClassName: x, capacity: 1Gi, nodeTopology: {}}
  - {kind: VolumeAttachment, spec: {attacher: x, nodeName: x, source: {persistentVolumeName: x}}}
  - {kind: VolumeAttributesClass, driverName: x, parameters: {x: x}}
- resource.k8s.io/v1:
  - {kind: DeviceClass, spec: {selectors: [{cel: {expression: "device.attributes['x'].a + 1 > 0"}}]}}
  - kind: ResourceSlice
    spec: {driver: x, allNodes: true, pool: {name: x, generation: 1, resourceSliceCount: 1},
      devices: [{name: a, attributes: {a: {int: 1}, b: {version: 1.0.0}}, capacity: {c: {value: 1Gi}}}, {name: b, attributes: {a: {int: 2}}}]}
  - kind: ResourceClaim
    spec: &devices {devices: {requests: [{name: x, exactly: {deviceClassName: x, count: 1}}], config: [{opaque: {driver: x, parameters: {x: 1}}}]}}
    status: {allocation: {nodeSelector: *nodes, devices: {results: [{request: x, driver: x, pool: x, device: a}]}}}
  - {kind: ResourceClaimTemplate, spec: {spec: *devices}}
  - {kind: DeviceTaintRule, spec: {deviceSelector: {driver: x}, taint: {key: x, effect: None, timeAdded: *time}}}
- admissionregistration.k8s.io/v1:
  - kind: ValidatingAdmissionPolicy
    spec:
      matchConstraints: &templates {resourceRules: &created [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [podtemplates]}]}
      variables: [{name: x, expression: "object.template.spec.containers.map(c, c.name.substring(0, 1))"}]
      validations: [{expression: "size(variables.x) * 2 > 1 && quantity('1Gi').add(1).isInteger() && duration('1s') < duration('1h')"}]
  - kind: MutatingAdmissionPolicy
    spec:
      matchConstraints: *templates
      reinvocationPolicy: Never
      mutations: [{patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{metadata: Object.metadata{labels: {'x': string(1)}}}"}}]
  - {kind: ValidatingAdmissionPolicyBinding, spec: {policyName: x, validationActions: [Warn]}}
  - {kind: MutatingAdmissionPolicyBinding, spec: {policyName: x}}
  - kind: ValidatingWebhookConfiguration
    webhooks: &webhooks [{name: x.example.com, clientConfig: {url: "https://192.0.2.7:443/x", caBundle: "base64:$CA"}, rules: *created,
      sideEffects: None, admissionReviewVersions: [v1], matchConditions: [{name: x, expression: "1 > 0"}]}]
  - {kind: MutatingWebhookConfiguration, webhooks: *webhooks}
- apiregistration.k8s.io/v1:
  - {kind: APIService, metadata: {name: v1.example.org}, spec: {group: example.org, version: v1, groupPriorityMinimum: 1, versionPriority: 1}}
- flowcontrol.apiserver.k8s.io/v1:
  - kind: PriorityLevelConfiguration
    spec: {type: Limited, limited: {nominalConcurrencyShares: 1, limitResponse: {type: Queue, queuing: {queues: 8, handSize: 2}}}}
  - kind: FlowSchema
    spec: {priorityLevelConfiguration: {name: x}, rules: [{subjects: [{kind: User, user: {name: x}}], nonResourceRules: [{verbs: [get], nonResourceURLs: [/x]}]}]}
- storagemigration.k8s.io/v1:
  - {kind: StorageVersionMigration, spec: {resource: {group: apps, resource: controllerrevisions}}}
- example.com/v1:
  - {kind: Widget, spec: &widget {name: x, replicas: 1, time: *time, timeout: 1s, ports: [{port: 1}]}, status: {replicas: 1}}
- example.com/v2:
  - {kind: Widget, metadata: {name: untyped}, spec: *widget}
