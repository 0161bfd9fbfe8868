# A difference reads `OBJECT FIELD: REFERENCE => OURS`. An entry accepts those that match one of its `lines`, if `SCENARIO: STEP`
# matches its `steps` (default: all). Both are regular expressions that must match completely.
# With `when`, that expression must also occur in the first four words of each step so far, followed by the reference's objects.
# With `diverges`, the seed ends there, because later steps would no longer be comparable.

intended:
- reason: Endpoints and EndpointSlices have no trigger time, which feeds only a latency metric of kube-proxy.
  lines: ['endpoint\S+ .metadata.annotations.endpoints.kubernetes.io/last-change-trigger-time: .*']
- reason: An EndpointSlice without an owner is replaced even if it is empty.
  when: '"endpoints": (null|\[\])'
  lines: ['endpointslices/\S+ .metadata.ownerReferences\S+ \(absent\) => .*']
  diverges: true
- reason: An update of a mirrored EndpointSlice keeps the metadata that is not mirrored. Upstream replaces all of it.
  steps: mirroring.*
  lines: ['endpointslices/\S+ .metadata.generateName: \(absent\) => web-']
- reason: The revisions of a StatefulSet have the same hash label as those of a DaemonSet.
  steps: statefulset.*
  lines:
  - 'controllerrevisions/\S+ .metadata.labels.controller.kubernetes.io/hash: v\d => \(absent\)'
  - 'controllerrevisions/\S+ .metadata.labels.controller-revision-hash: \(absent\) => v\d'
- reason: A StatefulSet that is being deleted does not recreate its revision.
  steps: 'statefulset.*: delete statefulsets/web \(Foreground\)'
  lines: ['controllerrevisions/\S+: exists => \(absent\)']
  diverges: true
- reason: Template hashes differ, so a pod from another cluster counts as outdated if its revision is lost.
  steps: statefulset.*
  when: '^(?=.*restore statefulsets/)(?=.*(delete|labels.app of) controllerrevisions/)'
  lines: ['controllerrevisions/\S+: \(absent\) => exists', 'statefulsets/web .status.(current|updated)Replicas: .*', 'pods/\S+ .metadata.deletion.*']
  diverges: true
- reason: The claim retention policy applies at once. With OrderedReady, upstream waits until a pod and its predecessors are ready.
  steps: statefulset-claims.*
  when: OrderedReady
  lines: ['persistentvolumeclaims/\S+ .metadata.ownerReferences\..*']
  diverges: true
- reason: A Deployment records a change of strategy on its ReplicaSet at once. Upstream waits until the size changes.
  when: '"paused": true|"Recreate"'
  lines: ['replicasets/\S+ .metadata.annotations.deployment.kubernetes.io/max-replicas: \d+ => \d+']
  diverges: true
- reason: A CronJob forgets a Job that it no longer owns. Upstream lists it as active even after it has finished.
  steps: 'cronjob: set metadata.ownerReferences of jobs/.*'
  lines: ['cronjobs/web .status.active\S+ \S+ => \(absent\)']
  diverges: true
- reason: A pod whose generated ResourceClaim is deleted or loses its owner gets a new one at once. Upstream can keep referring to the old one.
  steps: 'pod-claims: (delete|set metadata.ownerReferences of) resourceclaims/.*'
  lines: ['resourceclaims/.*: \(absent\) => .*']
  diverges: true
- reason: The token controller never writes ServiceAccounts, so the name of a deleted Secret stays in `secrets`.
  lines: ['serviceaccounts/a .secrets.token.name: \(absent\) => token']

older reference:
- reason: Suspending a Job clears its start time, as in 1.36.
  when: '"suspend": true'
  lines: ['jobs/web .status.startTime: TIME => \(absent\)']
- reason: A generated ResourceClaim does not block the deletion of its pod, as in 1.36.
  lines: ['resourceclaims/\S+ .metadata.ownerReferences.b.blockOwnerDeletion: True => \(absent\)']
- reason: A claim has the condition `Unused`, as in 1.37.
  lines: ['persistentvolumeclaims/\S+ .status.conditions.Unused\S+ \(absent\) => .*']
