# A pod's containers start in the order of its spec, so that one can call an earlier one.
record pods
pod web <<'END'
containers:
- {name: c, sh: idle}
- {name: b, sh: idle}
- {name: a, sh: idle}
END
await 60 web Ready=True
order() {
    k get events --sort-by=.metadata.name -o jsonpath='{range .items[*]}{.reason} {.involvedObject.fieldPath}{"\n"}{end}' |
        sed -nE 's/^(Created|Started) spec.containers\{(.)\}$/\1-\2/p' | paste -sd' '
}
sleep 3
expect "events" "Created-c Started-c Created-b Started-b Created-a Started-a" "$(order)"
