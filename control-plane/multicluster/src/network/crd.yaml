apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clusternetworks.multicluster.kontiki.io
spec:
  group: multicluster.kontiki.io
  scope: Namespaced
  names: {kind: ClusterNetwork, listKind: ClusterNetworkList, plural: clusternetworks, singular: clusternetwork}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          description: The nodes of one member of a cluster set, as WireGuard peers for the others.
          type: object
          properties:
            spec:
              type: object
              properties:
                nodes:
                  type: array
                  maxItems: 1000
                  items:
                    type: object
                    required: [publicKey, podCIDRs]
                    properties:
                      publicKey:
                        description: The node's public key, in base64.
                        type: string
                        maxLength: 44
                      endpoints:
                        description: Addresses with ports at which the node may be reached, the most likely first.
                        type: array
                        maxItems: 3
                        items: {type: string, maxLength: 58}
                      podCIDRs:
                        description: The node's pod CIDRs. They are ignored unless they are within those of the member's ClusterProfile.
                        type: array
                        maxItems: 2
                        items: {type: string, maxLength: 49}
