// A live-updating table that lists objects of any kind.
import { useEffect, useRef, useState } from "preact/hooks";
import { hasCode } from "../api/client";
import { type Kind, title } from "../api/kinds";
import { LIVE_MS, useLoad } from "../api/load";
import { readTable, type Row, type TablePage } from "../api/table";
import { count } from "../format";
import { here, namespace, param, setParams } from "../location";
import { Icon } from "../ui/icon";
import { Heading } from "../ui/parts";
import { Await, Empty } from "../ui/states";
import { type Column, Table } from "../ui/table";
import { columnsOf } from "./columns";
import { useUsageColumns } from "./usage";

const PAGE_ROWS = 100;
/** Debounce delay before filter input updates the URL and triggers a request. */
const DEBOUNCE_MS = 200;

export function ListPage({ kind }: { kind: Kind }) {
  const query = {
    namespace: kind.namespaced ? namespace.value : "",
    search: param("q"),
    labelSelector: param("labels"),
    fieldSelector: param("fields"),
    sort: param("sort") || (kind.kind === "Event" ? "Last Seen" : ""),
    order: param("order"),
    offset: param("offset"),
    limit: PAGE_ROWS,
  };
  const table = useLoad(async (signal) => ({ ...(await readTable(kind, query, signal)), query }), [query], {
    everyMs: LIVE_MS,
    keep: true,
    isPartial: (page) => page.pending > 0,
  });
  const page = table.value;
  const usage = useUsageColumns(kind, page);

  const isWide = param("wide") !== "";
  function sortable(column: Column<Row>): Column<Row> {
    const sorted = column.title !== query.sort ? undefined : query.order ? "descending" : "ascending";
    const order = sorted === "ascending" ? "desc" : undefined;
    return { ...column, sorted, sortHref: here({ sort: column.title, order, offset: undefined }) };
  }
  const isFiltered = query.search || query.labelSelector || query.fieldSelector;

  return (
    <>
      <Heading title={title(kind)} beside={page && <span class="muted">{amount(page)}</span>}>
        {["labels", "fields"].filter(param).map((name) => (
          <a class="button mono" title="Remove this selector" href={here({ [name]: undefined })}>
            {param(name)} <Icon name="close" />
          </a>
        ))}
        {page?.columns.some((column) => column.priority > 0) && (
          <label class="muted">
            <input type="checkbox" checked={isWide} onChange={() => setParams({ wide: !isWide })} />
            All columns
          </label>
        )}
        <Filter />
      </Heading>
      {hasCode(table.error, 403) && kind.namespaced && !query.namespace && (
        <p class="notice">
          You do not have permission to list this resource in all namespaces. Select a namespace at the top of
          the page.
        </p>
      )}
      <Await of={table}>
        {(page) => (
          <div class="card listing">
            {page.rows.length ? (
              <Table
                key={page.offset}
                label={title(kind)}
                columns={columnsOf(kind, page, {
                  isWide,
                  withNamespace: kind.namespaced && !query.namespace,
                })
                  .map(sortable)
                  .concat(usage)}
                rows={page.rows}
                rowKey={(row) => row.uid}
              />
            ) : (
              <Empty title={page.pending ? "Searching…" : isFiltered ? "No matches" : "No resources found"}>
                {query.namespace && (
                  <>
                    Showing namespace {query.namespace}.{" "}
                    <a href={here({ ns: undefined })}>Show all namespaces</a>
                  </>
                )}
              </Empty>
            )}
            <Pages page={page} />
          </div>
        )}
      </Await>
    </>
  );
}

const amount = ({ matched, total }: TablePage) =>
  (matched === total ? "" : `${matched.toLocaleString()} of `) + total.toLocaleString();

function Filter() {
  const urlFilter = param("q");
  const [text, setText] = useState(urlFilter);
  const timer = useRef<number>(undefined);
  useEffect(() => setText(urlFilter), [urlFilter]);
  useEffect(() => () => clearTimeout(timer.current), []);
  function type(q: string) {
    setText(q);
    clearTimeout(timer.current);
    timer.current = setTimeout(() => setParams({ q, offset: undefined }), DEBOUNCE_MS);
  }
  return (
    <input
      type="search"
      class="filter"
      aria-label="Filter"
      placeholder="Filter by name, label or value"
      value={text}
      onInput={(event) => type(event.currentTarget.value)}
    />
  );
}

function Pages({ page: { offset, rows, matched, pending, skipped } }: { page: TablePage }) {
  if (rows.length === matched && !pending && !skipped) return null;
  const end = offset + rows.length;
  return (
    <nav class="flush row muted" aria-label="Pagination">
      <span class="grow">
        {rows.length > 0 &&
          `${(offset + 1).toLocaleString()}–${end.toLocaleString()} of ${matched.toLocaleString()}`}
        {pending > 0 && ` · reading ${pending.toLocaleString()} more…`}
        {skipped > 0 && ` · ${count(skipped, "object")} matched by name and label only`}
      </span>
      <button
        disabled={!offset}
        onClick={() => setParams({ offset: Math.max(0, offset - PAGE_ROWS) || undefined })}
      >
        Previous
      </button>
      <button disabled={end >= matched} onClick={() => setParams({ offset: end })}>
        Next
      </button>
    </nav>
  );
}
