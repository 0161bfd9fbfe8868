// Merged logs from multiple pods, including deleted ones.
import type { VNode } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ApiError, messageOf } from "../api/client";
import { pause } from "../api/load";
import { type Item, type Line, plain, search } from "../api/logs";
import { count } from "../format";
import { selectedTime, namespace, param, type Query, setParams } from "../location";
import { Badge, Heading } from "../ui/parts";
import { Empty, Failure, Loading } from "../ui/states";
import type { TabProps } from ".";
import "./logs.css";

/** Maximum lines to request and retain. Older lines can be found by searching. */
const LINES_MAX = 2_000;
/** Longer lines are truncated. */
const LINE_CHARS_MAX = 4_000;
/** Minimum interval between renders. */
const DRAW_MS = 150;
const RECONNECT_MS = 2_000;
const RANGES: [string, number][] = [
  ["Last 15 minutes", 900],
  ["Last hour", 3_600],
  ["Last day", 86_400],
  ["All retained logs", 0],
];
const POD_TONES = ["accent", "past", "good", "warn"];
const TIME = new Intl.DateTimeFormat(undefined, {
  month: "short",
  day: "numeric",
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  hourCycle: "h23",
});

export const LogsPage = () => (
  <>
    <Heading title={namespace.value ? `Logs in ${namespace.value}` : "Logs"} />
    <Logs of={{ namespace: namespace.value }} />
  </>
);

export function LogsTab({ target: { kind, namespace, name } }: TabProps) {
  return (
    <Logs
      of={
        kind.kind === "Pod"
          ? { namespace, pod: name }
          : { namespace, workload: `${kind.kind.toLowerCase()}/${name}` }
      }
    />
  );
}

function Logs({ of }: { of: Query }) {
  const [grep, seconds] = [param("grep"), Number(param("range") || 3_600)];
  const follow = !selectedTime.value && param("follow") !== "off";
  const log = useLog({ ...of, grep: grep && `(?i)${grep}`, until: selectedTime.value, follow }, seconds);
  function submit(event: SubmitEvent) {
    event.preventDefault();
    setParams({ grep: String(new FormData(event.currentTarget as HTMLFormElement).get("grep")) });
  }
  return (
    <>
      <form class="row" role="search" aria-label="Logs" onSubmit={submit}>
        <input
          key={grep}
          class="grow"
          type="search"
          name="grep"
          aria-label="Search the logs"
          placeholder="Text or regular expression, then Enter"
          defaultValue={grep}
        />
        <select
          aria-label="Time range"
          value={seconds}
          onChange={(event) => setParams({ range: event.currentTarget.value })}
        >
          {RANGES.map(([title, value]) => (
            <option value={value}>{title}</option>
          ))}
        </select>
        {!selectedTime.value && (
          <label>
            <input type="checkbox" checked={follow} onChange={() => setParams({ follow: follow && "off" })} />
            Follow
          </label>
        )}
      </form>
      {Object.entries(log.unanswered)
        .slice(0, 5)
        .map(([node, reason]) => (
          <p class="notice warn">
            Logs from node {node} are unavailable: {reason}
          </p>
        ))}
      {log.lines.length ? (
        <Lines {...log} showsNamespace={!of.namespace} />
      ) : log.error ? (
        <Failure error={log.error} />
      ) : log.isCurrent ? (
        <Empty icon="lines" title={grep ? "No matching lines" : "No logs in this time range"} />
      ) : (
        <Loading />
      )}
    </>
  );
}

function Lines({ lines, isTruncated, error, showsNamespace }: Log & { showsNamespace: boolean }) {
  const box = useRef<HTMLDivElement>(null);
  const isAtEnd = useRef(true);
  useLayoutEffect(
    () => void (isAtEnd.current && box.current?.scrollTo(0, box.current.scrollHeight)),
    [lines],
  );
  const noteEnd = ({ scrollTop, scrollHeight, clientHeight }: HTMLElement) =>
    (isAtEnd.current = scrollHeight - scrollTop - clientHeight < 40);
  return (
    <>
      <div
        ref={box}
        class="log card mono"
        role="log"
        aria-live="off"
        aria-label="Lines"
        tabIndex={0}
        onScroll={(event) => noteEnd(event.currentTarget)}
      >
        {lines.map((line) => draw(line, showsNamespace))}
      </div>
      <p class="muted">
        {isTruncated
          ? `Showing the latest ${count(lines.length, "line")}; search to find older ones.`
          : `${count(lines.length, "line")}.`}{" "}
        {error !== undefined && <Badge tone="warn">Interrupted: {messageOf(error)}</Badge>}
      </p>
    </>
  );
}

/** Rendered lines. Preact skips identical elements, so appending a line does not re-render the others. */
const drawn = new WeakMap<Line, VNode>();

function draw(line: Line, showsNamespace: boolean) {
  const cached = drawn.get(line);
  if (cached) return cached;
  const tone =
    POD_TONES[[...line.pod].reduce((sum, letter) => sum + letter.charCodeAt(0), 0) % POD_TONES.length];
  const element = (
    <div key={line.id} class={line.stream}>
      <time class="muted" dateTime={line.time}>
        {TIME.format(new Date(line.time))}
      </time>
      <span class={`toned ${tone}`} title={`Container ${line.container}`}>
        {showsNamespace && `${line.namespace}/`}
        {line.pod}
        {line.deleted && <span class="muted"> (deleted)</span>}
      </span>
      <span class="text">{line.text}</span>
    </div>
  );
  drawn.set(line, element);
  return element;
}

interface Log {
  lines: Line[];
  /** The error for each node that did not respond. */
  unanswered: Record<string, string>;
  isTruncated: boolean;
  /** Whether all lines that existed when the search started have arrived. */
  isCurrent: boolean;
  error?: unknown;
}

const EMPTY: Log = { lines: [], unanswered: {}, isTruncated: false, isCurrent: false };

/** Streams a log search. After a disconnect, restarts it and replaces the lines once it has caught up. */
function useLog(query: Query, seconds: number): Log {
  const [shown, show] = useState(EMPTY);
  useEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    let latest = EMPTY;
    const timer = setInterval(() => document.hidden || show(latest), DRAW_MS);
    show(EMPTY);
    void (async () => {
      while (!signal.aborted) {
        const end = query.until ? Date.parse(String(query.until)) : undefined;
        const since = seconds > 0 && (end ? new Date(end - seconds * 1000).toISOString() : `${seconds}s`);
        let log = EMPTY;
        try {
          for await (const items of search({ ...query, since, tail: LINES_MAX }, signal)) {
            log = extend(log, items);
            if (log.isCurrent || log.error) latest = log;
          }
          if (!query.follow && log.isCurrent) return;
        } catch (error) {
          latest = { ...latest, error };
          if (error instanceof ApiError && error.code >= 400 && error.code < 429) return;
        }
        await pause(RECONNECT_MS);
      }
    })();
    return () => (controller.abort(), clearInterval(timer));
  }, [JSON.stringify([query, seconds])]);
  return shown;
}

function extend(before: Log, items: Item[]): Log {
  const log = { ...before };
  const added: Line[] = [];
  for (const item of items) {
    if (item.type === "line") added.push({ ...item, text: plain(item.text.slice(0, LINE_CHARS_MAX)) });
    else if (item.type === "unanswered") log.unanswered = { ...log.unanswered, [item.node]: item.reason };
    else if (item.type === "truncated") log.isTruncated = true;
    else if (item.type === "current") log.isCurrent = true;
    else if (item.type === "error") log.error = new Error(item.message);
  }
  log.isTruncated ||= log.lines.length + added.length > LINES_MAX;
  if (added.length) log.lines = log.lines.concat(added).slice(-LINES_MAX);
  return log;
}
