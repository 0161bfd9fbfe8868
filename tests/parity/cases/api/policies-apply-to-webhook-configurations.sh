# Webhook configurations are exempt from webhooks, but not from policies.
create <<END
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: $NS}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: ["*"], apiVersions: [v1], resources: [configmaps, validatingwebhookconfigurations], resourceNames: [$NS], operations: [CREATE]}
  validations: [{expression: "false", message: denied}]
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, metadata: {name: $NS},
 spec: {policyName: $NS, validationActions: [Deny]}}
END
within 20 "a ConfigMap" 'refused: *denied*' outcome k create configmap "$NS" --dry-run=server
refused "a webhook configuration" denied create <<END
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: $NS}}
END
