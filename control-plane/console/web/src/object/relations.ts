// Loads a bounded set of related objects with the user's permissions.
import { at, hasCode, json } from "../api/client";
import {
  findKind,
  groupOf,
  type Kind,
  type KubeObject,
  objectPath,
  tablePage,
  type Target,
} from "../api/kinds";
import { list, type ObjectList, read } from "../api/objects";
import { href, type Query } from "../location";
import { health, type Health } from "./health";
import {
  GATEWAY,
  is,
  isOwnedBy,
  podOf,
  type Reference,
  references,
  refersTo,
  selectorOf,
  selects,
} from "./references";

const OWNERS_MAX = 5;
const CHILDREN_MAX = 8;
const REFERENCES_MAX = 20;
/** Maximum pods to fetch, since pods are large. The least healthy of them are shown. */
const PODS_MAX = 100;

export interface Branch {
  target: Target;
  health?: Health;
  children: TreeNode[];
}

/** A placeholder for omitted objects. */
export interface Note {
  note: string;
  to?: string;
}

export type TreeNode = Branch | Note;

/** Returns the non-empty trees of related objects, with their titles. */
export async function relations(
  target: Target,
  object: KubeObject,
  signal: AbortSignal,
): Promise<[string, TreeNode[]][]> {
  const reader = new Reader(target.namespace, signal);
  const [routes, family, used, users] = await Promise.all([
    reader.routes(object),
    reader.family(target.kind, object),
    reader.used(object),
    reader.users(object),
  ]);
  const trees = { "Exposed by": routes, "Owners and dependents": family, Uses: used, "Used by": users };
  return Object.entries(trees).filter(([, nodes]) => nodes.length);
}

const branch = (kind: Kind, object: KubeObject, children: TreeNode[] = []): Branch => ({
  target: { kind, namespace: object.metadata.namespace, name: object.metadata.name },
  health: health(object),
  children,
});

const urgency = (object: KubeObject) => ["warn", "bad"].indexOf(health(object)?.tone ?? "");

class Reader {
  readonly #lists = new Map<string, Promise<ObjectList>>();

  constructor(
    readonly namespace: string | undefined,
    readonly signal: AbortSignal,
  ) {}

  /** Builds the ownership tree: owners, the object, and its dependents. */
  async family(kind: Kind, object: KubeObject): Promise<TreeNode[]> {
    const top = await this.owners(branch(kind, object, await this.dependents(object)), object, OWNERS_MAX);
    return top.children.length ? [top] : [];
  }

  async owners(top: Branch, object: KubeObject | undefined, depth: number): Promise<Branch> {
    const owners = object?.metadata.ownerReferences ?? [];
    const owner = owners.find((each) => each.controller) ?? owners[0];
    const found = owner && depth > 0 && (await this.follow({ ...owner, group: groupOf(owner.apiVersion) }));
    return found ? this.owners({ ...found[0], children: [top] }, found[1], depth - 1) : top;
  }

  async dependents(owner: KubeObject): Promise<TreeNode[]> {
    const owned = (object: KubeObject) => isOwnedBy(object, owner);
    const below = (object: KubeObject) => this.dependents(object);
    if (is(owner, "CronJob")) return this.some("batch", "Job", {}, owned, below);
    if (is(owner, "Deployment")) {
      const isActive = (set: KubeObject) =>
        owned(set) && (set.spec?.replicas > 0 || set.status?.replicas > 0);
      return this.some("apps", "ReplicaSet", { labelSelector: selectorOf(owner) }, isActive, below);
    }
    if (!is(owner, "ReplicaSet", "StatefulSet", "DaemonSet", "Job")) return [];
    return this.some("", "Pod", { labelSelector: selectorOf(owner), limit: PODS_MAX }, owned);
  }

  /** Returns the Services that select the object's pods, nested under the routes that reference them. */
  async routes(object: KubeObject): Promise<TreeNode[]> {
    const to = async (service: KubeObject) => {
      const leads = (route: KubeObject) => refersTo(route, service);
      const kinds = [
        this.some("networking.k8s.io", "Ingress", {}, leads),
        this.some(GATEWAY, "HTTPRoute", {}, leads),
      ];
      return (await Promise.all(kinds)).flat();
    };
    if (is(object, "Service")) return to(object);
    const pod = podOf(object);
    const services = pod
      ? await this.some("", "Service", {}, (service) => selects(service, pod.metadata?.labels), to)
      : [];
    return services.flatMap((service) => {
      if ("note" in service || !service.children.length) return [service];
      return service.children.map((route) =>
        "note" in route ? route : { ...route, children: [{ ...service, children: [] }] },
      );
    });
  }

  async used(object: KubeObject): Promise<TreeNode[]> {
    if (is(object, "Service")) {
      const labelSelector = selectorOf(object);
      const pods = labelSelector
        ? await this.some("", "Pod", { labelSelector, limit: PODS_MAX }, () => true)
        : [];
      return labelSelector && !pods.length ? [{ note: `No pod matches ${labelSelector}` }] : pods;
    }
    const all = [...references(object), ...claimsOf(object)];
    const nodes = all.slice(0, REFERENCES_MAX).map(async (reference) => {
      const [node, found] = (await this.follow(reference)) ?? [];
      const leadsOn =
        found && is(found, "Service", "PersistentVolumeClaim") && !is(object, "PersistentVolume");
      return node
        ? [{ ...node, children: leadsOn && !reference.namespace ? await this.used(found) : [] }]
        : [];
    });
    const rest = all.length > REFERENCES_MAX ? [{ note: `${all.length - REFERENCES_MAX} more` }] : [];
    return [...(await Promise.all(nodes)).flat(), ...rest];
  }

  async users(object: KubeObject): Promise<TreeNode[]> {
    if (is(object, "Node"))
      return this.some(
        "",
        "Pod",
        { fieldSelector: `spec.nodeName=${object.metadata.name}`, limit: PODS_MAX },
        () => true,
      );
    if (!is(object, "ConfigMap", "Secret", "PersistentVolumeClaim", "ServiceAccount")) return [];
    return this.some("", "Pod", { limit: PODS_MAX }, (pod) => refersTo(pod, object));
  }

  /** Fetches a referenced object, or reports why it is unavailable. */
  async follow(reference: Reference): Promise<[Branch, KubeObject?] | undefined> {
    const kind = findKind(reference.group, reference.kind);
    if (!kind) return undefined;
    const target = {
      kind,
      name: reference.name,
      namespace: kind.namespaced ? (reference.namespace ?? this.namespace) : undefined,
    };
    try {
      // Fetch only the metadata of ConfigMaps and Secrets, so that their values stay on the server.
      const headers = { Accept: "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1" };
      const object = ["Secret", "ConfigMap"].includes(kind.kind)
        ? await json<KubeObject>(at(objectPath(target)), { headers, signal: this.signal })
        : await read(target, this.signal);
      return [{ target, health: health(object), children: [] }, object];
    } catch (error) {
      if (hasCode(error, 410))
        return [{ target, health: { tone: "neutral", text: "No longer retained" }, children: [] }];
      if (!hasCode(error, 403) && !hasCode(error, 404)) throw error;
      const isMissing = hasCode(error, 404);
      const tone = isMissing && !reference.optional ? "bad" : "neutral";
      return [{ target, health: { tone, text: isMissing ? "Missing" : "No access" }, children: [] }];
    }
  }

  /** The least healthy objects of a list that `keep` accepts, and a note about the rest. */
  async some(
    group: string,
    name: string,
    query: Query,
    keep: (object: KubeObject) => boolean,
    below?: (object: KubeObject) => Promise<TreeNode[]>,
  ): Promise<TreeNode[]> {
    const kind = findKind(group, name);
    if (!kind) return [];
    const key = JSON.stringify([name, query]);
    if (!this.#lists.has(key)) this.#lists.set(key, list(kind, this.namespace, query, this.signal));
    let listed: ObjectList;
    try {
      listed = await this.#lists.get(key)!;
    } catch (error) {
      if (hasCode(error, 410))
        return [{ note: `History of ${kind.resource} is no longer retained for this time` }];
      if (hasCode(error, 403)) return [{ note: `No permission to list ${kind.resource}` }];
      throw error;
    }
    const kept = listed.items.filter(keep).sort((a, b) => urgency(b) - urgency(a));
    const shown = await Promise.all(
      kept.slice(0, CHILDREN_MAX).map(async (object) => branch(kind, object, await below?.(object))),
    );
    if (kept.length === shown.length && !listed.more) return shown;
    const note = listed.more
      ? `Only the first ${listed.items.length} ${kind.resource} were checked`
      : `${kept.length - shown.length} more`;
    return [
      ...shown,
      {
        note,
        to: href(tablePage(kind), {
          ns: this.namespace,
          labels: query.labelSelector,
          fields: query.fieldSelector,
        }),
      },
    ];
  }
}

/** Returns the claims that a StatefulSet created for its pods. */
function claimsOf(set: KubeObject): Reference[] {
  if (!is(set, "StatefulSet")) return [];
  const length = Math.min(set.status?.replicas ?? 0, PODS_MAX);
  return (set.spec.volumeClaimTemplates ?? []).flatMap((template: KubeObject) =>
    Array.from({ length }, (_, index) => ({
      group: "",
      kind: "PersistentVolumeClaim",
      name: `${template.metadata.name}-${set.metadata.name}-${index + (set.spec.ordinals?.start ?? 0)}`,
    })),
  );
}
