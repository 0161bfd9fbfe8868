// Which change is blamed for a problem.
import type { Reference, Revision } from "../api/history";

/** What the cluster's own parts write, such as the taint of a dead node, they would write again. */
const BUILT_IN = /^system:(node:|kube-|serviceaccount:kube-system:)/;

const isSame = (a: Reference, b: Reference) =>
  a.group === b.group && a.resource === b.resource && a.namespace === b.namespace && a.name === b.name;

/**
 * Of the revisions of a problem's objects, newest first: the last one before it began, and whether that can be taken back
 * without losing a later one. Objects say `since` in whole seconds.
 */
export function suspect(revisions: Revision[], since: string | null) {
  const began = since ? Date.parse(since) + 1_000 : Infinity;
  const found = revisions.find(({ time }) => !time || Date.parse(time) <= began);
  const isNewest = found && revisions.find((other) => isSame(other, found)) === found;
  const isReversible = Boolean(isNewest && found.action !== "created" && !BUILT_IN.test(found.user));
  return found && { revision: found, isReversible };
}
