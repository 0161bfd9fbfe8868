# A client certificate may have version 1, be marked as a CA, or allow any usage.
export PKI=$OUT
url=https://127.0.0.1:2379
new_ca
issue server /CN=server IP:127.0.0.1
issue usual /CN=usual
issue_plain version-1 /CN=version-1
issue_plain ca-flag /CN=ca-flag basicConstraints=CA:TRUE
issue_plain any-usage /CN=any-usage extendedKeyUsage=anyExtendedKeyUsage
start_member 0 1 new --listen-client-urls $url --advertise-client-urls $url \
	--cert-file server.crt --key-file server.key --trusted-ca-file ca.crt --client-cert-auth

health() { curl --silent --show-error --max-time 5 --cacert ca.crt --cert "$1.crt" --key "$1.key" $url/health 2>&1; }
within 30 "the usual certificate" '*"true"*' health usual
for name in version-1 ca-flag any-usage; do expect "the certificate $name" '*"true"*' "$(health $name)"; done
