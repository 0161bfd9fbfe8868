// Reading and writing objects. Reads are as of the console's moment; writes are always now.
import type { Query } from "../location";
import { at, json } from "./client";
import { type Kind, type KubeObject, listPath, objectPath, type Target } from "./kinds";
import type { Right } from "./rights";

/** The most objects that one list brings into the tab. */
export const LIST_MAX = 500;

export interface Listed {
  items: KubeObject[];
  /** Whether there are more than these. */
  more: boolean;
}

export const read = (target: Target, signal?: AbortSignal) =>
  json<KubeObject>(at(objectPath(target)), { signal });

export async function list(
  kind: Kind,
  namespace: string | undefined,
  query: Query,
  signal?: AbortSignal,
): Promise<Listed> {
  const { items, metadata } = await json<{ items?: KubeObject[]; metadata: { continue?: string } }>(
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

/** An array is a JSON patch, anything else a merge patch. */
export const patch = (target: Target, body: unknown, { subresource = "", dryRun = false } = {}) =>
  json<KubeObject>(objectPath(target) + (subresource && `/${subresource}`), {
    method: "PATCH",
    headers: { "Content-Type": `application/${Array.isArray(body) ? "json" : "merge"}-patch+json` },
    query: { fieldManager: "kontiki-console", fieldValidation: "Strict", dryRun: dryRun && "All" },
    body,
  });

export function rightTo(
  verb: string,
  { kind: { group, resource }, namespace, name }: Target,
  subresource?: string,
): Right {
  // The API server authorizes a namespace as an object inside itself.
  return {
    verb,
    group,
    resource,
    subresource,
    name,
    namespace: !group && resource === "namespaces" ? name : namespace,
  };
}
