// Renders server-side table columns, adding links and colors to well-known columns.
import type { ComponentChildren } from "preact";
import { type Kind, kinds, objectHref } from "../api/kinds";
import type { Row, TablePage } from "../api/table";
import { toneOf } from "../object/health";
import { Age, Badge, ObjectLink } from "../ui/parts";
import type { Column } from "../ui/table";

export function columnsOf(
  kind: Kind,
  page: TablePage,
  { isWide = false, withNamespace = false },
): Column<Row>[] {
  const columns = page.columns.flatMap(({ name, priority }, index): Column<Row>[] => {
    if (priority > 0 && !isWide) return [];
    const cell = (row: Row) => draw(kind, name, row, textOf(row.cells[index]));
    return [{ title: name, cell, class: name === "Message" ? "wrap" : name === "Age" ? "muted" : undefined }];
  });
  // Small screens show only the first columns, so put the namespace last to keep the status visible.
  const place = matchMedia("(max-width: 800px)").matches ? columns.length : 1;
  if (withNamespace)
    columns.splice(place, 0, { title: "Namespace", class: "muted", cell: (row) => row.namespace });
  return columns;
}

const textOf = (cell: unknown) =>
  typeof cell === "object" && cell ? JSON.stringify(cell) : String(cell ?? "");

function draw(kind: Kind, column: string, row: Row, text: string): ComponentChildren {
  if (column === "Name") {
    return (
      <a
        class={row.deleting ? "name deleting" : "name"}
        title={row.deleting ? "Terminating" : row.name}
        href={objectHref({ ...row, kind })}
      >
        {row.name}
      </a>
    );
  }
  if (column === "Age") return <Age time={row.created} />;
  if (["", "<none>", "<unset>"].includes(text)) return <span class="muted">–</span>;
  if (column === "Node") return <ObjectLink kind="nodes" name={text} />;
  if (kind.kind === "Event" && column === "Object") {
    const [singular, name = ""] = text.split("/");
    const about = kinds.value.find((each) => each.kind.toLowerCase() === singular);
    if (about) return <a href={objectHref({ kind: about, namespace: row.namespace, name })}>{text}</a>;
  }
  if (["Status", "Phase"].includes(column) || (kind.kind === "Event" && column === "Type")) {
    return <Badge tone={toneOf(text)}>{text}</Badge>;
  }
  const [ready, wanted] = text.split("/");
  const isShort = column === "Ready" && (text === "False" || Number(ready) < Number(wanted));
  if (isShort && !row.cells.includes("Completed")) return <strong class="toned warn">{text}</strong>;
  return text.length > 50 ? <span title={text}>{text}</span> : text;
}
