// One problem in the overview, with its cause, the preceding change and recent pod logs.
import { useState } from "preact/hooks";
import { hasCode, messageOf } from "../api/client";
import {
  describe,
  ensureNewest,
  history,
  type Reference,
  restore,
  type Revision,
  selection,
} from "../api/history";
import { refresh, useLoad } from "../api/load";
import { type Line, plain, search } from "../api/logs";
import { useCanI } from "../api/rights";
import { href } from "../location";
import { Icon } from "../ui/icon";
import { Age, ObjectLink } from "../ui/parts";
import { toast } from "../ui/toast";
import { Change } from "./changes";
import { suspect } from "./suspect";

const REFRESH_MS = 10_000;
/** Maximum revisions fetched per object. */
const REVISIONS_MAX = 5;
const LAST_LINES = 3;

export interface Problem {
  severity: "critical" | "warning";
  reason: string;
  summary: string;
  cause: string;
  since: string | null;
  object: Reference | null;
  pod: string | null;
  uses: Reference[];
}

/** `to` is the link target for a problem without an object. */
export function ProblemRow({
  problem,
  isExplained,
  to,
}: {
  problem: Problem;
  isExplained?: boolean;
  to?: string;
}) {
  const [isExpanded, setExpanded] = useState(false);
  const { severity, summary, cause, since, object, pod } = problem;
  return (
    <li class="problem">
      <span class={`toned ${severity === "critical" ? "bad" : "warn"}`} role="img" aria-label={severity}>
        <Icon name="alert" />
      </span>
      <div class="grow">
        <div class="row">
          <h3 class="grow">
            {object ? (
              <ObjectLink {...object}>{summary}</ObjectLink>
            ) : to ? (
              <a href={to}>{summary}</a>
            ) : (
              summary
            )}
          </h3>
          <span class="muted">
            {since && (
              <>
                for <Age time={since} />
              </>
            )}
          </span>
        </div>
        {cause && <p class="muted">{cause}</p>}
        {object &&
          (isExplained || isExpanded ? (
            <dl>
              <Changes problem={problem} object={object} />
              {pod && <LastLines object={object} pod={pod} />}
            </dl>
          ) : (
            <button class="quiet" onClick={() => setExpanded(true)}>
              Show recent changes
            </button>
          ))}
      </div>
    </li>
  );
}

function Changes({ problem, object }: { problem: Problem; object: Reference }) {
  const { value, error } = useLoad(
    async (signal) => {
      const read = async (of: Reference) => (await history(selection(of), REVISIONS_MAX, signal)).items;
      // A user who can read a workload may not have access to its Secrets.
      const ifAllowed = (of: Reference) =>
        read(of).catch((error) => (hasCode(error, 403) ? [] : Promise.reject(error)));
      const all = await Promise.all([read(object), ...problem.uses.map(ifAllowed)]);
      return all.flat().sort((a, b) => b.revision - a.revision);
    },
    [object, problem.uses, problem.reason],
    { everyMs: REFRESH_MS, keep: true },
  );
  if (!value && !error) return null;
  const found = value && suspect(value, problem.since);
  // An object that is still terminating cannot be undeleted.
  const isOffered = found?.isReversible && problem.reason !== "DeletionStuck";
  const [newest] = value ?? [];
  return (
    <>
      <dt>Prior change</dt>
      <dd>
        {found ? (
          <Change of={found.revision}>{isOffered && <RevertButton of={found.revision} />}</Change>
        ) : (
          <p class="muted">
            {value ? "No earlier change was found. " : `${messageOf(error)} `}
            <a href={href("/history", { ns: object.namespace })}>See what else changed</a>
          </p>
        )}
      </dd>
      {newest && newest !== found?.revision && (
        <>
          <dt>Later change</dt>
          <dd>
            <Change of={newest} />
          </dd>
        </>
      )}
    </>
  );
}

/** Reverts without confirmation, because the change is already visible and the toast offers Undo. */
function RevertButton({ of }: { of: Revision }) {
  const [busy, setBusy] = useState(false);
  const isDeleted = of.action === "deleted";
  const { group, resource, namespace, name } = of;
  if (!useCanI({ verb: isDeleted ? "create" : "update", group, resource, namespace, name })) return null;
  const fail = (error: unknown) => toast(messageOf(error), "bad");
  const undo = () =>
    ensureNewest(of, 1)
      .then(() => restore("rollback", { ...selection(of), to: of.revision }))
      .then(() => toast(`Reapplied the change to ${describe(of)}.`), fail)
      .finally(refresh);
  async function revert() {
    setBusy(true);
    try {
      await ensureNewest(of);
      await (isDeleted
        ? restore("undelete", selection(of))
        : restore("rollback", { ...selection(of), before: of.revision, unchangedSince: of.revision }));
      toast(`Reverted ${describe(of)}.`, "good", isDeleted ? undefined : { label: "Undo", run: undo });
    } catch (error) {
      fail(error);
    }
    setBusy(false);
    refresh();
  }
  return (
    <button class="primary" disabled={busy} aria-busy={busy} onClick={revert}>
      Revert
    </button>
  );
}

function LastLines({ object, pod }: { object: Reference; pod: string }) {
  const query = { namespace: object.namespace, pod, tail: LAST_LINES };
  const { value } = useLoad(
    async (signal) => {
      const lines: Line[] = [];
      for await (const items of search(query, signal))
        lines.push(...items.filter((item) => item.type === "line"));
      return lines;
    },
    [query],
    { everyMs: REFRESH_MS },
  );
  if (!value?.length) return null;
  return (
    <>
      <dt>Recent logs</dt>
      <dd class="change">
        <pre class="grow">{value.map((line) => plain(line.text)).join("\n")}</pre>
        <ObjectLink {...object} tab="logs">
          All logs
        </ObjectLink>
      </dd>
    </>
  );
}
