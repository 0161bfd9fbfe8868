# Runs on a machine of emulated.sh: docker-registry at ADDRESS:PORT, with TLS, tokens and the image `tools:1`.
# The token service grants all requested scopes to the user `puller` with the password `secret`, and none to
# other users.
registry=$1 host=${1%:*}
mkdir -p /srv/tokens
cd /srv/tokens || exit
openssl req -quiet -x509 -newkey rsa:2048 -nodes -subj /CN=registry -addext "subjectAltName=IP:$host" -addext basicConstraints=CA:FALSE \
	-keyout key -out /shared/registry.crt
chmod a+r key

install /dev/stdin answer <<'END'
#!/bin/bash
encode() { basenc --base64url --wrap 0 | tr -d =; }
request=$(sed '/^\r$/q')
scope=$(busybox httpd -d "$(grep -oP '[?&]scope=\K[^& ]*' <<<"$request")")
grep -qF "Basic $(printf puller:secret | base64)" <<<"$request" || scope=
header=$(jq -jcn --arg certificate "$(grep -v ^- /shared/registry.crt | tr -d '\n')" '{typ: "JWT", alg: "RS256", x5c: [$certificate]}' | encode)
claims=$(jq -jcn --arg scope "$scope" '{iss: "tokens", aud: "registry", exp: (now + 300 | floor),
	access: [$scope | select(. != "") | split(":") | {type: .[0], name: .[1], actions: (.[2] | split(","))}]}' | encode)
signature=$(printf %s "$header.$claims" | openssl dgst -sha256 -sign /srv/tokens/key | encode)
body="{\"token\": \"$header.$claims.$signature\"}"
printf 'HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close\r\nContent-Length: %s\r\n\r\n%s' ${#body} "$body"
END
systemd-run --quiet socat OPENSSL-LISTEN:5001,fork,reuseaddr,verify=0,cert=/shared/registry.crt,key=/srv/tokens/key EXEC:/srv/tokens/answer

cat >/etc/docker/registry/config.yml <<END
version: 0.1
storage: {filesystem: {rootdirectory: /var/lib/docker-registry}}
http: {addr: "$registry", tls: {certificate: /shared/registry.crt, key: /srv/tokens/key}}
auth: {token: {realm: "https://$host:5001/token", service: registry, issuer: tokens, rootcertbundle: /shared/registry.crt}}
END
systemctl start docker-registry

request() { curl -sS --fail-with-body --retry 5 --retry-connrefused --cacert /shared/registry.crt "$@"; }
token=$(request --user puller:secret "https://$host:5001/token?scope=repository:tools:pull,push" | jq -r .token)
push() { request --oauth2-bearer "$token" "$@"; }
cd /srv/registry/v2/library/tools || exit
for blob in blobs/*; do
	digest=${blob#blobs/}
	location=$(push -X POST --write-out '%header{location}' "https://$registry/v2/tools/blobs/uploads/")
	push --upload-file "blobs/$digest" "$location&digest=$digest"
done
push --upload-file manifests/1 -H 'Content-Type: application/vnd.oci.image.manifest.v1+json' "https://$registry/v2/tools/manifests/1"
