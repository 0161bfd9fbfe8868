// Client for the history, rollback and undelete APIs.
import type { Query } from "../location";
import { json } from "./client";

/** Maximum history pages fetched per view. A page may be short or empty even if more results follow. */
const PAGES_MAX = 8;

/** An object reference in the history and overview APIs. */
export interface Reference {
  group: string;
  resource: string;
  kind: string;
  namespace: string;
  name: string;
}

export interface FieldChange {
  path: string;
  old?: unknown;
  new?: unknown;
  /** Set for a Secret value that the user is not allowed to read. */
  hidden?: boolean;
}

export interface Changed extends Reference {
  changes?: FieldChange[];
  omitted?: number;
}

export interface Revision extends Changed {
  revision: number;
  time: string | null;
  user: string;
  /** The user who impersonated `user`, if any. */
  impersonator?: string;
  note?: string;
  action: "created" | "updated" | "deleted";
}

export interface History {
  items: Revision[];
  next: number | null;
  oldest: string;
  /** Periods with incomplete history. Empty `resources` means all; a null `until` means never recorded. */
  gaps: { resources: string[]; until: string | null }[];
}

export interface Step extends Changed {
  action: "create" | "update" | "delete" | "skip";
  note?: string;
  error?: string;
}

export type Operation = "rollback" | "undelete";

export const selection = ({ group, resource, namespace, name }: Omit<Reference, "kind">): Query => ({
  group,
  resource,
  namespace,
  name,
});

export const describe = ({ kind, namespace, name }: Reference) =>
  `${kind} ${namespace && `${namespace}/`}${name}`;

/** Up to `limit` revisions, the newest first. */
export async function history(query: Query, limit: number, signal?: AbortSignal): Promise<History> {
  const read = (more: Query) =>
    json<History>("/kontiki/v1/history", { query: { ...query, ...more }, signal });
  const all = await read({ limit });
  for (let pages = 1; pages < PAGES_MAX && all.next && all.items.length < limit; pages++) {
    const page = await read({ before: all.next, limit: limit - all.items.length });
    all.items.push(...page.items);
    all.next = page.next;
    all.gaps = page.gaps;
  }
  return all;
}

/** Throws if the object has more than `own` changes after this revision. */
export async function ensureNewest(of: Revision, own = 0) {
  const { items } = await history(selection(of), own + 1);
  if (items.filter(({ revision }) => revision > of.revision).length > own)
    throw new Error(`${describe(of)} has a newer change and was not modified. Check its history.`);
}

/** Runs an operation, or only plans it with `dryRun`, and returns its steps. */
export const report = (operation: Operation, query: Query, signal?: AbortSignal) =>
  json<{ steps: Step[]; plannedAt: number }>(`/kontiki/v1/${operation}`, { method: "POST", query, signal });

/** Runs an operation. Throws if any step fails; successful steps are not rolled back. */
export async function restore(operation: Operation, query: Query): Promise<Step[]> {
  const done = (await report(operation, query)).steps;
  const failed = done.filter((step) => step.error);
  const [first] = failed;
  if (first) throw new Error(`${failed.length} of ${done.length} failed. ${describe(first)}: ${first.error}`);
  return done;
}
