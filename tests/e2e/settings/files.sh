# A server and an agent with the keys of their JSON configuration files.
. "$(dirname "$0")/common.sh"
. "$here/shared-settings.sh"

settings server server.json <<END
{
	"name": "first", "dataDir": "server", "pkiDir": "keys", "listen": "0.0.0.0:6444", "listenShared": "0.0.0.0:6445",
	"consoleListen": "0.0.0.0:7444", "consoleAddress": "console.test:443", "consoleOidcClientId": "console",
	"consoleOidcClientSecretFile": "oidc-secret", "consoleOidcScopes": ["groups"], "virtualIp": "192.0.2.9",
	"advertise": "192.0.2.1", "tlsSan": ["api.test"], "peers": [{"name": "first", "url": "https://192.0.2.1:2480"}],
	"listenPeer": "192.0.2.1:2480", "listenEtcd": "127.0.0.1:2479", "clusterToken": "other", "clusterCidr": "$pods",
	"serviceCidr": "$services", "domain": "cluster.test", "encryptionProviderConfig": "encryption.yaml",
	"authenticationConfig": "authentication.yaml", "serviceAccountIssuer": ["https://issuer.test"],
	"tokenAuthFile": "tokens.csv", "authorizationConfig": "authorization.yaml", "concurrencyLimit": 50,
	"delegatedAuthentication": {
		"tokenWebhookConfigFile": "token-webhook.yaml", "tokenWebhookVersion": "v1", "tokenWebhookCacheTtlS": 0,
		"requestheaderClientCaFile": "ca.crt", "requestheaderAllowedNames": ["test"],
		"requestheaderUsernameHeaders": ["Name"], "requestheaderUidHeaders": ["Uid"],
		"requestheaderGroupHeaders": ["Team"], "requestheaderExtraHeadersPrefix": ["Extra-"]
	},
	"audit": {
		"policyFile": "audit.yaml", "logPath": "audit.json", "logSizeMbMax": 1, "logBackupsMax": 1, "logAgeDaysMax": 1,
		"webhookConfigFile": "audit-webhook.yaml"
	},
	"schedulerConfig": "scheduler.yaml", "enabledControllers": ["*", "-cronjob"], "leadershipS": 20, "nodeGraceS": 90,
	"localVolumeGraceS": 60,
	"nodeEviction": {"rate": 0, "secondaryRate": 0, "largeClusterSizeThreshold": 0, "unhealthyZoneThreshold": 1},
	"podSecurity": {
		"apiVersion": "pod-security.admission.config.k8s.io/v1", "kind": "PodSecurityConfiguration",
		"defaults": {
			"enforce": "baseline", "enforce-version": "v1.30", "audit": "restricted", "audit-version": "v1.30",
			"warn": "baseline", "warn-version": "v1.30"
		},
		"exemptions": {"usernames": ["static-user"], "namespaces": ["kube-system"], "runtimeClasses": ["trusted"]}
	},
	"cloudProvider": "external", "podEncryption": "wireguard", "denyServiceExternalIps": true,
	"disabledAdmissionPlugins": ["LimitRanger"], "manifestsDir": "manifests", "historyWindow": "2m",
	"historyRetention": ["1d"], "historySizeMb": 1, "upgradeDelay": "0s", "disable": ["local-storage"],
	"httpsProxy": "$proxy", "prometheus": "monitoring/prometheus:9090", "noProxy": ["127.0.0.1"]
}
END
settings agent agent.json <<END
{
	"name": "$node", "address": "192.0.2.1", "secondaryAddress": "2001:db8::1", "port": 10350, "dataDir": "$PWD/agent",
	"instance": "$node-a", "servers": ["https://192.0.2.1:6445"], "ca": "node-keys/ca.crt",
	"clientCertificate": "node-keys/client.crt", "clientKey": "node-keys/client.key",
	"serverCertificate": "node-keys/server.crt", "serverKey": "node-keys/server.key", "networkNamespace": "/proc/1/ns/net",
	"ingressPorts": [8000, 8443], "ingressTrustedProxies": ["192.0.2.0/24"], "ingressProxyProtocol": true,
	"ingressMemoryLimitMiB": 256, "imageDirs": ["images"], "privateRegistry": "registries.yaml",
	"shimCommand": ["/run/bin/kontiki", "shim"], "clusterCidr": "$pods", "serviceCidr": "$services",
	"encapsulation": "Always", "podEncryption": "wireguard", "clusterDomain": "cluster.test", "cloudProvider": "external",
	"providerID": "test://1", "nodeLabels": {"rack": "a"}, "nodeTaints": ["dedicated:NoSchedule"],
	"disable": ["local-storage"], "httpProxy": "$proxy", "httpsProxy": "$proxy", "noProxy": ["127.0.0.1"],
	"podPidsLimit": 200, "maxPods": 50, "retainedLogsSize": "10Mi", "retainedLogsAge": "1h", "logsOtlpUrl": "$receiver/otlp",
	"logsOtlpHeaders": "headers", "logsElasticsearchUrl": "$receiver/pods/_bulk", "logsElasticsearchHeaders": "headers",
	"logsCa": "ca.crt", "seccompDefault": true, "allowedUnsafeSysctls": ["kernel.msg*"], "staticPodPath": "static",
	"podsPerCore": 40, "cpuCFSQuota": false, "crashLoopBackOff": {"maxContainerRestartPeriod": "30s"},
	"nodeStatusUpdateFrequency": "5s", "nodeStatusReportFrequency": "1m", "nodeStatusMaxImages": -1,
	"nodeLeaseDurationSeconds": 20, "resolvConf": "/etc/resolv.conf", "mergeDefaultEvictionSettings": false,
	"registerWithTaints": [{"key": "spare", "effect": "PreferNoSchedule"}], "shutdownGracePeriod": "0s",
	"shutdownGracePeriodCriticalPods": "0s", "runtimeRequestTimeout": "5m",
	"evictionHard": {"memory.available": "1Mi"}, "evictionSoft": {"memory.available": "2Mi"},
	"evictionSoftGracePeriod": {"memory.available": "1m30s"}, "evictionMaxPodGracePeriod": 5,
	"evictionMinimumReclaim": {"memory.available": "1Mi"}, "evictionPressureTransitionPeriod": "1m",
	"cpuManagerPolicy": "static", "reservedSystemCPUs": "0", "systemReserved": {"memory": "10Mi"},
	"kubeReserved": {"memory": "10Mi"}, "singleProcessOOMKill": true, "localVolumeTrashS": 0,
	"memorySwap": {"swapBehavior": "LimitedSwap"}, "imageCredentialProviderConfig": "providers.yaml",
	"imageGCHighThresholdPercent": 99, "imageGCLowThresholdPercent": 98, "imageMinimumGCAge": "1h",
	"imageMaximumGCAge": "24h", "serializeImagePulls": false, "maxParallelImagePulls": 2, "registryPullQPS": 5,
	"registryBurst": 10, "imagePullCredentialsVerificationPolicy": "NeverVerifyAllowlistedImages",
	"preloadedImagesVerificationAllowlist": ["docker.io/*"], "containerLogMaxSize": "1Mi", "containerLogMaxFiles": 2,
	"imageCredentialProviderBinDir": "providers", "shutdownGracePeriodSeconds": 0,
	"shutdownGracePeriodCriticalPodsSeconds": 0,
	"shutdownGracePeriodByPodPriority": [{"priority": 0, "shutdownGracePeriodSeconds": 0}]
}
END
mkdir static providers
echo "{apiVersion: v1, kind: Pod, metadata: {name: static, namespace: kube-system}, spec: {containers: [{name: a, image: '$image'}],
  securityContext: {sysctls: [{name: kernel.msgmax, value: '4242'}]}}}" >static/pod.yaml
echo '{apiVersion: kubelet.config.k8s.io/v1, kind: CredentialProviderConfig, providers: [{name: record, matchImages: [mirrored.test],
  defaultCacheDuration: 1m, apiVersion: credentialprovider.kubelet.k8s.io/v1}]}' >providers.yaml
printf '#!/bin/sh\ncat >>%s/provider.log\n' "$PWD" >providers/record
chmod +x providers/record

start server kontiki server --config server.json
await_api server https://192.0.2.1:6444
kontiki kubeconfig --data-dir server --node "$node" --address 192.0.2.1 --out node-keys
start agent kontiki agent --config agent.json
run_pod
check_shared_settings
fetch web web.default.svc.cluster.test
prints proxy-user user_of --cert tls.crt --key tls.key -H 'Name: proxy-user'
refuses baseline:v1.30 kubectl run privileged --image "$image" --privileged
refuses 'external IPs' kubectl expose pod web --name external --external-ip 192.0.2.77
prints 'Seccomp:.2' kubectl exec web -- cat /proc/1/status
await prints 4242 kubectl -n kube-system exec "static-$node" -- cat /proc/sys/kernel/msgmax
grep -q mirrored.test provider.log
kubectl create ingress web --rule '/*=web:8080'
await prints Hello curl -sS --haproxy-protocol http://192.0.2.1:8000/
stop agent server
