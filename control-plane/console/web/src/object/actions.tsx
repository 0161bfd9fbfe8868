// Action buttons for objects. To add an action, add an entry to `ACTIONS`.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { json } from "../api/client";
import { findKind, type KubeObject, objectHref, objectPath, type Target } from "../api/kinds";
import { useLoad } from "../api/load";
import { create, patch, permissionTo } from "../api/objects";
import { type Permission, useCanI } from "../api/rights";
import { count } from "../format";
import { go } from "../location";
import { Dialog } from "../ui/dialog";
import { Await, lazy } from "../ui/states";
import { toast } from "../ui/toast";
import { Drain } from "./drain";
import { is } from "./references";

interface Subject {
  target: Target;
  object: KubeObject;
}

export interface ActionProps extends Subject {
  onClose: () => void;
}

interface Action {
  name: string;
  applies: (subject: Subject) => boolean;
  permissions: (target: Target) => Permission[];
  Prompt: (props: ActionProps) => ComponentChildren;
}

const rolls = ({ object }: Subject) =>
  is(object, "Deployment", "StatefulSet", "DaemonSet") && !object.spec.paused;
const toPatch = (target: Target) => [permissionTo("patch", target)];

const ACTIONS: Action[] = [
  {
    name: "Scale",
    applies: ({ target }) => target.kind.subresources.includes("scale"),
    permissions: (target) => [permissionTo("patch", target, "scale")],
    Prompt: Scale,
  },
  { name: "Restart", applies: rolls, permissions: toPatch, Prompt: Restart },
  {
    name: "Roll back",
    applies: rolls,
    permissions: toPatch,
    Prompt: lazy(async () => (await import("./rollback")).RollBack),
  },
  {
    name: "Run now",
    applies: ({ object }) => is(object, "CronJob"),
    permissions: ({ namespace }) => [{ verb: "create", group: "batch", resource: "jobs", namespace }],
    Prompt: RunNow,
  },
  {
    name: "Suspend",
    applies: ({ object }) => is(object, "CronJob") && !object.spec.suspend,
    permissions: toPatch,
    Prompt: Suspend,
  },
  {
    name: "Resume",
    applies: ({ object }) => is(object, "CronJob") && object.spec.suspend,
    permissions: toPatch,
    Prompt: Suspend,
  },
  {
    name: "Cordon",
    applies: ({ object }) => is(object, "Node") && !object.spec?.unschedulable,
    permissions: toPatch,
    Prompt: Cordon,
  },
  {
    name: "Uncordon",
    applies: ({ object }) => is(object, "Node") && object.spec?.unschedulable,
    permissions: toPatch,
    Prompt: Cordon,
  },
  {
    name: "Drain",
    applies: ({ object }) => is(object, "Node"),
    permissions: (target) => [
      ...toPatch(target),
      { verb: "list", resource: "pods" },
      { verb: "create", resource: "pods", subresource: "eviction" },
    ],
    Prompt: Drain,
  },
  {
    name: "Delete",
    applies: ({ target, object }) =>
      target.kind.verbs.includes("delete") && !object.metadata.deletionTimestamp,
    permissions: (target) => [permissionTo("delete", target)],
    Prompt: Delete,
  },
];

export const Actions = (subject: Subject) =>
  ACTIONS.filter((action) => action.applies(subject)).map((action) => (
    <ActionButton key={action.name} action={action} {...subject} />
  ));

function ActionButton({ action, ...subject }: Subject & { action: Action }) {
  const [isOpen, setOpen] = useState(false);
  const isAllowed = useCanI(...action.permissions(subject.target));
  return (
    <>
      {isAllowed && <button onClick={() => setOpen(true)}>{action.name}</button>}
      {isOpen && <action.Prompt {...subject} onClose={() => setOpen(false)} />}
    </>
  );
}

function Scale({ target, onClose }: ActionProps) {
  const scale = useLoad((signal) => json<KubeObject>(`${objectPath(target)}/scale`, { signal }), []);
  const [typed, setTyped] = useState<string>();
  const now = scale.value?.spec?.replicas ?? 0;
  const replicas = Number(typed ?? now);
  async function confirm() {
    await patch(target, { spec: { replicas } }, { subresource: "scale" });
    toast(`Scaled ${target.name} to ${count(replicas, "replica")}.`);
  }
  return (
    <Dialog
      title={`Scale ${target.name}`}
      confirm="Scale"
      disabled={typed === undefined}
      onConfirm={confirm}
      onClose={onClose}
    >
      <label>
        Replicas
        <input
          type="number"
          min={0}
          required
          value={typed ?? (scale.value ? now : "")}
          onInput={(event) => setTyped(event.currentTarget.value)}
        />
      </label>
      <Await of={scale}>
        {() => (
          <p class="muted">
            {replicas ? `Currently set to ${count(now, "replica")}.` : "Scaling to zero stops all pods."}
          </p>
        )}
      </Await>
    </Dialog>
  );
}

function Restart({ target, onClose }: ActionProps) {
  async function confirm() {
    const annotations = { "kubectl.kubernetes.io/restartedAt": new Date().toISOString() };
    await patch(target, { spec: { template: { metadata: { annotations } } } });
    toast(`Restarting ${target.name}.`);
  }
  return (
    <Dialog title={`Restart ${target.name}?`} confirm="Restart" onConfirm={confirm} onClose={onClose}>
      <p>All pods will be replaced according to the update strategy.</p>
    </Dialog>
  );
}

/** Creates a Job as `kubectl create job --from` does. */
function RunNow({ target: { namespace, name }, object, onClose }: ActionProps) {
  async function confirm() {
    const { apiVersion, kind, metadata } = object;
    const template = object.spec.jobTemplate;
    // Logs and charts find the Jobs of a CronJob by a suffix of eight digits, which is the scheduled minute.
    // No scheduled minute starts with 9.
    const suffix = 90_000_000 + (Math.floor(Date.now() / 1000) % 10_000_000);
    const job = { kind: findKind("batch", "Job")!, namespace, name: `${name}-${suffix}` };
    await create(job.kind, namespace, {
      apiVersion: "batch/v1",
      kind: "Job",
      metadata: {
        name: job.name,
        labels: template.metadata?.labels,
        annotations: { "cronjob.kubernetes.io/instantiate": "manual", ...template.metadata?.annotations },
        ownerReferences: [{ apiVersion, kind, name, uid: metadata.uid, controller: true }],
      },
      spec: template.spec,
    });
    toast(`Created Job ${job.name}.`, "good", { label: "View", run: () => go(objectHref(job)) });
  }
  return (
    <Dialog title={`Run ${name} now?`} confirm="Run" onConfirm={confirm} onClose={onClose}>
      <p>A Job will be created, even if the CronJob is suspended or another of its Jobs is running.</p>
    </Dialog>
  );
}

function Suspend({ target, object, onClose }: ActionProps) {
  const suspend = !object.spec.suspend;
  const verb = suspend ? "Suspend" : "Resume";
  async function confirm() {
    await patch(target, { spec: { suspend } });
    toast(`${suspend ? "Suspended" : "Resumed"} ${target.name}.`);
  }
  return (
    <Dialog title={`${verb} ${target.name}?`} confirm={verb} onConfirm={confirm} onClose={onClose}>
      <p>
        {suspend
          ? "No new Jobs will be scheduled. Running Jobs are not affected."
          : "Jobs will be scheduled again. The last missed run may start immediately."}
      </p>
    </Dialog>
  );
}

function Cordon({ target, object, onClose }: ActionProps) {
  const unschedulable = !object.spec?.unschedulable;
  const verb = unschedulable ? "Cordon" : "Uncordon";
  async function confirm() {
    await patch(target, { spec: { unschedulable } });
    toast(`${verb}ed ${target.name}.`);
  }
  return (
    <Dialog title={`${verb} ${target.name}?`} confirm={verb} onConfirm={confirm} onClose={onClose}>
      <p>
        {unschedulable
          ? "No new pods will be scheduled on this node. Running pods are not affected."
          : "New pods can be scheduled on this node again."}
      </p>
    </Dialog>
  );
}

/** Warnings for kinds whose deletion is destructive. The user must type the object name to confirm. */
const DELETE_WARNINGS: Record<string, string> = {
  Namespace: "All objects in this namespace will also be deleted.",
  CustomResourceDefinition: "All custom resources of this kind will also be deleted.",
  Node: "All pods on this node will also be deleted. Drain it first.",
  PersistentVolume: "Data on this volume may be lost.",
  PersistentVolumeClaim: "Data on the bound volume may be lost.",
};

function Delete({ target, object, onClose }: ActionProps) {
  const [typed, setTyped] = useState("");
  const warning = is(object, ...Object.keys(DELETE_WARNINGS)) ? DELETE_WARNINGS[object.kind] : undefined;
  const owner = object.metadata.ownerReferences?.find((each) => each.controller);
  async function confirm() {
    const body = { propagationPolicy: "Background", preconditions: { uid: object.metadata.uid } };
    await json(objectPath(target), { method: "DELETE", body });
    toast(`Deleted ${target.name}.`);
  }
  return (
    <Dialog
      title={`Delete ${object.kind} ${target.name}?`}
      confirm="Delete"
      danger
      disabled={warning !== undefined && typed !== target.name}
      onConfirm={confirm}
      onClose={onClose}
    >
      <p>
        {warning ??
          (owner
            ? `The ${owner.kind} ${owner.name} will probably create a replacement.`
            : "Dependent objects will also be deleted.")}
      </p>
      {warning && (
        <label>
          Type the name to confirm
          <input
            class="grow"
            autocapitalize="off"
            spellcheck={false}
            onInput={(event) => setTyped(event.currentTarget.value)}
          />
        </label>
      )}
    </Dialog>
  );
}
