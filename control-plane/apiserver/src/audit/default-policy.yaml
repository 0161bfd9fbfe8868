# The default audit policy. Denied requests (401 and 403) are recorded in addition to these rules.
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
omitManagedFields: true
rules:
# Skip high-volume requests that do not reflect user actions.
- level: None
  resources:
  - group: coordination.k8s.io
    resources: [leases]
  - group: ""
    resources: [events]
  - group: events.k8s.io
    resources: [events]
  - group: authentication.k8s.io
  - group: authorization.k8s.io
# Control plane reads and node status reports.
- level: None
  users: ["system:kube-scheduler", "system:kube-controller-manager", "system:apiserver"]
  verbs: [get, list, watch]
- level: None
  userGroups: ["system:nodes"]
  verbs: [update, patch]
  resources:
  - group: ""
    resources: [nodes/status, pods/status]
# Sensitive reads and access to containers.
- level: Metadata
  resources:
  - group: ""
    resources: [secrets, serviceaccounts/token, pods/exec, pods/attach, pods/portforward, pods/proxy, services/proxy, nodes/proxy]
# All other writes.
- level: Metadata
  verbs: [create, update, patch, delete, deletecollection, post, put]
