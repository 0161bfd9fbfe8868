# Many tutorials create a user with a certificate that has no extensions, and therefore X.509 version 1.
issue_plain reader /O=team/CN=reader
kubeconfig "$OUT/reader"
expect "the user" reader "$(kubectl --kubeconfig reader.kubeconfig auth whoami --output 'jsonpath={.status.userInfo.username}' 2>&1)"
