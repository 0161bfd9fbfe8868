// The history of the cluster, a namespace or an object.
import { useState } from "preact/hooks";
import { describe, history, type Revision, selection } from "../api/history";
import { findKind, objectHref } from "../api/kinds";
import { useLoad } from "../api/load";
import { may, useMay } from "../api/rights";
import { dateTime } from "../format";
import { here, moment, namespace, param, type Query, setParams } from "../location";
import { Card, Heading } from "../ui/parts";
import { Await, Empty } from "../ui/states";
import type { TabProps } from ".";
import { Change, type Restoration, Restore } from "./changes";

const PAGE_SIZE = 50;
const REFRESH_MS = 5_000;

export function HistoryPage() {
  const [isOpen, setOpen] = useState(false);
  const [name, to] = [namespace.value, moment.value];
  const mayWrite = useMay({ verb: "update", group: "apps", resource: "deployments", namespace: name });
  return (
    <>
      <Heading title={name ? `History of ${name}` : "History"}>
        {name && to && mayWrite && (
          <button onClick={() => setOpen(true)}>Roll {name} back to this moment</button>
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

/** That of a Namespace is the history of all that is in it. */
export function HistoryTab({ target: { kind, namespace = "", name } }: TabProps) {
  const isNamespace = !kind.group && kind.resource === "namespaces";
  return <Revisions of={isNamespace ? { namespace: name } : selection({ ...kind, namespace, name })} />;
}

export function Revisions({ of }: { of: Query }) {
  const [restoration, setRestoration] = useState<Restoration>();
  const [all, before] = [param("all") === "true", param("before")];
  const query = { ...of, all, before, to: moment.value };
  const loaded = useLoad((signal) => history(query, PAGE_SIZE, signal), [query], {
    everyMs: before ? 0 : REFRESH_MS,
  });
  const isAllowed = useRights(loaded.value?.items ?? []);
  const tools = (
    <label>
      <input type="checkbox" checked={all} onChange={() => setParams({ all: !all, before: "" })} />
      Also status, and what controllers make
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
                  Changes {until ? `before ${dateTime(until)} are no longer kept` : "are not recorded"} for{" "}
                  {resources.join(", ") || "all resources"}.
                </p>
              ))}
              {!items.length && !gaps.length && (
                <Empty
                  icon="clock"
                  title={next ? "No changes in this stretch" : "No changes that you may see"}
                />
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
                <span class="muted grow">The history begins on {dateTime(oldest)}.</span>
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

/** Whether the user may take a revision back. The server is asked once for each kind and namespace. */
function useRights(revisions: Revision[]) {
  const key = ({ action, group, resource, namespace }: Revision) =>
    JSON.stringify({ verb: action === "deleted" ? "create" : "update", group, resource, namespace });
  const keys = [...new Set(revisions.filter(({ action }) => action !== "created").map(key))].sort();
  const ask = (signal: AbortSignal) =>
    Promise.all(keys.map(async (key) => (await may(JSON.parse(key), signal)) && key));
  const allowed = useLoad(ask, keys, { keep: true }).value;
  return (revision: Revision) => revision.action !== "created" && allowed?.includes(key(revision));
}

function Buttons({ of, open }: { of: Revision; open?: (restoration: Restoration) => void }) {
  const kind = findKind(of.group, of.resource);
  return (
    <>
      {of.action !== "deleted" && kind && of.time && (
        <a class="button quiet" href={objectHref({ ...of, kind }, { at: of.time })}>
          As it was
        </a>
      )}
      {open && <RestoreButton of={of} open={open} />}
    </>
  );
}

function RestoreButton({ of, open }: { of: Revision; open: (restoration: Restoration) => void }) {
  const isDeleted = of.action === "deleted";
  // Among all writes, a deletion is the end of an object that was terminating: the server finds where that began.
  const before = param("all") !== "true" && of.revision;
  const restoration: Restoration = isDeleted
    ? {
        title: `Undelete ${describe(of)}`,
        confirm: "Undelete",
        operation: "undelete",
        query: { ...selection(of), before },
      }
    : {
        title: `Restore ${describe(of)} as it was before this change`,
        confirm: "Restore",
        operation: "rollback",
        query: { ...selection(of), before: of.revision },
      };
  return <button onClick={() => open(restoration)}>{isDeleted ? "Undelete" : "Restore before"}</button>;
}
