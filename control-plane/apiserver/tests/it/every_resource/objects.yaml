# A valid body for each resource that can be created, and for each subresource that takes another kind. The key
# is the name in discovery, with its group or its group version. The name defaults to `x`. Words that start
# with a dollar sign are replaced.
pods: {spec: &pod {containers: [{name: c, image: a}]}}
pods/binding: &binding {target: {name: x}}
pods/eviction: {}
bindings: *binding
configmaps: {}
endpoints: {}
events: {involvedObject: {kind: Pod, namespace: default, name: x}}
limitranges: {spec: {limits: []}}
namespaces: {}
nodes: {spec: {unschedulable: true}}
persistentvolumeclaims: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
persistentvolumes: {spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, hostPath: {path: /a}}}
podtemplates: {template: &template {metadata: {labels: {a: a}}, spec: *pod}}
replicationcontrollers: {spec: {selector: {a: a}, template: *template}}
resourcequotas: {spec: {hard: {count/unused.example.com: "1"}}}
secrets: {}
serviceaccounts: {}
serviceaccounts/token: {spec: {}}
services: {spec: {ports: [{port: 80}]}}

apiservices.apiregistration.k8s.io:
  metadata: {name: v1.local.example.com}
  spec: {group: local.example.com, version: v1, groupPriorityMinimum: 1, versionPriority: 1}
controllerrevisions.apps: {revision: 1, data: {a: a}}
daemonsets.apps: &workload {spec: {selector: {matchLabels: {a: a}}, template: *template}}
deployments.apps: *workload
replicasets.apps: *workload
statefulsets.apps: *workload
events.events.k8s.io:
  metadata: {name: second}
  eventTime: "2026-01-01T00:00:00.000000Z"
  reportingController: example.com/a
  reportingInstance: a
  action: A
  reason: A
  type: Normal
  regarding: {kind: Pod, namespace: default, name: x}
horizontalpodautoscalers.autoscaling/v2: {spec: &scaler {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: x}}}
horizontalpodautoscalers.autoscaling/v1: {metadata: {name: second}, spec: *scaler}
jobs.batch: &job {spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: a}]}}}}
cronjobs.batch: {spec: {schedule: "0 0 * * *", jobTemplate: *job}}

selfsubjectreviews.authentication.k8s.io: {}
tokenreviews.authentication.k8s.io: {spec: {token: never-logged}}
localsubjectaccessreviews.authorization.k8s.io: {spec: {user: a, resourceAttributes: &access {verb: get, resource: pods, namespace: default}}}
selfsubjectaccessreviews.authorization.k8s.io: {spec: {resourceAttributes: *access}}
selfsubjectrulesreviews.authorization.k8s.io: {spec: {namespace: default}}
subjectaccessreviews.authorization.k8s.io: {spec: {user: a, resourceAttributes: *access}}

certificatesigningrequests.certificates.k8s.io: {spec: {request: $CSR, signerName: example.com/a, usages: [client auth]}}
clustertrustbundles.certificates.k8s.io: {spec: {trustBundle: $CA}}
podcertificaterequests.certificates.k8s.io:
  spec: {signerName: example.com/a, podName: x, podUID: a, serviceAccountName: x, serviceAccountUID: a, nodeName: x,
    nodeUID: a, stubPKCS10Request: $CSR_DER}

ingresses.networking.k8s.io: {spec: {defaultBackend: {service: {name: x, port: {number: 80}}}}}
ingressclasses.networking.k8s.io: {spec: {controller: example.com/a}}
ipaddresses.networking.k8s.io: {metadata: {name: 192.0.2.1}, spec: {parentRef: {group: example.com, resource: boats, name: x}}}
networkpolicies.networking.k8s.io: {spec: {podSelector: {}}}
servicecidrs.networking.k8s.io: {spec: {cidrs: [198.51.100.0/24]}}
endpointslices.discovery.k8s.io: {addressType: IPv4}
poddisruptionbudgets.policy: {spec: {minAvailable: 1, selector: {matchLabels: {a: a}}}}

clusterroles.rbac.authorization.k8s.io: {}
roles.rbac.authorization.k8s.io: {}
clusterrolebindings.rbac.authorization.k8s.io: &role {roleRef: {kind: ClusterRole, name: x}}
rolebindings.rbac.authorization.k8s.io: *role

csidrivers.storage.k8s.io: {spec: {}}
csinodes.storage.k8s.io: {spec: {drivers: []}}
csistoragecapacities.storage.k8s.io: {storageClassName: x}
storageclasses.storage.k8s.io: {provisioner: example.com/a}
volumeattachments.storage.k8s.io: {spec: {attacher: example.com, nodeName: x, source: {persistentVolumeName: x}}}
volumeattributesclasses.storage.k8s.io: {driverName: example.com, parameters: {a: a}}

mutatingadmissionpolicies.admissionregistration.k8s.io:
  spec:
    matchConstraints: &nothing {resourceRules: [{apiGroups: [example.com], apiVersions: [v1], resources: [unused], operations: [CREATE]}]}
    reinvocationPolicy: Never
    mutations: [{patchType: JSONPatch, jsonPatch: {expression: "[JSONPatch{op: 'remove', path: '/a'}]"}}]
mutatingadmissionpolicybindings.admissionregistration.k8s.io: {spec: {policyName: x}}
validatingadmissionpolicies.admissionregistration.k8s.io: {spec: {matchConstraints: *nothing, validations: [{expression: "true"}]}}
validatingadmissionpolicybindings.admissionregistration.k8s.io: {spec: {policyName: x, validationActions: [Deny]}}
mutatingwebhookconfigurations.admissionregistration.k8s.io: {}
validatingwebhookconfigurations.admissionregistration.k8s.io: {}

customresourcedefinitions.apiextensions.k8s.io:
  metadata: {name: boats.example.com}
  spec:
    group: example.com
    scope: Namespaced
    names: {plural: boats, kind: Boat}
    versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
      subresources: {status: {}, scale: {specReplicasPath: .spec.crew, statusReplicasPath: .status.crew}}
boats.example.com: {apiVersion: example.com/v1, kind: Boat, spec: {crew: 1, sails: 2}}

priorityclasses.scheduling.k8s.io: {value: 1}
leases.coordination.k8s.io: {}
runtimeclasses.node.k8s.io: {handler: a}
deviceclasses.resource.k8s.io: {spec: {}}
devicetaintrules.resource.k8s.io: {spec: {taint: {key: example.com/a, effect: NoSchedule}}}
resourceclaims.resource.k8s.io: &claim {spec: {devices: {requests: [{name: a, exactly: {deviceClassName: x}}]}}}
resourceclaimtemplates.resource.k8s.io: {spec: *claim}
resourceslices.resource.k8s.io: {spec: {nodeName: x, driver: example.com, pool: {name: a, resourceSliceCount: 1}}}
flowschemas.flowcontrol.apiserver.k8s.io: {spec: {priorityLevelConfiguration: {name: x}}}
prioritylevelconfigurations.flowcontrol.apiserver.k8s.io: {spec: {type: Limited, limited: {limitResponse: {type: Reject}}}}
storageversionmigrations.storagemigration.k8s.io: {spec: {resource: {group: example.com, resource: boats}}}
