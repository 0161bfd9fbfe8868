apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: works.multicluster.kontiki.io
spec:
  group: multicluster.kontiki.io
  scope: Namespaced
  names: {kind: Work, listKind: WorkList, plural: works, singular: work}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Generation, type: integer, jsonPath: .metadata.generation}
    - {name: Observed, type: integer, jsonPath: .status.observedGeneration}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        description: The desired state of one Placement in one member. The hub writes it and names it NAMESPACE.PLACEMENT.
        type: object
        required: [spec]
        properties:
          spec:
            type: object
            properties:
              podSecurity:
                description: The Pod Security level that the namespace enforces at the hub.
                type: string
              failedOver:
                description: Whether other clusters run the share of this member.
                type: boolean
              manifests:
                type: array
                items:
                  type: object
                  required: [resource, object]
                  properties:
                    group: {type: string}
                    resource: {type: string}
                    object: {type: object, x-kubernetes-preserve-unknown-fields: true}
                    revision: {description: A hash of the pod template., type: string}
                    retired:
                      description: Whether the member keeps its copy only until it is deleted there.
                      type: boolean
          status:
            description: Written by the member.
            type: object
            properties:
              observedGeneration: {type: integer, format: int64}
              message:
                description: Why not all objects were applied; empty if they were.
                type: string
                maxLength: 512
              deployments:
                type: array
                maxItems: 200
                items:
                  type: object
                  properties:
                    name: {type: string, maxLength: 253}
                    replicas: {type: integer, format: int32}
                    updatedReplicas: {type: integer, format: int32}
                    readyReplicas: {type: integer, format: int32}
                    availableReplicas: {type: integer, format: int32}
              workloads:
                description: The health of each workload that exists in the member.
                type: array
                maxItems: 200
                items:
                  type: object
                  properties:
                    workload: {type: string, maxLength: 600}
                    state: {type: string, enum: [Failing, Progressing, Healthy]}
                    message: {type: string, maxLength: 512}
                    revision: {description: The revision of the applied manifest., type: string, maxLength: 64}
                    capacity: {description: The replicas that fit if others do not., type: integer, format: int32}
