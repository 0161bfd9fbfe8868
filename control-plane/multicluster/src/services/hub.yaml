apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: exportedservices.multicluster.kontiki.io
spec:
  group: multicluster.kontiki.io
  scope: Namespaced
  names: {kind: ExportedService, plural: exportedservices, singular: exportedservice}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    additionalPrinterColumns:
    - {name: Type, type: string, jsonPath: .spec.service.type}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        description: One member's export of the Service NAMESPACE.NAME. Written by members; users create a ServiceExport instead.
        properties:
          spec:
            type: object
            properties:
              service:
                type: object
                properties:
                  ports: &ports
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
              exported:
                type: object
                properties:
                  exportedLabels:
                    type: object
                    maxProperties: 32
                    additionalProperties: {type: string, maxLength: 63}
                    x-kubernetes-validations: &keys
                    - {rule: "self.all(key, size(key) <= 317)", message: a key is too long}
                  exportedAnnotations:
                    type: object
                    maxProperties: 32
                    additionalProperties: {type: string, maxLength: 1024}
                    x-kubernetes-validations: *keys
              slices:
                type: array
                maxItems: 4
                items:
                  type: object
                  properties:
                    addressType: {type: string, enum: [IPv4, IPv6]}
                    ports: *ports
                    endpoints:
                      type: array
                      maxItems: 1000
                      items:
                        type: object
                        required: [address, state]
                        properties:
                          address: {type: string, maxLength: 45}
                          hostname: {type: string, maxLength: 63}
                          state: {type: string, enum: [Ready, Terminating, NotReady]}
