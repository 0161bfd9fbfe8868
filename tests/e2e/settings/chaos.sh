# The flags of `kontiki chaos`.
. "$(dirname "$0")/common.sh"

example=$(dirname "$0")/../../../examples/chaos
controller=(python3 "$(dirname "$0")/../chaos/controller.py")
cat >webhook.yaml <<END
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: databases}
webhooks:
  - name: databases.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: {service: {namespace: default, name: webhook}}
    rules: [{apiGroups: [example.com], apiVersions: [v1], operations: [CREATE], resources: [databases]}]
END
cat >plan.json <<END
[{"trigger": {"by_controller": true, "verb": "create", "resource": "secrets", "number": 1, "step": 1},
  "action": {"Disrupt": {"how": "Kill", "target": "StoreLeader", "delay_ms": 0}}, "for_ms": 3000}]
END
kubectl create clusterrolebinding operator --clusterrole cluster-admin --serviceaccount default:operator \
	--dry-run=client -o yaml >binding.yaml

# The checks need the webhook and the second node.
prints '1 passed, 0 failed' kontiki chaos --apply "$example/config" --apply binding.yaml --service-account default/operator \
	--workload-command "kubectl create -f $example/steps/1-create.yaml" --webhooks webhook.yaml --replicas 2 \
	--check 'kubectl get node node-2' --nodes 2 \
	--replay plan.json --timeout 60s --settle 4s --out leader \
	--check 'kubectl get databases -l admitted | grep orders' -- "${controller[@]}" name '{webhook-port}' '{webhook-certs}'
grep 'store leader kill' leader/junit.xml

# This controller creates duplicate Secrets. A search that is cut short resumes, and its shards cover all plans.
search=(--apply "$example/config" --workload "$example/steps" --random 2 --faults 'crash,api-server-kill')
kontiki chaos "${search[@]}" --ignore Secret --jobs 1 --budget 1s -- "${controller[@]}" generateName >report || status=$?
[ "${status-}" = 3 ]
grep '^1 passed' report
refuses 'cannot resume' kontiki chaos "${search[@]}" --ignore Secret --resume -- "${controller[@]}" name
prints ' 0 not run' kontiki chaos "${search[@]}" --ignore Secret --resume -- "${controller[@]}" generateName
sed 1d chaos-report/progress.txt | cut -d '[' -f 2- | sort -u >whole
for shard in 1 2; do
	prints ' 0 not run' kontiki chaos "${search[@]}" --ignore Secret --shard $shard/2 --out shard-$shard -- "${controller[@]}" generateName
done
sed -s 1d shard-*/progress.txt | cut -d '[' -f 2- | sort -u | diff - whole

# Several plans find the duplicate at the creation, one after the other, and that cause is reported once.
kontiki chaos --apply "$example/config" --workload "$example/steps/1-create.yaml" --keep-going --random 0 --jobs 2 \
	--faults lost-response,crash,rejection -- "${controller[@]}" generateName >report || [ $? = 1 ]
grep ' 0 not run' report
grep 'plans with this cause: [02], [02]$' report
# The rejection of the status update is another cause.
[ "$(grep -c 'was created 2 times' report)" = 2 ]
cp chaos-report/[02]-plan.json duplicate.json

# After the three fault-free runs, the program takes longer than --timeout to start, as on a busy machine.
prints '1 passed, 0 failed' kontiki chaos --apply "$example/config" --workload "$example/steps/1-create.yaml" --timeout 5s \
	--replay duplicate.json -- sh -c 'echo >>starts; [ "$(wc -l <starts)" -le 3 ] || sleep 8; exec "$@"' - "${controller[@]}" name

# The program gets the arguments of the selected container, and the network of this script.
refuses 'sidecar in the same network' kontiki chaos --install "$here/../chaos/install.yaml" --container sidecar --host-network \
	--workload-command true -- sh -c '[ $# = 0 ] && [ "$(readlink /proc/self/ns/net)" = "$0" ] && printf "%s in the same network\n" sidecar' \
	"$(readlink /proc/self/ns/net)"
