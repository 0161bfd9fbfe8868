// What a view shows when it has nothing to show, and why.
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
  [403, "lock", "You may not see this"],
  [404, "empty", "Not found"],
  [410, "clock", "That moment is no longer kept"],
];

export function Failure({ error }: { error: unknown }) {
  const [, icon, title] = FAILURES.find(([code]) => hasCode(error, code)) ?? [
    0,
    "alert",
    "This could not be loaded",
  ];
  return (
    <Empty icon={icon} title={title}>
      {messageOf(error)}
    </Empty>
  );
}

/** Shows a loaded value, or else that it is loading or why it failed. */
export function Await<T>({ of, children }: { of: Loaded<T>; children: (value: T) => ComponentChildren }) {
  if (of.value === undefined) return of.error ? <Failure error={of.error} /> : <Loading />;
  // A lost connection is announced once, by the frame.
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
