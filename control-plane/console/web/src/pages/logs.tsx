// Merged logs from multiple pods, including deleted ones.
import type { VNode } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ApiError, messageOf } from "../api/client";
import { pause } from "../api/load";
import { collect, type Item, type Line, plain, search } from "../api/logs";
import { count } from "../format";
import { selectedTime, namespace, param, type Query, setParams } from "../location";
import { podOf } from "../object/references";
import { Badge, Heading } from "../ui/parts";
import { Empty, Failure, Loading } from "../ui/states";
import { toast } from "../ui/toast";
import type { TabProps } from ".";
import "./logs.css";

/** Maximum lines to request and retain. Older lines can be found by searching. */
const LINES_MAX = 2_000;
/** Longer lines are truncated. */
const LINE_CHARS_MAX = 4_000;
/** Minimum interval between renders. */
const DRAW_MS = 150;
const RECONNECT_MS = 2_000;
/** How long the browser has to start saving a file before its memory is freed. */
const SAVE_MS = 60_000;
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
    <Logs of={{ namespace: namespace.value }} name={namespace.value || "cluster"} containers={[]} />
  </>
);

export function LogsTab({ target: { kind, namespace, name }, object }: TabProps) {
  const spec = object && podOf(object)?.spec;
  const containers = ["initContainers", "containers", "ephemeralContainers"].flatMap(
    (list) => spec?.[list] ?? [],
  );
  return (
    <Logs
      name={name}
      containers={containers.map((container) => container.name)}
      of={
        kind.kind === "Pod"
          ? { namespace, pod: name }
          : { namespace, workload: `${kind.kind.toLowerCase()}/${name}` }
      }
    />
  );
}

/** `name` names the downloaded file. The filter offers `containers` and those that appear in the lines. */
function Logs({ of, name, containers }: { of: Query; name: string; containers: string[] }) {
  const [grep, container, seconds] = [param("grep"), param("container"), Number(param("range") || 3_600)];
  const follow = !selectedTime.value && param("follow") !== "off";
  const query = { ...of, container, grep: grep && `(?i)${grep}`, until: selectedTime.value };
  const log = useLog({ ...query, follow }, seconds);
  const offered = new Set([...containers, ...log.lines.map((line) => line.container), container]);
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
          aria-label="Container"
          value={container}
          onChange={(event) => setParams({ container: event.currentTarget.value })}
        >
          <option value="">All containers</option>
          {[...offered].sort().map((each) => each && <option key={each}>{each}</option>)}
        </select>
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
        <Download name={`${name}.log`} query={{ ...query, since: sinceOf(query, seconds) }} />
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

/** Saves all matching lines, including those beyond the display limits. */
function Download({ name, query }: { name: string; query: Query }) {
  const [busy, setBusy] = useState(false);
  async function save() {
    setBusy(true);
    try {
      const { file, gaps } = await collect(query);
      const href = URL.createObjectURL(file);
      Object.assign(document.createElement("a"), { href, download: name }).click();
      setTimeout(() => URL.revokeObjectURL(href), SAVE_MS);
      for (const gap of gaps) toast(gap, "bad");
    } catch (error) {
      toast(messageOf(error), "bad");
    }
    setBusy(false);
  }
  return (
    <button type="button" disabled={busy} aria-busy={busy} onClick={save}>
      Download
    </button>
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
      <span class={`toned ${tone}`}>
        {showsNamespace && `${line.namespace}/`}
        {line.pod}
        <span class="muted">/{line.container}</span>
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
        const since = sinceOf(query, seconds);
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

/** Returns the start of a range of `seconds`, or false for all retained logs. */
function sinceOf({ until }: Query, seconds: number) {
  const end = until ? Date.parse(String(until)) : undefined;
  return seconds > 0 && (end ? new Date(end - seconds * 1000).toISOString() : `${seconds}s`);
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
