// Small components shared by all pages.
import { signal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { useEffect } from "preact/hooks";
import { findKind, objectHref } from "../api/kinds";
import { dateTime, duration } from "../format";
import { selectedTime } from "../location";

export type Tone = "good" | "warn" | "bad" | "neutral" | "accent";

export const Badge = ({ tone = "neutral", children }: { tone?: Tone; children: ComponentChildren }) => (
  <span class={`badge ${tone}`}>{children}</span>
);

/** A page heading with its controls. Also sets the document title. */
export function Heading(props: {
  title: string;
  above?: ComponentChildren;
  beside?: ComponentChildren;
  children?: ComponentChildren;
}) {
  useEffect(() => void (document.title = `${props.title} · Kontiki`), [props.title]);
  return (
    <div class="heading">
      {props.above && <div class="above">{props.above}</div>}
      <h1>{props.title}</h1>
      {props.beside}
      <div class="tools">{props.children}</div>
    </div>
  );
}

/** A titled box. Tables inside it extend to its edges. */
export const Card = (props: { title: string; tools?: ComponentChildren; children: ComponentChildren }) => (
  <section class="card">
    <header>
      <h2>{props.title}</h2>
      {props.tools}
    </header>
    {props.children}
  </section>
);

const now = signal(Date.now());
setInterval(() => document.hidden || (now.value = Date.now()), 1_000);

/** Shows the age of `time` relative to the selected time, such as `3m20s`. */
export function Age({ time, suffix = "" }: { time?: string | number; suffix?: string }) {
  const then = new Date(time ?? NaN);
  if (Number.isNaN(then.getTime())) return null;
  const until = selectedTime.value ? Date.parse(selectedTime.value) : now.value;
  return (
    <time dateTime={then.toISOString()} title={dateTime(then.getTime())}>
      {duration((until - then.getTime()) / 1000) + suffix}
    </time>
  );
}

/** A link to an object by its group and kind or resource; plain text if the cluster has no such kind. */
export function ObjectLink(props: {
  group?: string;
  kind: string;
  namespace?: string;
  name: string;
  tab?: string;
  children?: ComponentChildren;
}) {
  const kind = findKind(props.group ?? "", props.kind);
  const text = props.children ?? props.name;
  return kind ? <a href={objectHref({ ...props, kind }, { tab: props.tab })}>{text}</a> : <span>{text}</span>;
}
