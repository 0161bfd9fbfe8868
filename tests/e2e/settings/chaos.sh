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
	--check 'kubectl get node node-2' --nodes 2 --kill-leader \
	--replay plan.json --timeout 60s --settle 4s --out leader \
	--check 'kubectl get databases -l admitted | grep orders' -- "${controller[@]}" name '{webhook-port}' '{webhook-certs}'
grep 'leader kill' leader/junit.xml

# This controller creates duplicate Secrets.
prints ' 0 failed, 0 unconfirmed' kontiki chaos --apply "$example/config" --workload "$example/steps" --ignore Secret \
	--random 2 --jobs 4 --budget 1m -- "${controller[@]}" generateName

# Several plans find the duplicate, one after the other, and it is reported once.
kontiki chaos --apply "$example/config" --workload "$example/steps/1-create.yaml" --keep-going --random 0 --jobs 2 \
	-- "${controller[@]}" generateName >report || [ $? = 1 ]
grep ' 0 not run' report
grep 'plans with this failure: 0, ' report
[ "$(grep -c 'was created 2 times' report)" = 1 ]
[ -s chaos-report/0-plan.json ]

# After the three fault-free runs, the program takes longer than --timeout to start, as on a busy machine.
prints '1 passed, 0 failed' kontiki chaos --apply "$example/config" --workload "$example/steps/1-create.yaml" --timeout 5s \
	--replay chaos-report/0-plan.json -- sh -c 'echo >>starts; [ "$(wc -l <starts)" -le 3 ] || sleep 8; exec "$@"' - "${controller[@]}" name
