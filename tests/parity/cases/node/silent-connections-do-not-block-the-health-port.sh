# Load balancers choose nodes by the service proxy's health port, which every pod can reach.
alone
health() { curl --silent --max-time 3 --output /dev/null --write-out '%{http_code}' http://192.0.2.1:10256/healthz; }
expect "the health check" 200 "$(health)"
pod silent <<<'containers: [sh: "for i in $(seq 200); do nc 192.0.2.1 10256 -e sleep 60 & done; sleep 1; mark connected; idle"]'
await 30 silent connected
expect "the health check beside 200 silent connections" 200 "$(health)"
