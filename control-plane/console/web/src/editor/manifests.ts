// Dry-runs and applies the objects of a YAML text, in order.
import { ApiError, hasCode, messageOf } from "../api/client";
import { discover, groupOf, type Kind, kinds, type KubeObject, type Target } from "../api/kinds";
import { apply, create, read } from "../api/objects";
import { fromYaml } from "../api/yaml";

/** An object as the user wrote it. Without a name, it is created from its `generateName`. */
interface Manifest {
  apiVersion: string;
  kind: string;
  metadata: { name?: string; generateName?: string; namespace?: string };
}

/** A manifest and the result of its dry run. */
export interface Step {
  manifest: Manifest;
  /** The namespace to use if the kind has one. */
  namespace: string;
  before?: KubeObject;
  after?: KubeObject;
  /** The server's description of the fields that the manifest takes from other managers. */
  conflict?: string;
  error?: unknown;
  /** Whether `error` may go away once the earlier objects, such as a Namespace, exist. */
  mayDepend?: boolean;
}

const isManifest = (value: any): value is Manifest =>
  [value?.apiVersion, value?.kind, value?.metadata?.name ?? value?.metadata?.generateName].every(
    (text) => typeof text === "string" && text !== "",
  );

const itemsOf = (value: any): unknown[] =>
  String(value?.kind).endsWith("List") && Array.isArray(value.items) ? value.items : [value];

export function describe({ manifest: { kind, metadata }, after }: Step): string {
  const namespace = (after?.metadata ?? metadata).namespace;
  return `${kind} ${namespace ? `${namespace}/` : ""}${metadata.name ?? metadata.generateName}`;
}

/** Dry-runs each object. `namespace` applies to objects that name none. */
export async function plan(text: string, namespace: string, signal: AbortSignal): Promise<Step[]> {
  const steps: Step[] = [];
  for (const manifest of (await fromYaml(text)).flatMap(itemsOf)) {
    signal.throwIfAborted();
    if (!isManifest(manifest))
      throw new ApiError(400, `Object ${steps.length + 1} needs an apiVersion, a kind and a metadata.name.`);
    const step: Step = { manifest, namespace: manifest.metadata.namespace || namespace };
    try {
      await dryRun(step);
    } catch (error) {
      const followsCreation = steps.some(({ before, after }) => after && !before);
      step.error = error;
      step.mayDepend = followsCreation && (hasCode(error, 403) || hasCode(error, 404));
    }
    steps.push(step);
  }
  if (!steps.length) throw new ApiError(400, "The YAML contains no objects.");
  return steps;
}

/** Applies the steps and returns their objects. Stops at the first failure, and undoes nothing. */
export async function applyAll(steps: Step[]): Promise<Target[]> {
  const applied: Target[] = [];
  for (const step of steps) {
    try {
      const target = await targetOf(step);
      applied.push({ ...target, name: (await write(target, step)).metadata.name });
    } catch (error) {
      const progress = applied.length ? ` (${applied.length} of ${steps.length} objects applied)` : "";
      throw new Error(`${describe(step)}: ${messageOf(error)}${progress}`);
    }
  }
  return applied;
}

async function dryRun(step: Step) {
  const target = await targetOf(step);
  try {
    if (target.name) step.before = await read(target);
  } catch (error) {
    if (!hasCode(error, 404)) throw error;
  }
  try {
    step.after = await write(target, step, true);
  } catch (error) {
    if (!hasCode(error, 409)) throw error;
    step.conflict = messageOf(error);
    step.after = await write(target, step, true);
  }
}

const write = (target: Target, { manifest, conflict }: Step, dryRun = false) =>
  target.name
    ? apply(target, manifest, { dryRun, force: conflict !== undefined })
    : create(target.kind, target.namespace, manifest, { dryRun });

async function targetOf({ manifest, namespace }: Step): Promise<Target> {
  const { apiVersion, metadata } = manifest;
  const isNamed = ({ group, kind }: Kind) => group === groupOf(apiVersion) && kind === manifest.kind;
  // An earlier step may have defined the kind.
  const kind = kinds.peek().find(isNamed) ?? (await discover()).find(isNamed);
  if (!kind) throw new ApiError(404, `The cluster has no kind ${manifest.kind} in ${apiVersion}.`);
  const version = encodeURIComponent(apiVersion.split("/").at(-1)!);
  return { kind: { ...kind, version }, namespace, name: metadata.name ?? "" };
}
