// What can be done to an object with a button. A new action is a row.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { json } from "../api/client";
import { type KubeObject, objectPath, type Target } from "../api/kinds";
import { useLoad } from "../api/load";
import { patch, rightTo } from "../api/objects";
import { type Right, useMay } from "../api/rights";
import { count } from "../format";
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
  rights: (target: Target) => Right[];
  Ask: (props: ActionProps) => ComponentChildren;
}

const rolls = ({ object }: Subject) =>
  is(object, "Deployment", "StatefulSet", "DaemonSet") && !object.spec.paused;
const toPatch = (target: Target) => [rightTo("patch", target)];

const ACTIONS: Action[] = [
  {
    name: "Scale",
    applies: ({ target }) => target.kind.subresources.includes("scale"),
    rights: (target) => [rightTo("patch", target, "scale")],
    Ask: Scale,
  },
  { name: "Restart", applies: rolls, rights: toPatch, Ask: Restart },
  {
    name: "Roll back",
    applies: rolls,
    rights: toPatch,
    Ask: lazy(async () => (await import("./rollback")).RollBack),
  },
  {
    name: "Cordon",
    applies: ({ object }) => is(object, "Node") && !object.spec?.unschedulable,
    rights: toPatch,
    Ask: Cordon,
  },
  {
    name: "Uncordon",
    applies: ({ object }) => is(object, "Node") && object.spec?.unschedulable,
    rights: toPatch,
    Ask: Cordon,
  },
  {
    name: "Drain",
    applies: ({ object }) => is(object, "Node"),
    rights: (target) => [
      ...toPatch(target),
      { verb: "list", resource: "pods" },
      { verb: "create", resource: "pods", subresource: "eviction" },
    ],
    Ask: Drain,
  },
  {
    name: "Delete",
    applies: ({ target, object }) =>
      target.kind.verbs.includes("delete") && !object.metadata.deletionTimestamp,
    rights: (target) => [rightTo("delete", target)],
    Ask: Delete,
  },
];

export const Actions = (subject: Subject) =>
  ACTIONS.filter((action) => action.applies(subject)).map((action) => (
    <Offer key={action.name} action={action} {...subject} />
  ));

function Offer({ action, ...subject }: Subject & { action: Action }) {
  const [isOpen, setOpen] = useState(false);
  const isAllowed = useMay(...action.rights(subject.target));
  return (
    <>
      {isAllowed && <button onClick={() => setOpen(true)}>{action.name}</button>}
      {isOpen && <action.Ask {...subject} onClose={() => setOpen(false)} />}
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
            {replicas ? `It asks for ${count(now, "replica")} now.` : "With none, all of its pods stop."}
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
      <p>Its pods are replaced by new ones, following its update strategy.</p>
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
          ? "No new pods are scheduled on it. Those that run there stay."
          : "New pods can be scheduled on it again."}
      </p>
    </Dialog>
  );
}

/** Deleting one of these takes much with it, so its name has to be typed. */
const GRAVE: Record<string, string> = {
  Namespace: "Everything in it is deleted too.",
  CustomResourceDefinition: "All objects of its kind are deleted too.",
  Node: "Its pods are deleted too. Drain it first.",
  PersistentVolume: "The data in it may be lost.",
  PersistentVolumeClaim: "The data in its volume may be lost.",
};

function Delete({ target, object, onClose }: ActionProps) {
  const [typed, setTyped] = useState("");
  const warning = is(object, ...Object.keys(GRAVE)) ? GRAVE[object.kind] : undefined;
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
            ? `The ${owner.kind} ${owner.name} will probably make another.`
            : "What it owns is deleted too.")}
      </p>
      {warning && (
        <label>
          Type its name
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
