apiVersion: v1
kind: Namespace
metadata:
  name: kontiki-clusterset
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clusterprofiles.multicluster.x-k8s.io
spec:
  group: multicluster.x-k8s.io
  scope: Namespaced
  names: {kind: ClusterProfile, plural: clusterprofiles, singular: clusterprofile}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Healthy, type: string, jsonPath: '.status.conditions[?(@.type=="ControlPlaneHealthy")].status'}
    - {name: Pod CIDRs, type: string, jsonPath: '.status.properties[?(@.name=="pod-cidrs.multicluster.kontiki.io")].value'}
    - {name: Version, type: string, jsonPath: .status.version.kubernetes}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        description: One member of a cluster set (KEP-4322). The hub writes it, and every other member keeps a copy.
        required: [spec]
        properties:
          spec:
            type: object
            required: [clusterManager]
            properties:
              displayName: {type: string, description: A human-readable name.}
              clusterManager:
                type: object
                description: The cluster manager that owns this profile.
                required: [name]
                properties:
                  name: {type: string}
          status:
            type: object
            properties:
              conditions:
                type: array
                description: The Joined and ControlPlaneHealthy conditions.
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [type]
                items:
                  type: object
                  required: [type, status, reason, message, lastTransitionTime]
                  properties:
                    type: {type: string, maxLength: 316}
                    status: {type: string, enum: ["True", "False", Unknown]}
                    reason: {type: string, maxLength: 1024}
                    message: {type: string, maxLength: 32768}
                    lastTransitionTime: {type: string, format: date-time}
                    observedGeneration: {type: integer, format: int64}
              properties:
                type: array
                description: Properties of the cluster, such as its pod CIDRs.
                items:
                  type: object
                  required: [name, value]
                  properties:
                    name: {type: string, minLength: 1, maxLength: 253}
                    value: {type: string, minLength: 1, maxLength: 1024}
                    lastObservedTime: {type: string, format: date-time}
              version:
                type: object
                properties:
                  kubernetes: {type: string, description: The version of the cluster's API.}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clusterproperties.about.k8s.io
  annotations:
    api-approved.kubernetes.io: https://github.com/kubernetes/enhancements/pull/3084
spec:
  group: about.k8s.io
  scope: Cluster
  names: {kind: ClusterProperty, plural: clusterproperties, singular: clusterproperty}
  versions:
  - name: v1beta1
    served: true
    storage: true
    additionalPrinterColumns: &columns
    - {name: Value, type: string, jsonPath: .spec.value}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema: &schema
      openAPIV3Schema:
        type: object
        description: A property of the local cluster (KEP-2149), such as its name in a cluster set.
        properties:
          spec:
            type: object
            required: [value]
            properties:
              value: {type: string, minLength: 1, maxLength: 128000}
  - name: v1alpha1
    served: true
    storage: false
    additionalPrinterColumns: *columns
    schema: *schema
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: clusterset-members-view
  labels: {rbac.authorization.k8s.io/aggregate-to-view: "true"}
rules:
- {apiGroups: [multicluster.x-k8s.io], resources: [clusterprofiles], verbs: [get, list, watch]}
- {apiGroups: [about.k8s.io], resources: [clusterproperties], verbs: [get, list, watch]}
