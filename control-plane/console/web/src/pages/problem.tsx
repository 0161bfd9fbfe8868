// One problem of the overview: its cause, what changed before it, and what the pod said last.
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
import { useMay } from "../api/rights";
import { href } from "../location";
import { Icon } from "../ui/icon";
import { Age, ObjectLink } from "../ui/parts";
import { toast } from "../ui/toast";
import { Change } from "./changes";
import { suspect } from "./suspect";

const REFRESH_MS = 10_000;
/** Revisions that are read of each object. */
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

/** `to` is where a problem without an object leads. */
export function ProblemRow({
  problem,
  isExplained,
  to,
}: {
  problem: Problem;
  isExplained?: boolean;
  to?: string;
}) {
  const [isAsked, setAsked] = useState(false);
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
          (isExplained || isAsked ? (
            <dl>
              <Changes problem={problem} object={object} />
              {pod && <LastLines object={object} pod={pod} />}
            </dl>
          ) : (
            <button class="quiet" onClick={() => setAsked(true)}>
              What changed before?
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
      // Who may see a workload need not see its Secrets.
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
  // What is still being deleted cannot be undeleted.
  const isOffered = found?.isReversible && problem.reason !== "DeletionStuck";
  const [newest] = value ?? [];
  return (
    <>
      <dt>Changed before</dt>
      <dd>
        {found ? (
          <Change of={found.revision}>{isOffered && <TakeBack of={found.revision} />}</Change>
        ) : (
          <p class="muted">
            {value ? "No earlier change of it was found. " : `${messageOf(error)} `}
            <a href={href("/history", { ns: object.namespace })}>See what else changed</a>
          </p>
        )}
      </dd>
      {newest && newest !== found?.revision && (
        <>
          <dt>Changed since</dt>
          <dd>
            <Change of={newest} />
          </dd>
        </>
      )}
    </>
  );
}

/** One click and no question: the change is in plain sight, and the toast undoes it. */
function TakeBack({ of }: { of: Revision }) {
  const [busy, setBusy] = useState(false);
  const isDeleted = of.action === "deleted";
  const { group, resource, namespace, name } = of;
  if (!useMay({ verb: isDeleted ? "create" : "update", group, resource, namespace, name })) return null;
  const fail = (error: unknown) => toast(messageOf(error), "bad");
  const undo = () =>
    ensureNewest(of, 1)
      .then(() => restore("rollback", { ...selection(of), to: of.revision }))
      .then(() => toast(`${describe(of)} has the change again.`), fail)
      .finally(refresh);
  async function takeBack() {
    setBusy(true);
    try {
      await ensureNewest(of);
      await (isDeleted
        ? restore("undelete", selection(of))
        : restore("rollback", { ...selection(of), before: of.revision, unchangedSince: of.revision }));
      toast(
        `${describe(of)} is as it was before.`,
        "good",
        isDeleted ? undefined : { label: "Undo", run: undo },
      );
    } catch (error) {
      fail(error);
    }
    setBusy(false);
    refresh();
  }
  return (
    <button class="primary" disabled={busy} aria-busy={busy} onClick={takeBack}>
      Take it back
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
      <dt>Last lines</dt>
      <dd class="change">
        <pre class="grow">{value.map((line) => plain(line.text)).join("\n")}</pre>
        <ObjectLink {...object} tab="logs">
          All logs
        </ObjectLink>
      </dd>
    </>
  );
}
