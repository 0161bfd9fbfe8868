import type { ComponentChildren } from "preact";
import { Icon } from "./icon";

export interface Column<Row> {
  title: string;
  cell: (row: Row) => ComponentChildren;
  /** `wrap` for prose, `number`, `mono`, `muted`. */
  class?: string;
  /** A link that sorts by this column, if it is sortable. */
  sortHref?: string;
  sorted?: "ascending" | "descending";
}

/** Renders all rows. Callers must paginate large lists. */
export function Table<Row>(props: {
  label: string;
  columns: Column<Row>[];
  rows: Row[];
  rowKey?: (row: Row) => string;
}) {
  return (
    <div class="table" tabIndex={0} role="group" aria-label={props.label}>
      <table>
        <thead>
          <tr>
            {props.columns.map(({ title, sortHref, sorted, class: classes }) => (
              <th scope="col" class={classes === "number" ? classes : undefined} aria-sort={sorted}>
                {sortHref ? <a href={sortHref}>{title}</a> : title}
                {sorted && <Icon name={sorted === "ascending" ? "up" : "down"} />}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {props.rows.map((row, index) => (
            <tr key={props.rowKey?.(row) ?? index}>
              {props.columns.map((column) => (
                <td class={column.class}>{column.cell(row)}</td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}
