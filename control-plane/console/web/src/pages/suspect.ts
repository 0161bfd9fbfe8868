// Finds the change that most likely caused a problem.
import type { Reference, Revision } from "../api/history";

/** Built-in components, which would reapply a reverted change, such as the taint on a failed node. */
const BUILT_IN = /^system:(node:|kube-|serviceaccount:kube-system:)/;

const isSame = (a: Reference, b: Reference) =>
  a.group === b.group && a.resource === b.resource && a.namespace === b.namespace && a.name === b.name;

/**
 * Returns the last revision before the problem started, and whether it can be reverted without losing a later
 * change. `revisions` must be sorted newest first. `since` has one-second precision.
 */
export function suspect(revisions: Revision[], since: string | null) {
  const startedAt = since ? Date.parse(since) + 1_000 : Infinity;
  const found = revisions.find(({ time }) => !time || Date.parse(time) <= startedAt);
  const isNewest = found && revisions.find((other) => isSame(other, found)) === found;
  const isReversible = Boolean(isNewest && found.action !== "created" && !BUILT_IN.test(found.user));
  return found && { revision: found, isReversible };
}
