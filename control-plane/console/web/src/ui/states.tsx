// Empty, loading and error states.
import type { ComponentChildren } from "preact";
import { hasCode, messageOf } from "../api/client";
import { type Loaded, useLoad } from "../api/load";
import { Icon, type IconName } from "./icon";

export function Empty(props: { title: string; icon?: IconName; children?: ComponentChildren }) {
  return (
    <div class="state" role="status">
      <Icon name={props.icon ?? "empty"} />
      <strong>{props.title}</strong>
      {props.children && <p>{props.children}</p>}
    </div>
  );
}

export const Loading = () => (
  <div class="loading" role="status" aria-label="Loading">
    <i />
    <i />
    <i />
  </div>
);

const FAILURES: [number, IconName, string][] = [
  [0, "offline", "Disconnected"],
  [403, "lock", "Access denied"],
  [404, "empty", "Not found"],
  [410, "clock", "History for this time is no longer retained"],
];

export function Failure({ error }: { error: unknown }) {
  const [, icon, title] = FAILURES.find(([code]) => hasCode(error, code)) ?? [0, "alert", "Failed to load"];
  return (
    <Empty icon={icon} title={title}>
      {messageOf(error)}
    </Empty>
  );
}

/** Renders the loaded value, a loading indicator or an error. */
export function Await<T>({ of, children }: { of: Loaded<T>; children: (value: T) => ComponentChildren }) {
  if (of.value === undefined) return of.error ? <Failure error={of.error} /> : <Loading />;
  // The frame already shows a banner for a lost connection.
  const isStale = of.error !== undefined && !hasCode(of.error, 0);
  return (
    <>
      {isStale && <p class="notice warn">This may be out of date: {messageOf(of.error)}</p>}
      {children(of.value)}
    </>
  );
}

/** A component whose code is downloaded when it is first shown. */
export function lazy<P extends object>(load: () => Promise<(props: P) => ComponentChildren>) {
  let loaded: ((props: P) => ComponentChildren) | undefined;
  return (props: P) => {
    const { error } = useLoad(async () => (loaded ??= await load()), []);
    const Component = loaded;
    return Component ? <Component {...props} /> : error ? <Failure error={error} /> : <Loading />;
  };
}
