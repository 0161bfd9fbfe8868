// Who changed what, and taking it back.
import type { Query } from "../location";
import { json } from "./client";

/** A page of the history may be short or empty although there is more; so many are read for one view. */
const PAGES_MAX = 8;

/** Names an object as history and the overview do. */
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
  /** A value of a Secret that the user may not see. */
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
  /** Who acted as that user, if anybody did. */
  impersonator?: string;
  note?: string;
  action: "created" | "updated" | "deleted";
}

export interface History {
  items: Revision[];
  next: number | null;
  oldest: string;
  /** Periods whose changes may be missing. No resources means all, and no end means never recorded. */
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

/** Fails if the object has had more changes after this revision than the caller's `own`. */
export async function ensureNewest(of: Revision, own = 0) {
  const { items } = await history(selection(of), own + 1);
  if (items.filter(({ revision }) => revision > of.revision).length > own)
    throw new Error(`${describe(of)} was changed again meanwhile, so it is left as it is. See its history.`);
}

/** The steps that an operation takes, or with `dryRun` would take. */
export const report = (operation: Operation, query: Query, signal?: AbortSignal) =>
  json<{ steps: Step[]; plannedAt: number }>(`/kontiki/v1/${operation}`, { method: "POST", query, signal });

/** Carries an operation out. Fails if any of its steps does; the others stay done. */
export async function restore(operation: Operation, query: Query): Promise<Step[]> {
  const done = (await report(operation, query)).steps;
  const failed = done.filter((step) => step.error);
  const [first] = failed;
  if (first) throw new Error(`${failed.length} of ${done.length} failed. ${describe(first)}: ${first.error}`);
  return done;
}
