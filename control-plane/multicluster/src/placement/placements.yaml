apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: placements.multicluster.kontiki.io
spec:
  group: multicluster.kontiki.io
  scope: Namespaced
  names: {kind: Placement, listKind: PlacementList, plural: placements, singular: placement}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Strategy, type: string, jsonPath: .spec.strategy}
    - {name: Desired, type: integer, jsonPath: .status.replicas}
    - {name: Ready, type: integer, jsonPath: .status.readyReplicas}
    - {name: Status, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason'}
    - {name: Failed-Over, type: string, jsonPath: '.status.conditions[?(@.type=="FailedOver")].status'}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    - {name: Message, type: string, priority: 1, jsonPath: '.status.conditions[?(@.type=="Ready")].message'}
    schema:
      openAPIV3Schema:
        description: Copies objects of its namespace to clusters of the set, and divides the replicas of Deployments among them.
        type: object
        required: [spec]
        properties:
          metadata:
            type: object
            properties:
              name: {type: string, maxLength: 63}
          author:
            description: The user who last changed the spec, set by the server. Remove this field to become the author.
            type: object
            properties:
              username: {type: string}
              groups: {type: array, items: {type: string}}
          deletionFinalizer:
            description: The finalizer of an orphaning or foreground deletion, set by the server.
            type: string
          spec:
            type: object
            required: [objects]
            x-kubernetes-validations:
            - rule: "!(has(self.failover) || has(self.weights)) || self.strategy == 'Divide'"
              message: failover and weights need the strategy Divide
            properties:
              objects:
                description: The objects to place. You need permission to create, list and patch each resource in this namespace.
                type: array
                minItems: 1
                maxItems: 24
                items:
                  type: object
                  required: [resource]
                  x-kubernetes-validations:
                  - rule: has(self.name) != has(self.selector)
                    message: give either a name or a selector
                  - rule: self.group != 'rbac.authorization.k8s.io'
                    message: roles and bindings cannot be placed
                  properties:
                    group: {description: The API group; empty for the core group., type: string, default: "", maxLength: 253}
                    resource: {description: The plural name as in RBAC., type: string, maxLength: 63, pattern: '^[a-z][a-z0-9-]*$'}
                    name: {type: string, minLength: 1, maxLength: 253}
                    selector:
                      description: Labels of the objects.
                      type: object
                      x-kubernetes-map-type: atomic
                      properties:
                        matchLabels: {type: object, maxProperties: 16, additionalProperties: {type: string, maxLength: 63}}
                        matchExpressions:
                          type: array
                          maxItems: 16
                          items:
                            type: object
                            required: [key, operator]
                            properties:
                              key: {type: string, maxLength: 317}
                              operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}
                              values: {type: array, maxItems: 64, items: {type: string, maxLength: 63}}
              includeDependencies:
                description: Whether to also place the ConfigMaps, Secrets and ServiceAccounts that the pods of the objects use.
                type: boolean
              clusters:
                description: The target clusters. A cluster must match both fields; without them, all clusters do.
                type: object
                properties:
                  names: {type: array, maxItems: 64, items: {type: string, maxLength: 63}}
                  selector:
                    description: Labels of the ClusterProfiles.
                    type: object
                    x-kubernetes-map-type: atomic
                    properties:
                      matchLabels: {type: object, maxProperties: 16, additionalProperties: {type: string, maxLength: 63}}
                      matchExpressions:
                        type: array
                        maxItems: 16
                        items:
                          type: object
                          required: [key, operator]
                          properties:
                            key: {type: string, maxLength: 317}
                            operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}
                            values: {type: array, maxItems: 64, items: {type: string, maxLength: 63}}
              strategy:
                description: Whether each cluster runs all replicas of a Deployment, or a share of them.
                type: string
                enum: [Copy, Divide]
                default: Copy
              weights:
                description: Weights by cluster; 1 if not listed. A cluster of weight 0 gets replicas only when all others are lost.
                type: object
                maxProperties: 64
                additionalProperties: {type: integer, minimum: 0, maximum: 1000}
              overrides:
                description: JSON patches for single members. They cannot change kind, name, namespace or the replicas of a Deployment.
                type: array
                maxItems: 64
                items:
                  type: object
                  required: [cluster, resource, patch]
                  properties:
                    cluster: {type: string, maxLength: 63}
                    resource: {type: string, maxLength: 63}
                    name: {description: All objects of the resource if absent., type: string, maxLength: 253}
                    patch:
                      type: array
                      maxItems: 32
                      items:
                        type: object
                        required: [op, path]
                        properties:
                          op: {type: string, enum: [add, remove, replace]}
                          path: {type: string, maxLength: 512}
                          value: {x-kubernetes-preserve-unknown-fields: true}
              failover:
                description: If present, the other clusters run the share of an unreachable cluster.
                type: object
                properties:
                  afterSeconds:
                    description: How long a cluster must be unhealthy before failover.
                    type: integer
                    default: 10
                    minimum: 5
                    maximum: 86400
                  returnAfterSeconds:
                    description: How long a cluster must be healthy again before failback.
                    type: integer
                    default: 300
                    minimum: 0
                    maximum: 604800
          status:
            type: object
            properties:
              replicas: {description: Desired replicas of all Deployments in all clusters., type: integer}
              readyReplicas: {description: Ready replicas in all reachable clusters., type: integer}
              clusters:
                type: array
                items:
                  type: object
                  required: [name, state]
                  properties:
                    name: {type: string}
                    state: {type: string, enum: [Healthy, Unreachable, FailedOver, Returning]}
                    since: {description: When the timer for this state started., type: string, format: date-time}
                    weight: {description: The weight in force., type: integer, minimum: 0, maximum: 1000}
              workloads:
                type: array
                items:
                  type: object
                  properties:
                    name: {description: The name of the Deployment., type: string}
                    shares:
                      description: Its replicas by cluster.
                      type: object
                      additionalProperties: {type: integer, format: int32, minimum: 0}
                    capacity:
                      description: The clusters that cannot run their share, and the replicas that fit there.
                      type: array
                      items:
                        type: object
                        required: [cluster, replicas, message, since]
                        properties:
                          cluster: {type: string}
                          replicas: {type: integer, format: int32, minimum: 0}
                          message: {type: string}
                          since: {description: When the shortage was last confirmed., type: string, format: date-time}
              health:
                description: The health of each workload in each cluster, worst first.
                type: array
                items:
                  type: object
                  properties:
                    workload: {description: The resource and name., type: string}
                    cluster: {type: string}
                    state: {type: string, enum: [Failing, Unknown, Progressing, NoCapacity, Healthy]}
                    message: {description: The cause., type: string}
              conditions:
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [type]
                items:
                  type: object
                  required: [type, status, reason, message, lastTransitionTime]
                  properties:
                    type: {type: string}
                    status: {type: string}
                    reason: {type: string}
                    message: {type: string}
                    observedGeneration: {type: integer}
                    lastTransitionTime: {type: string, format: date-time}
