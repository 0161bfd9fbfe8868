// The history of the cluster, a namespace or an object.
import { useState } from "preact/hooks";
import { describe, history, type Revision, selection } from "../api/history";
import { findKind, objectHref } from "../api/kinds";
import { useLoad } from "../api/load";
import { canI, useCanI } from "../api/rights";
import { dateTime } from "../format";
import { here, selectedTime, namespace, param, type Query, setParams } from "../location";
import { Card, Heading } from "../ui/parts";
import { Await, Empty } from "../ui/states";
import type { TabProps } from ".";
import { Change, type Restoration, Restore } from "./changes";

const PAGE_SIZE = 50;
const REFRESH_MS = 5_000;

export function HistoryPage() {
  const [isOpen, setOpen] = useState(false);
  const [name, to] = [namespace.value, selectedTime.value];
  const mayWrite = useCanI({ verb: "update", group: "apps", resource: "deployments", namespace: name });
  return (
    <>
      <Heading title={name ? `History of ${name}` : "History"}>
        {name && to && mayWrite && (
          <button onClick={() => setOpen(true)}>Roll {name} back to this time</button>
        )}
      </Heading>
      <Revisions of={{ namespace: name }} />
      {isOpen && (
        <Restore
          title={`Roll ${name} back to ${dateTime(to)}`}
          confirm="Roll back"
          operation="rollback"
          query={{ namespace: name, to }}
          onClose={() => setOpen(false)}
        />
      )}
    </>
  );
}

/** The History tab. For a Namespace, it covers all objects in the namespace. */
export function HistoryTab({ target: { kind, namespace = "", name } }: TabProps) {
  const isNamespace = !kind.group && kind.resource === "namespaces";
  return <Revisions of={isNamespace ? { namespace: name } : selection({ ...kind, namespace, name })} />;
}

export function Revisions({ of }: { of: Query }) {
  const [restoration, setRestoration] = useState<Restoration>();
  const [all, before] = [param("all") === "true", param("before")];
  const query = { ...of, all, before, to: selectedTime.value };
  const loaded = useLoad((signal) => history(query, PAGE_SIZE, signal), [query], {
    everyMs: before ? 0 : REFRESH_MS,
  });
  const isAllowed = useCanRevert(loaded.value?.items ?? []);
  const tools = (
    <label>
      <input type="checkbox" checked={all} onChange={() => setParams({ all: !all, before: "" })} />
      Include status and controller changes
    </label>
  );
  return (
    <>
      <Card title="Changes" tools={tools}>
        <Await of={loaded}>
          {({ items, next, oldest, gaps }) => (
            <>
              {gaps.map(({ resources, until }) => (
                <p class="muted">
                  Changes {until ? `before ${dateTime(until)} are no longer retained` : "are not recorded"}{" "}
                  for {resources.join(", ") || "all resources"}.
                </p>
              ))}
              {!items.length && !gaps.length && (
                <Empty icon="clock" title={next ? "No changes on this page" : "No changes visible to you"} />
              )}
              <ol class="entries flush">
                {items.map((item) => (
                  <li key={`${item.revision}/${describe(item)}`}>
                    <Change of={item}>
                      <Buttons of={item} open={isAllowed(item) ? setRestoration : undefined} />
                    </Change>
                  </li>
                ))}
              </ol>
              <div class="row">
                <span class="muted grow">History starts on {dateTime(oldest)}.</span>
                {before && (
                  <a class="button" href={here({ before: "" })}>
                    Newest
                  </a>
                )}
                {next && (
                  <a class="button" href={here({ before: next })}>
                    Older
                  </a>
                )}
              </div>
            </>
          )}
        </Await>
      </Card>
      {restoration && <Restore {...restoration} onClose={() => setRestoration(undefined)} />}
    </>
  );
}

/** Returns a check for whether the user can revert a revision. Access reviews are deduplicated. */
function useCanRevert(revisions: Revision[]) {
  const key = ({ action, group, resource, namespace }: Revision) =>
    JSON.stringify({ verb: action === "deleted" ? "create" : "update", group, resource, namespace });
  const keys = [...new Set(revisions.filter(({ action }) => action !== "created").map(key))].sort();
  const check = (signal: AbortSignal) =>
    Promise.all(keys.map(async (key) => (await canI(JSON.parse(key), signal)) && key));
  const allowed = useLoad(check, keys, { keep: true }).value;
  return (revision: Revision) => revision.action !== "created" && allowed?.includes(key(revision));
}

function Buttons({ of, open }: { of: Revision; open?: (restoration: Restoration) => void }) {
  const kind = findKind(of.group, of.resource);
  return (
    <>
      {of.action !== "deleted" && kind && of.time && (
        <a class="button quiet" href={objectHref({ ...of, kind }, { at: of.time })}>
          View revision
        </a>
      )}
      {open && <RestoreButton of={of} open={open} />}
    </>
  );
}

function RestoreButton({ of, open }: { of: Revision; open: (restoration: Restoration) => void }) {
  const isDeleted = of.action === "deleted";
  // With `all`, a deletion entry is the final removal of a terminating object. Omit `before`, so that the
  // server finds where termination started.
  const before = param("all") !== "true" && of.revision;
  const restoration: Restoration = isDeleted
    ? {
        title: `Undelete ${describe(of)}`,
        confirm: "Undelete",
        operation: "undelete",
        query: { ...selection(of), before },
      }
    : {
        title: `Restore ${describe(of)} to its state before this change`,
        confirm: "Restore",
        operation: "rollback",
        query: { ...selection(of), before: of.revision },
      };
  return <button onClick={() => open(restoration)}>{isDeleted ? "Undelete" : "Restore previous"}</button>;
}
