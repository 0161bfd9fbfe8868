"""`record.py PATH FILE` watches a collection of the API, and appends its changes to a timeline.

It exits once the watch is established, and continues in a child process.
"""
import json, os, sys, time

import client


def facts(item):
    """Returns statements about an object. An event is a statement that was not true of the previous version."""
    status = item.get("status", {})
    containers = [*status.get("initContainerStatuses", []), *status.get("containerStatuses", [])]
    return [
        "created",
        *(f"{key}={status[key]}" for key in ("phase", "reason") if status.get(key)),
        *sorted(f"{condition['type']}={condition['status']}" for condition in status.get("conditions", [])),
        *(f"{container['name']} restarts={container['restartCount']}" for container in containers if container["restartCount"]),
        *["deleting"] * ("deletionTimestamp" in item["metadata"]),
    ]


connection = client.connect(None)
connection.request("GET", sys.argv[1] + "?watch=1")
response, known = connection.getresponse(), {}
if response.status != 200:
    sys.exit(f"cannot watch {sys.argv[1]}: {response.read().decode()}")
if os.fork():
    os._exit(0)
for change in map(json.loads, response):
    item, metadata = change["object"], change["object"]["metadata"]
    previous, known[metadata["uid"]] = known.get(metadata["uid"], []), facts(item) + ["deleted"] * (change["type"] == "DELETED")
    prefix = "" if item["kind"] == "Pod" else item["kind"] + " "
    # A pod with a generated name shares the subject of its workload.
    subject = metadata.get("annotations", {}).get("parity/subject", metadata["name"])
    if events := [prefix + fact for fact in known[metadata["uid"]] if fact not in previous]:
        with open(sys.argv[2], "a") as file:
            file.write(f"{time.clock_gettime(time.CLOCK_BOOTTIME):.2f} {subject} {', '.join(events)}\n")
