// View state lives in the URL. Two parameters persist across pages: `at` (the selected time) and `ns`.
import { computed, signal } from "@preact/signals";

/** URL query parameters. Empty values are omitted. */
export type Query = Record<string, string | number | boolean | undefined>;

const address = signal(new URL(location.href));

/** The current path with exactly one leading slash, because `//name` would link to another host. */
export const path = computed(() => address.value.pathname.replace(/^\/+/, "/"));

/** Returns a query parameter, or "". Components that call this re-render when the URL changes. */
export const param = (name: string) => address.value.searchParams.get(name) ?? "";

/** The selected point in time, in RFC 3339 format, or "" for the live view. */
export const selectedTime = computed(() => {
  const at = Date.parse(param("at"));
  return Number.isNaN(at) ? "" : new Date(at).toISOString();
});

/** The chosen namespace, or "" for all. */
export const namespace = computed(() => param("ns"));

export function withQuery(base: string, query: Query): string {
  const pairs = Object.entries(query).filter(
    ([, value]) => value !== undefined && value !== "" && value !== false,
  );
  const text = new URLSearchParams(pairs.map(([name, value]) => [name, String(value)])).toString();
  return text ? `${base}?${text}` : base;
}

/** Links to another page, preserving the selected time and namespace. */
export const href = (to: string, query: Query = {}) =>
  withQuery(to, { ns: namespace.value, at: selectedTime.value, ...query });

/** A link to this view with some parameters changed. */
export const here = (query: Query) =>
  withQuery(path.value, { ...Object.fromEntries(address.value.searchParams), ...query });

export function go(to: string, { replace = false } = {}) {
  history[replace ? "replaceState" : "pushState"](null, "", to);
  address.value = new URL(location.href);
}

/** Changes parameters of this view without adding to the browser's history. */
export const setParams = (query: Query) => go(here(query), { replace: true });

/** Enables client-side navigation for plain `<a href>` links and the back button. */
export function followLinks() {
  addEventListener("popstate", () => (address.value = new URL(location.href)));
  addEventListener("click", (event) => {
    const link = event.target instanceof Element ? event.target.closest("a") : null;
    const isPlain = !(event.button || event.metaKey || event.ctrlKey || event.shiftKey || event.altKey);
    if (!link || !isPlain || event.defaultPrevented || link.origin !== location.origin) return;
    if (link.target || link.download || link.hash) return;
    event.preventDefault();
    go(link.href);
  });
}
