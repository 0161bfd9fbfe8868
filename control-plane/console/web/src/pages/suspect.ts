// Which change is blamed for a problem.
import type { Reference, Revision } from "../api/history";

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
  return found && { revision: found, isReversible: Boolean(isNewest) && found.action !== "created" };
}
