// Reads and writes objects. Reads use the selected time; writes always apply to the current state.
import type { Query } from "../location";
import { at, exactJson } from "./client";
import { type Kind, type KubeObject, listPath, objectPath, type Target } from "./kinds";
import type { Permission } from "./rights";

/** Maximum objects fetched by one list request. */
export const LIST_MAX = 500;

export interface ObjectList {
  items: KubeObject[];
  /** Whether the list was truncated. */
  more: boolean;
}

export const read = (target: Target, signal?: AbortSignal) =>
  exactJson<KubeObject>(at(objectPath(target)), { signal });

export async function list(
  kind: Kind,
  namespace: string | undefined,
  query: Query,
  signal?: AbortSignal,
): Promise<ObjectList> {
  const { items, metadata } = await exactJson<{ items?: KubeObject[]; metadata: { continue?: string } }>(
    at(listPath(kind, namespace)),
    {
      query: { limit: LIST_MAX, ...query },
      signal,
    },
  );
  const apiVersion = kind.group ? `${kind.group}/${kind.version}` : kind.version;
  return {
    items: (items ?? []).map((item) => ({ ...item, apiVersion, kind: kind.kind })),
    more: Boolean(metadata.continue),
  };
}

/** Creates an object, which may have a `generateName` instead of a name. */
export const create = (kind: Kind, namespace: string | undefined, body: unknown, { dryRun = false } = {}) =>
  exactJson<KubeObject>(listPath(kind, namespace), { query: writeQuery(dryRun), body });

/** Creates or updates an object with server-side apply. `force` takes over the fields of other managers. */
export const apply = (target: Target, body: unknown, { dryRun = false, force = false } = {}) =>
  exactJson<KubeObject>(objectPath(target), {
    method: "PATCH",
    headers: { "Content-Type": "application/apply-patch+yaml" },
    query: { ...writeQuery(dryRun), force },
    body,
  });

/** Sends an array body as a JSON patch, and any other body as a merge patch. */
export const patch = (target: Target, body: unknown, { subresource = "", dryRun = false } = {}) =>
  exactJson<KubeObject>(objectPath(target) + (subresource && `/${subresource}`), {
    method: "PATCH",
    headers: { "Content-Type": `application/${Array.isArray(body) ? "json" : "merge"}-patch+json` },
    query: writeQuery(dryRun),
    body,
  });

const writeQuery = (dryRun: boolean): Query => ({
  fieldManager: "kontiki-console",
  fieldValidation: "Strict",
  dryRun: dryRun && "All",
});

export function permissionTo(
  verb: string,
  { kind: { group, resource }, namespace, name }: Target,
  subresource?: string,
): Permission {
  // The API server authorizes requests for a Namespace object within that namespace.
  return {
    verb,
    group,
    resource,
    subresource,
    name,
    namespace: !group && resource === "namespaces" ? name : namespace,
  };
}
