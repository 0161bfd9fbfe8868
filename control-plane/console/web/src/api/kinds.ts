// API discovery, and the API paths and console URLs of objects.
import { signal } from "@preact/signals";
import { href, type Query } from "../location";
import { at, json } from "./client";

export interface Kind {
  /** "" for the core group. */
  group: string;
  version: string;
  resource: string;
  kind: string;
  namespaced: boolean;
  verbs: string[];
  shortNames: string[];
  subresources: string[];
}

/** An object of any kind. Only its metadata has a known schema. */
export interface KubeObject {
  apiVersion: string;
  kind: string;
  metadata: {
    name: string;
    namespace?: string;
    uid: string;
    resourceVersion: string;
    generation?: number;
    creationTimestamp: string;
    deletionTimestamp?: string;
    finalizers?: string[];
    managedFields?: unknown;
    labels?: Record<string, string>;
    annotations?: Record<string, string>;
    ownerReferences?: { apiVersion: string; kind: string; name: string; uid: string; controller?: boolean }[];
  };
  [field: string]: any;
}

/** This annotation is never displayed, because it contains the whole object, including Secret values. */
export const LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration";

/** Identifies an object, which may not exist. */
export interface Target {
  kind: Kind;
  namespace?: string;
  name: string;
}

/** The kinds served at the selected time. Loaded before any page is rendered. */
export const kinds = signal<Kind[]>([]);

/** Finds a kind by group and either resource (`deployments`) or kind (`Deployment`). */
export const findKind = (group: string, name: string) =>
  kinds.value.find((kind) => kind.group === group && (kind.resource === name || kind.kind === name));

export const groupOf = (apiVersion: string) => (apiVersion.includes("/") ? apiVersion.split("/")[0]! : "");

export const versionPath = (kind: Kind) => (kind.group ? `/apis/${kind.group}/` : "/api/") + kind.version;

export const listPath = (kind: Kind, namespace?: string) =>
  `${versionPath(kind)}${kind.namespaced && namespace ? `/namespaces/${encodeURIComponent(namespace)}` : ""}/${kind.resource}`;

export const objectPath = ({ kind, namespace, name }: Target) =>
  `${listPath(kind, namespace)}/${encodeURIComponent(name)}`;

export const tablePage = (kind: Kind) => `/r/${kind.group || "core"}/${kind.resource}`;

export function objectHref({ kind, namespace, name }: Target, query?: Query): string {
  const scope = kind.namespaced && namespace ? encodeURIComponent(namespace) : "-";
  return href(`${tablePage(kind)}/${scope}/${encodeURIComponent(name)}`, query);
}

/** Returns a display title, such as `Persistent volume claims` for PersistentVolumeClaim. */
export function title({ kind, resource }: Kind): string {
  let same = 0;
  while (same < kind.length && kind[same]!.toLowerCase() === resource[same]) same++;
  const plural = same ? kind.slice(0, same) + resource.slice(same) : resource;
  return plural
    .replace(/(?<=[a-zA-Z])[A-Z](?=[a-z]{2})/g, (letter) => ` ${letter.toLowerCase()}`)
    .replace(/(?<=[a-z])(?=[A-Z])/g, " ");
}

interface Discovery {
  items?: {
    metadata?: { name?: string };
    versions?: {
      version: string;
      resources?: {
        resource: string;
        responseKind?: { kind: string };
        scope: string;
        verbs?: string[];
        shortNames?: string[];
        subresources?: { subresource: string }[];
      }[];
    }[];
  }[];
}

/** Discovers all watchable resources, each in its most preferred version. */
export async function discover(signal?: AbortSignal): Promise<Kind[]> {
  const headers = { Accept: "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList" };
  const lists = await Promise.all(
    ["/api", "/apis"].map((path) => json<Discovery>(at(path), { headers, signal })),
  );
  const found = new Map<string, Kind>();
  for (const { metadata, versions = [] } of lists.flatMap((list) => list.items ?? [])) {
    const group = metadata?.name ?? "";
    for (const { version, resources = [] } of versions) {
      for (const {
        resource,
        responseKind,
        scope,
        verbs = [],
        shortNames = [],
        subresources = [],
      } of resources) {
        if (!responseKind || !verbs.includes("watch") || found.has(`${group}/${resource}`)) continue;
        found.set(`${group}/${resource}`, {
          group,
          version,
          resource,
          kind: responseKind.kind,
          namespaced: scope === "Namespaced",
          verbs,
          shortNames,
          subresources: subresources.map((each) => each.subresource),
        });
      }
    }
  }
  return [...found.values()];
}

/** Whether a kind matches the search text. */
export function matches(kind: Kind, text: string): boolean {
  const word = text.toLowerCase().replaceAll(" ", "");
  return (
    kind.shortNames.includes(word) ||
    `${kind.kind.toLowerCase()} ${kind.resource}.${kind.group}`.includes(word)
  );
}
