// The address is the state: every view is a link. Two parameters outlive a page: `at` (the moment) and `ns`.
import { computed, signal } from "@preact/signals";

/** Parameters of an address; those without a value are left out. */
export type Query = Record<string, string | number | boolean | undefined>;

const address = signal(new URL(location.href));

/** With one slash in front: a link to `//name` would lead to another host. */
export const path = computed(() => address.value.pathname.replace(/^\/+/, "/"));

/** A parameter of the address, or "". A component that reads it follows it. */
export const param = (name: string) => address.value.searchParams.get(name) ?? "";

/** The past moment that the whole console shows, in RFC 3339, or "" for now. */
export const moment = computed(() => {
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

/** A link to another page that keeps the moment and the namespace. */
export const href = (to: string, query: Query = {}) =>
  withQuery(to, { ns: namespace.value, at: moment.value, ...query });

/** A link to this view with some parameters changed. */
export const here = (query: Query) =>
  withQuery(path.value, { ...Object.fromEntries(address.value.searchParams), ...query });

export function go(to: string, { replace = false } = {}) {
  history[replace ? "replaceState" : "pushState"](null, "", to);
  address.value = new URL(location.href);
}

/** Changes parameters of this view without adding to the browser's history. */
export const setParams = (query: Query) => go(here(query), { replace: true });

/** Lets plain `<a href>` and the back button change the view without loading the page again. */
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
