# Under disk pressure, priority counts before usage, however little space the other pod uses.
free=$(df --block-size=1M --output=avail /var/lib | tr -dc 0-9)
restart_node "{\"evictionHard\": {\"nodefs.available\": \"$((free - 100))Mi\"}}"
record pods
create <<END
{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: $NS}, value: 1000}
END
pod small <<<'containers: [sh: "head -c 100000 /dev/zero >/tmp/data; mark written; idle"]'
await 30 small written
pod large <<END
priorityClassName: $NS
containers: [sh: "until [ -e /out/go ]; do sleep 1; done; head -c 200000000 /dev/zero >/tmp/data; idle"]
END
within 30 "the readiness of the large pod" True condition pod/large Ready
touch go
await 45 small phase=Failed
expect "evictions of the important pod so far" 0 "$(count large phase=Failed)"
