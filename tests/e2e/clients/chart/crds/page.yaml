apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: pages.site.example.com
spec:
  group: site.example.com
  scope: Namespaced
  names: {plural: pages, singular: page, kind: Page}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec: {type: object, properties: {title: {type: string}}}
