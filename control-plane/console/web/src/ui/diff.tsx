import { structuredPatch } from "diff";
import { useMemo } from "preact/hooks";

/** Maximum time that computing a diff may block the page. */
const COMPARE_MS_MAX = 1_000;

/** A line diff with three lines of context. */
export function Diff({ before, after }: { before: string; after: string }) {
  const patch = useMemo(
    () => structuredPatch("", "", before, after, "", "", { context: 3, timeout: COMPARE_MS_MAX }),
    [before, after],
  );
  if (!patch) return <p class="notice warn">The diff is too large to display.</p>;
  if (!patch.hunks.length) return <p class="notice">No changes.</p>;
  return (
    <div class="diff mono" tabIndex={0} role="group" aria-label="Diff">
      {patch.hunks.map((hunk) => (
        <div>
          {hunk.lines.map((line) => (
            <div class={line[0] === "+" ? "good" : line[0] === "-" ? "bad" : undefined}>
              {line[0]} {line.slice(1)}
            </div>
          ))}
        </div>
      ))}
    </div>
  );
}
