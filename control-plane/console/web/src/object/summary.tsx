// The Summary tab of an object.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { findKind, type KubeObject, LAST_APPLIED, tablePage, type Target, title } from "../api/kinds";
import { LIVE_MS, useLoad } from "../api/load";
import { list } from "../api/objects";

import { href } from "../location";
import type { TabProps } from "../pages";
import { Age, Badge, Card } from "../ui/parts";
import { Await } from "../ui/states";
import { Table } from "../ui/table";
import { factsOf } from "./facts";
import { conditionsOf, conditionTone, containerHealth, health, toneOf } from "./health";
import { is, podOf } from "./references";
import { Related } from "./tree";

/** Maximum entries per list. The YAML tab shows all of them. */
const LINES_MAX = 50;
/** Longer values are collapsed. */
const VALUE_CHARACTERS_MAX = 160;

export function Summary({ target, object }: TabProps) {
  if (!object) return null;
  const state = health(object);
  return (
    <>
      {state?.message && <p class={`notice ${state.tone}`}>{state.message}</p>}
      <div class="summary">
        <div class="stack">
          {is(object, "Namespace") && <Contents namespace={target.name} />}
          <Containers object={object} />
          {is(object, "ConfigMap", "Secret") && <Values object={object} />}
          <Related target={target} object={object} />
          <Conditions object={object} />
          <Events target={target} />
        </div>
        <Details target={target} object={object} />
      </div>
    </>
  );
}

function Details({ target, object }: { target: Target; object: KubeObject }) {
  const { creationTimestamp, labels = {}, annotations = {} } = object.metadata;
  const notes = Object.entries(annotations).filter(([key]) => key !== LAST_APPLIED);
  const chips = Object.entries(labels).map(([key, value]) => (
    <a class="label" href={href(tablePage(target.kind), { labels: `${key}=${value}` })}>
      {key}={value}
    </a>
  ));
  const created = <Age time={creationTimestamp} suffix=" ago" />;
  return (
    <div class="stack">
      <Card title="Details">
        <Pairs pairs={[["Created", created], ...factsOf(object)]} />
      </Card>
      {chips.length > 0 && (
        <Card title="Labels">
          <div class="row">{chips.slice(0, LINES_MAX)}</div>
        </Card>
      )}
      {notes.length > 0 && (
        <Card title="Annotations">
          <Pairs pairs={notes} stacked />
        </Card>
      )}
    </div>
  );
}

const Pairs = ({ pairs, stacked }: { pairs: [string, ComponentChildren][]; stacked?: boolean }) => (
  <dl class={stacked ? "pairs stacked" : "pairs"}>
    {pairs.slice(0, LINES_MAX).map(([name, value]) => (
      <div>
        <dt>{name}</dt>
        <dd>
          {typeof value === "string" && value.length > VALUE_CHARACTERS_MAX ? (
            <details>
              <summary>{value.slice(0, 60).replaceAll("\n", " ")}…</summary>
              {value}
            </details>
          ) : (
            value
          )}
        </dd>
      </div>
    ))}
    {pairs.length > LINES_MAX && (
      <div>
        <dt>{pairs.length - LINES_MAX} more</dt>
        <dd>See the YAML.</dd>
      </div>
    )}
  </dl>
);

function Contents({ namespace }: { namespace: string }) {
  const names = [
    "/pods",
    "apps/deployments",
    "apps/statefulsets",
    "/services",
    "/configmaps",
    "/persistentvolumeclaims",
    "/events",
  ];
  const kinds = names.flatMap((name) => findKind(...(name.split("/") as [string, string])) ?? []);
  return (
    <Card title="In this namespace">
      <div class="row">
        {kinds.map((kind) => (
          <a class="button" href={href(tablePage(kind), { ns: namespace })}>
            {title(kind)}
          </a>
        ))}
      </div>
    </Card>
  );
}

function Containers({ object }: { object: KubeObject }) {
  const spec = podOf(object)?.spec;
  if (!spec) return null;
  const statuses = [
    ...(object.status?.initContainerStatuses ?? []),
    ...(object.status?.containerStatuses ?? []),
  ];
  const rows = [...(spec.initContainers ?? []), ...(spec.containers ?? [])].map((container) => ({
    ...container,
    status: statuses.find(({ name }) => name === container.name),
  }));
  const amounts = (map?: Record<string, string>) =>
    [map?.cpu && `${map.cpu} CPU`, map?.memory].filter(Boolean).join(", ") || "–";
  const state = ({ status }: any) =>
    status && <Badge tone={containerHealth(status).tone}>{containerHealth(status).text}</Badge>;
  function restarts({ status }: any) {
    const last = status?.lastState?.terminated;
    return (
      <>
        {status?.restartCount}
        {last && (
          <div class="muted">
            {last.reason === "Error" ? `Exit code ${last.exitCode}` : last.reason},{" "}
            <Age time={last.finishedAt} suffix=" ago" />
          </div>
        )}
      </>
    );
  }
  return (
    <Card title="Containers">
      <Table
        label="Containers"
        rows={rows}
        columns={[
          { title: "Name", cell: (row) => <strong>{row.name}</strong> },
          ...(statuses.length
            ? [
                { title: "State", cell: state },
                { title: "Restarts", cell: restarts },
              ]
            : []),
          { title: "Image", class: "mono image", cell: (row) => row.image },
          { title: "Requests", cell: (row) => amounts(row.resources?.requests) },
          { title: "Limits", cell: (row) => amounts(row.resources?.limits) },
        ]}
      />
    </Card>
  );
}

function Values({ object }: { object: KubeObject }) {
  const isSecret = object.kind === "Secret";
  const [isShown, setShown] = useState(!isSecret);
  const decode = (base64: string) =>
    new TextDecoder().decode(Uint8Array.from(atob(base64), (byte) => byte.charCodeAt(0)));
  const pairs = Object.entries<string>(object.data ?? {}).map(([key, value]): [string, string] => [
    key,
    !isShown ? "••••••••" : isSecret ? decode(value) : value,
  ]);
  const toggle = (
    <button class="quiet" onClick={() => setShown(!isShown)}>
      {isShown ? "Hide values" : "Show values"}
    </button>
  );
  return (
    pairs.length > 0 && (
      <Card title="Data" tools={isSecret && toggle}>
        <Pairs pairs={pairs} stacked />
      </Card>
    )
  );
}

function Conditions({ object }: { object: KubeObject }) {
  const rows = conditionsOf(object).slice(0, LINES_MAX);
  return (
    rows.length > 0 && (
      <Card title="Conditions">
        <Table
          label="Conditions"
          rows={rows}
          columns={[
            { title: "Type", cell: (row) => row.type },
            { title: "Status", cell: (row) => <Badge tone={conditionTone(row)}>{row.status}</Badge> },
            { title: "Since", class: "muted", cell: (row) => <Age time={row.lastTransitionTime} /> },
            { title: "Reason", class: "wrap muted", cell: (row) => row.message || row.reason },
          ]}
        />
      </Card>
    )
  );
}

function Events({ target }: { target: Target }) {
  const lastSeen = (event: KubeObject): string =>
    event.series?.lastObservedTime ??
    event.lastTimestamp ??
    event.eventTime ??
    event.metadata.creationTimestamp;
  const events = useLoad(
    async (signal) => {
      const kind = findKind("", "events");
      const fieldSelector = `involvedObject.kind=${target.kind.kind},involvedObject.name=${target.name.replace(/[\\,=]/g, "\\$&")}`;
      const items = kind ? (await list(kind, target.namespace, { fieldSelector }, signal)).items : [];
      return items
        .reverse()
        .sort((a, b) => Date.parse(lastSeen(b)) - Date.parse(lastSeen(a)))
        .slice(0, LINES_MAX);
    },
    [],
    { everyMs: 2 * LIVE_MS },
  );
  const times = (event: KubeObject) => event.series?.count ?? event.count;
  return (
    <Card title="Events">
      <Await of={events}>
        {(rows) =>
          rows.length ? (
            <Table
              label="Events"
              rows={rows}
              columns={[
                { title: "Reason", cell: (row) => <Badge tone={toneOf(row.type)}>{row.reason}</Badge> },
                {
                  title: "Last seen",
                  class: "muted",
                  cell: (row) => (
                    <Age time={lastSeen(row)} suffix={times(row) > 1 ? ` (${times(row)} times)` : ""} />
                  ),
                },
                { title: "Message", class: "wrap", cell: (row) => row.message },
              ]}
            />
          ) : (
            <p class="muted">No recent events.</p>
          )
        }
      </Await>
    </Card>
  );
}
