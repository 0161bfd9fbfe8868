# The format is that of ../differences.yaml, without `when` and `diverges`. `steps` matches `SCRIPT: STEP_NUMBER`.

intended:
- reason: A terminating namespace reports its remaining pods as content, not as a failure.
  steps: 'namespace-deletion-order: 2'
  lines: ['namespaces/NS .status.conditions.Namespace(ContentRemaining|DeletionContentFailure).(reason|status): .*']

older reference:
- reason: An autoscaler reports its observed generation and the condition `ScaledToZero`, as in 1.37.
  lines:
  - 'horizontalpodautoscalers/\S+ .status.observedGeneration: \(absent\) => current'
  - 'horizontalpodautoscalers/\S+ .status.conditions.ScaledToZero\S+ \(absent\) => (TIME|False|(Not)?ScaledToZero)'
