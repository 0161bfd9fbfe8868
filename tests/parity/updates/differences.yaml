# A difference reads `FIELD: REFERENCE => OURS`, where the field can also be the response's `code`, or `cause FIELD` of an error.
# An entry accepts those that match one of its `lines`, if `KIND/NAME[/status] METHOD EDIT PATH` matches its `cases` (default: all).
# Both are regular expressions that must match completely.

intended:
- reason: A strategic merge patch with an item that lacks its merge key is the client's error.
  cases: '\S+ strategic (omit|change) .*\](\.(name|type|uid|ip|port|containerPort|mountPath))?'
  lines: ['code: 500 => 400']
- reason: In a strategic merge patch, a null list item is an empty item.
  cases: '\S+ strategic null .*\]'
  lines: ['code: 500 => (200|422)']
- reason: An applied value that cannot be decoded is the client's error.
  cases: '\S+ apply (change .*\.(binaryData\.c|data\.username|currentMetrics|\w+(Time|At|Timestamp))|null .*\.template\.generation)'
  lines: ['code: 500 => 400']
- reason: A repeated node port is the client's error.
  cases: 'Service/balanced strategic (null|change) \.spec\.ports\[0\]\.port'
  lines: ['code: 500 => 422']
- reason: An apply may omit the name.
  cases: '\S+ apply (omit \.metadata|null \.metadata\.name)'
  lines: ['code: 400 => 200']
- reason: An apply to the main resource does not check the list items of the status, which it ignores.
  cases: '\w+/\w+ apply null \.status\..*\]'
  lines: ['code: 500 => 200']
- reason: A patch that removes the resource version is unconditional.
  cases: '\S+ (json omit|(merge|strategic|json|apply) null) \.metadata\.resourceVersion'
  lines: ['code: 422 => 200']
- reason: An autoscaler's empty list of policies gets the defaults.
  cases: 'HorizontalPodAutoscaler/a \w+ (change .*\.policies|omit .*\.policies\[0\])'
  lines: ['code: 422 => 200']
- reason: Errors name the real path of a taint.
  cases: 'Node/a .*'
  lines: ['cause metadata\.taints.*: reported => \(absent\)']
- reason: Errors do not confuse the name and namespace of a webhook's Service.
  cases: 'ValidatingWebhookConfiguration/a \w+ (omit|null) .*\.service\.name(space)?'
  lines: ['cause .*\.service\.name(space)?: reported => \(absent\)']

older reference:
- reason: An apply that empties a struct keeps the struct. In 1.34, pruning turns it into null.
  cases: '\S+ apply (change .*\.(httpGet|csi|service|parameters|behavior|ordinals|rollingUpdate|spec\.template)|omit .*\.(partition|start))'
  lines: ['cause .*', 'code: 200 => 422', '\.spec\.(behavior|ordinals|updateStrategy)\..*: \(absent\) => .*', '\.metadata\.generation: 2 => 1']
- reason: A StatefulSet's maxUnavailable has a default.
  cases: 'StatefulSet/.*'
  lines: ['\.spec\.updateStrategy\.rollingUpdate\.maxUnavailable: \(absent\) => 1']
- reason: Autoscalers have a generation.
  cases: 'HorizontalPodAutoscaler/.*'
  lines: ['\.metadata\.generation: \(absent\) => [12]']
- reason: A CSIDriver has preventPodSchedulingIfMissing.
  cases: 'CSIDriver/.*'
  lines: ['\.spec\.preventPodSchedulingIfMissing: \(absent\) => false']
- reason: A CSINode's allocatable count is mutable.
  cases: 'CSINode/a .*\.allocatable(\.count)?'
  lines: ['code: 422 => 200']
- reason: An update of a ResourceClaim checks only that the spec is unchanged.
  cases: 'ResourceClaim/.*'
  lines: ['cause spec\.devices\..*: reported => \(absent\)']
