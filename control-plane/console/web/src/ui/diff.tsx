import { structuredPatch } from "diff";
import { useMemo } from "preact/hooks";

/** How long the page may stand still to compare two texts. */
const COMPARE_MS_MAX = 1_000;

/** The lines that differ, with three around them. */
export function Diff({ before, after }: { before: string; after: string }) {
  const patch = useMemo(
    () => structuredPatch("", "", before, after, "", "", { context: 3, timeout: COMPARE_MS_MAX }),
    [before, after],
  );
  if (!patch) return <p class="notice warn">The difference is too large to be shown.</p>;
  if (!patch.hunks.length) return <p class="notice">Nothing changes.</p>;
  return (
    <div class="diff mono" tabIndex={0} role="group" aria-label="Difference">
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
