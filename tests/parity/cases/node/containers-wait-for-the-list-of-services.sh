# A node that learns of a pod before it knows the Services does not start it without their variables.
stop_node
pod client <<<'containers: [sh: mark host=$KUBERNETES_SERVICE_HOST; idle]'
delay_node_requests services 6
start_node
await 40 client 'host=.*'
expect "delayed requests" 'delayed*' "$(cat delayed.log)"
expect "starts with the address of the API" 1 "$(count client host=10.96.0.1)"
