// Restores a workload's pod template from an earlier rollout, like `kubectl rollout undo`.
import { useState } from "preact/hooks";
import { findKind, type KubeObject } from "../api/kinds";
import { useLoad } from "../api/load";
import { list, patch } from "../api/objects";
import { toYaml } from "../api/yaml";
import { dateTime } from "../format";
import { Dialog } from "../ui/dialog";
import { Diff } from "../ui/diff";
import { Await } from "../ui/states";
import { toast } from "../ui/toast";
import type { ActionProps } from "./actions";
import { isOwnedBy, selectorOf } from "./references";

interface Rollout {
  revision: number;
  created: string;
  template: unknown;
}

/** Lists previous rollouts, newest first, excluding those with the current template. */
async function earlier(workload: KubeObject, signal: AbortSignal): Promise<Rollout[]> {
  const kind = findKind("apps", workload.kind === "Deployment" ? "replicasets" : "controllerrevisions")!;
  const { items } = await list(
    kind,
    workload.metadata.namespace,
    { labelSelector: selectorOf(workload) },
    signal,
  );
  return items
    .filter((item) => isOwnedBy(item, workload))
    .map(({ metadata, revision, data, spec }) => {
      const template = (data?.spec ?? spec)?.template ?? {};
      delete template.$patch;
      delete template.metadata?.labels?.["pod-template-hash"];
      revision ??= Number(metadata.annotations?.["deployment.kubernetes.io/revision"] ?? 0);
      return { revision, created: metadata.creationTimestamp, template };
    })
    .filter(({ template }) => toYaml(template) !== toYaml(workload.spec.template))
    .sort((a, b) => b.revision - a.revision);
}

export function RollBack({ target, object, onClose }: ActionProps) {
  const rollouts = useLoad((signal) => earlier(object, signal), [object.metadata.generation]);
  const [revision, setRevision] = useState<number>();
  const chosen = rollouts.value?.find((each) => each.revision === revision) ?? rollouts.value?.[0];
  async function confirm() {
    await patch(target, [
      // Fail if the template has changed since the diff was shown.
      { op: "test", path: "/spec/template", value: object.spec.template },
      { op: "replace", path: "/spec/template", value: chosen?.template },
    ]);
    toast(`Rolling ${target.name} back to revision ${chosen?.revision}.`);
  }
  return (
    <Dialog
      title={`Roll back ${target.name}`}
      confirm="Roll back"
      wide
      disabled={!chosen}
      onConfirm={confirm}
      onClose={onClose}
    >
      <Await of={rollouts}>
        {(all) =>
          chosen ? (
            <>
              <label>
                To
                <select
                  value={chosen.revision}
                  onChange={(event) => setRevision(Number(event.currentTarget.value))}
                >
                  {all.map((each) => (
                    <option value={each.revision}>
                      Revision {each.revision}, {dateTime(each.created)}
                    </option>
                  ))}
                </select>
              </label>
              <Diff before={toYaml(object.spec.template)} after={toYaml(chosen.template)} />
            </>
          ) : (
            <p class="notice">There is no earlier revision to roll back to.</p>
          )
        }
      </Await>
    </Dialog>
  );
}
