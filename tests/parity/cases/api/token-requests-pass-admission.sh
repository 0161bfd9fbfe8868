# Policies and webhooks apply to token requests.
here="namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: $NS}}"
rule='{apiGroups: [""], apiVersions: [v1], resources: [configmaps, serviceaccounts/token], operations: [CREATE]}'
configmap() { outcome k create configmap control --dry-run=server; }

create <<END
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, metadata: {name: $NS},
 spec: {matchConstraints: {$here, resourceRules: [$rule]}, validations: [{expression: "false", message: denied}]}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, metadata: {name: $NS},
 spec: {policyName: $NS, validationActions: [Deny]}}
END
within 20 "a ConfigMap under the policy" 'refused: *denied*' configmap
refused "a token under the policy" denied k create token default

k delete validatingadmissionpolicybinding "$NS" &>/dev/null
create <<END
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: $NS},
 webhooks: [{name: down.example.com, clientConfig: {url: "https://127.0.0.1:1"}, failurePolicy: Fail, sideEffects: None,
   admissionReviewVersions: [v1], $here, rules: [$rule]}]}
END
within 20 "a ConfigMap while the webhook is down" 'refused: *down.example.com*' configmap
refused "a token while the webhook is down" down.example.com k create token default
