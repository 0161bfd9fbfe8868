// Cordons a node and evicts its pods, like `kubectl drain --ignore-daemonsets`. Runs while the dialog is
// open.
import { useEffect, useMemo, useState } from "preact/hooks";
import { hasCode, json, messageOf } from "../api/client";
import { findKind, type KubeObject, objectPath } from "../api/kinds";
import { LIVE_MS, pause, useLoad } from "../api/load";
import { list, patch } from "../api/objects";
import { count } from "../format";
import { Dialog } from "../ui/dialog";
import { Badge } from "../ui/parts";
import { Await } from "../ui/states";
import { Table } from "../ui/table";
import { toast } from "../ui/toast";
import type { ActionProps } from "./actions";

/** How long a drain waits for disruption budgets and for pods to stop. */
const DRAIN_MS_MAX = 10 * 60_000;

const controllerOf = (pod: KubeObject) => pod.metadata.ownerReferences?.find((owner) => owner.controller);

const stays = (pod: KubeObject) =>
  controllerOf(pod)?.kind === "DaemonSet" ||
  pod.metadata.annotations?.["kubernetes.io/config.mirror"] !== undefined;

function lossOf(pod: KubeObject): string {
  if (["Succeeded", "Failed"].includes(pod.status?.phase)) return "";
  if (!controllerOf(pod)) return "Will not be recreated";
  return pod.spec.volumes?.some((volume: any) => volume.emptyDir) ? "Will lose emptyDir data" : "";
}

async function podsToEvict(node: string, signal: AbortSignal): Promise<KubeObject[]> {
  const { items } = await list(
    findKind("", "pods")!,
    undefined,
    { fieldSelector: `spec.nodeName=${node}` },
    signal,
  );
  return items.filter((pod) => !stays(pod));
}

/** Evicts a pod. Returns the reason if the eviction is blocked, or "". */
async function evict(
  { metadata: { name, namespace, uid } }: KubeObject,
  signal: AbortSignal,
): Promise<string> {
  const body = {
    apiVersion: "policy/v1",
    kind: "Eviction",
    metadata: { name, namespace },
    deleteOptions: { preconditions: { uid } },
  };
  try {
    await json(`${objectPath({ kind: findKind("", "pods")!, namespace, name })}/eviction`, { body, signal });
  } catch (error) {
    if (hasCode(error, 429)) return messageOf(error);
    if (!hasCode(error, 404) && !hasCode(error, 409)) throw error;
  }
  return "";
}

export function Drain({ target, onClose }: ActionProps) {
  const pods = useLoad((signal) => podsToEvict(target.name, signal), [], { everyMs: LIVE_MS });
  const [refusals, setRefusals] = useState<Record<string, string>>({});
  const [isAccepted, setAccepted] = useState(false);
  const closed = useMemo(() => new AbortController(), []);
  useEffect(() => () => closed.abort(), []);
  const hasLoss = pods.value?.some(lossOf);

  async function drain() {
    await patch(target, { spec: { unschedulable: true } });
    for (const deadline = Date.now() + DRAIN_MS_MAX; Date.now() < deadline; await pause(LIVE_MS)) {
      const left = await podsToEvict(target.name, closed.signal);
      if (!left.length) return toast(`Drained ${target.name}.`);
      if (!isAccepted && left.some(lossOf))
        throw new Error("A new pod on this node would lose data or not be recreated.");
      for (const pod of left.filter((pod) => !pod.metadata.deletionTimestamp)) {
        const refusal = await evict(pod, closed.signal);
        setRefusals((old) => ({ ...old, [pod.metadata.uid]: refusal }));
      }
    }
    throw new Error("Timed out waiting for pods to be evicted. The node stays cordoned.");
  }

  function note(pod: KubeObject) {
    if (pod.metadata.deletionTimestamp) return <Badge>Stopping</Badge>;
    return <span class="toned warn">{refusals[pod.metadata.uid] || lossOf(pod)}</span>;
  }

  return (
    <Dialog
      title={`Drain ${target.name}?`}
      confirm="Drain"
      danger
      wide
      disabled={!pods.value || (hasLoss && !isAccepted)}
      onConfirm={drain}
      onClose={onClose}
    >
      <p>
        The node is cordoned and its pods are evicted, within their disruption budgets. DaemonSet pods are not
        evicted. Closing this dialog stops the evictions and leaves the node cordoned.
      </p>
      <Await of={pods}>
        {(rows) => (
          <div class="card evictions">
            <Table
              label="Pods to evict"
              rows={rows}
              columns={[
                { title: `${count(rows.length, "pod")} to evict`, cell: (pod) => pod.metadata.name },
                { title: "Namespace", class: "muted", cell: (pod) => pod.metadata.namespace },
                { title: "Note", class: "wrap", cell: note },
              ]}
            />
          </div>
        )}
      </Await>
      {hasLoss && (
        <label>
          <input type="checkbox" checked={isAccepted} onChange={() => setAccepted(!isAccepted)} />
          Also evict pods that will lose data or will not be recreated
        </label>
      )}
    </Dialog>
  );
}
