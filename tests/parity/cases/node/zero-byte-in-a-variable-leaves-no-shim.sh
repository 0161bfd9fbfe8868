# A container with a zero byte in a variable fails at once, and nothing of its pod remains after the deletion.
alone
shims() { pgrep --count --full 'containerd-shim|shim run'; }
before=$(shims || true)
pod control <<<'containers: [env: [{name: A, value: ab}]]'
pod zero <<<'containers: [env: [{name: A, value: "a\0b"}]]'
within 30 "the other pod's readiness" True condition pod/control Ready
expect "the number of shims" "!($before)" "$(shims)"
within 20 "the container's state" '*Error*' field pod/zero '.status.containerStatuses[0]'
k delete pods control zero --timeout 20s >/dev/null
within 30 "the number of shims" "$before" shims
