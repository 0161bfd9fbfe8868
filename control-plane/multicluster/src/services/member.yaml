apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: serviceexports.multicluster.x-k8s.io
spec:
  group: multicluster.x-k8s.io
  scope: Namespaced
  names: {kind: ServiceExport, plural: serviceexports, singular: serviceexport, shortNames: [svcex, svcexport]}
  versions:
  - name: v1beta1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns: &serviceexport-columns
    - {name: Valid, type: string, jsonPath: '.status.conditions[?(@.type=="Valid")].status'}
    - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
    - {name: Conflict, type: string, jsonPath: '.status.conditions[?(@.type=="Conflict")].status'}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema: &serviceexport-schema
      openAPIV3Schema:
        type: object
        description: Exports the Service of the same name to all clusters in the cluster set.
        properties:
          spec:
            type: object
            properties:
              exportedLabels:
                description: Labels for the ServiceImport.
                type: object
                additionalProperties: {type: string}
              exportedAnnotations:
                description: Annotations for the ServiceImport.
                type: object
                additionalProperties: {type: string}
          status:
            type: object
            properties:
              conditions:
                type: array
                maxItems: 16
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [type]
                items:
                  type: object
                  required: [type, status, reason, message, lastTransitionTime]
                  properties:
                    type: {type: string, maxLength: 316}
                    status: {type: string, enum: ["True", "False", Unknown]}
                    reason: {type: string, minLength: 1, maxLength: 1024}
                    message: {type: string, maxLength: 32768}
                    observedGeneration: {type: integer, format: int64, minimum: 0}
                    lastTransitionTime: {type: string, format: date-time}
  - name: v1alpha1
    served: true
    storage: false
    subresources: {status: {}}
    additionalPrinterColumns: *serviceexport-columns
    schema: *serviceexport-schema
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: serviceimports.multicluster.x-k8s.io
spec:
  group: multicluster.x-k8s.io
  scope: Namespaced
  names: {kind: ServiceImport, plural: serviceimports, singular: serviceimport, shortNames: [svcim, svcimport]}
  versions:
  - name: v1beta1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns: &serviceimport-columns
    - {name: Type, type: string, jsonPath: .spec.type}
    - {name: IP, type: string, jsonPath: .spec.ips}
    - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema: &serviceimport-schema
      openAPIV3Schema:
        type: object
        description: A Service exported by clusters in the cluster set. Managed by a controller.
        properties:
          spec:
            type: object
            required: [type, ports]
            properties:
              ips:
                description: The cluster set IPs, one for each IP family. They are valid in this cluster only.
                type: array
                maxItems: 2
                items: {type: string}
              ports:
                type: array
                maxItems: 100
                x-kubernetes-list-type: atomic
                items:
                  type: object
                  required: [port]
                  properties:
                    name: {type: string, maxLength: 63}
                    protocol: {type: string, maxLength: 4}
                    port: {type: integer, format: int32}
                    appProtocol: {type: string, maxLength: 317}
              type: {type: string, enum: [ClusterSetIP, Headless]}
              ipFamilies: {type: array, maxItems: 2, items: {type: string, maxLength: 4}}
              sessionAffinity: {type: string, maxLength: 63}
              sessionAffinityConfig:
                type: object
                properties:
                  clientIP:
                    type: object
                    properties:
                      timeoutSeconds: {type: integer, format: int32}
              internalTrafficPolicy: {type: string, maxLength: 63}
              trafficDistribution: {type: string, maxLength: 317}
          status:
            type: object
            properties:
              clusters:
                description: The clusters that export the Service, the oldest export first.
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [cluster]
                items:
                  type: object
                  required: [cluster]
                  properties:
                    cluster: {type: string}
              conditions:
                type: array
                maxItems: 16
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [type]
                items:
                  type: object
                  required: [type, status, reason, message, lastTransitionTime]
                  properties:
                    type: {type: string, maxLength: 316}
                    status: {type: string, enum: ["True", "False", Unknown]}
                    reason: {type: string, minLength: 1, maxLength: 1024}
                    message: {type: string, maxLength: 32768}
                    observedGeneration: {type: integer, format: int64, minimum: 0}
                    lastTransitionTime: {type: string, format: date-time}
  - name: v1alpha1
    served: true
    storage: false
    subresources: {status: {}}
    additionalPrinterColumns: *serviceimport-columns
    schema: *serviceimport-schema
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: clusterset-services-view
  labels: {rbac.authorization.k8s.io/aggregate-to-view: "true"}
rules:
- apiGroups: [multicluster.x-k8s.io]
  resources: [serviceexports, serviceimports]
  verbs: [get, list, watch]
---
# Not granted to `edit`: an export receives traffic from the namespace of the same name in every cluster.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: clusterset-services-admin
  labels: {rbac.authorization.k8s.io/aggregate-to-admin: "true"}
rules:
- apiGroups: [multicluster.x-k8s.io]
  resources: [serviceexports]
  verbs: [create, delete, deletecollection, patch, update]
