// The layout around every page: navigation, toolbar and global banners.
import { signal } from "@preact/signals";
import { useEffect, useErrorBoundary, useRef, useState } from "preact/hooks";
import { connected } from "../api/client";
import { discover, findKind, kinds } from "../api/kinds";
import { useLoad } from "../api/load";
import { FollowClusters } from "../clusters/load";
import { Switcher, WrongCluster } from "../clusters/switcher";
import { dateTime } from "../format";
import { KindsPage } from "../list/kinds";
import { ListPage } from "../list/page";
import { here, href, selectedTime, namespace, path } from "../location";
import { ObjectPage } from "../object/page";
import { BAR, PAGES } from "../pages";
import { Modal } from "../ui/dialog";
import { Icon } from "../ui/icon";
import { Await, Empty, Failure } from "../ui/states";
import { Toasts } from "../ui/toast";
import { Navigation } from "./navigation";
import { NamespacePicker, Search } from "./search";

/** Discovery refresh interval, which determines how soon a new custom resource appears. */
const DISCOVER_MS = 30_000;

const theme = signal(localStorage.getItem("theme") ?? "");
theme.subscribe((value) => {
  document.documentElement.dataset.theme = value;
  localStorage.setItem("theme", value);
});

/** Toggles between following the system theme and using its opposite. */
function switchTheme() {
  const other = matchMedia("(prefers-color-scheme: dark)").matches ? "light" : "dark";
  theme.value = theme.value === other ? "" : other;
}

export function Frame() {
  const [open, setOpen] = useState<"search" | "namespace" | "menu">();
  const close = () => setOpen(undefined);
  const main = useRef<HTMLElement>(null);
  const discovery = useLoad(
    async (signal) => {
      const found = await discover(signal);
      if (!signal.aborted) kinds.value = found;
      return true;
    },
    [],
    { everyMs: DISCOVER_MS, keep: true },
  );

  useEffect(() => {
    close();
    scrollTo(0, 0);
    main.current?.focus({ preventScroll: true });
  }, [path.value]);

  useEffect(() => {
    function onKey(event: KeyboardEvent) {
      const isTyping = (event.target as Element).closest?.(
        "input, textarea, select, dialog, [contenteditable]",
      );
      const isShortcut = event.key === "k" && (event.ctrlKey || event.metaKey);
      if (event.defaultPrevented || !(isShortcut || (event.key === "/" && !isTyping))) return;
      event.preventDefault();
      setOpen("search");
    }
    addEventListener("keydown", onKey);
    return () => removeEventListener("keydown", onKey);
  }, []);

  return (
    <div class="frame">
      <aside aria-label="Sidebar">
        <button class="skip" onClick={() => main.current?.focus()}>
          Skip to content
        </button>
        <Navigation />
      </aside>
      <header>
        <div class="bar">
          <button class="quiet menu" aria-label="Menu" onClick={() => setOpen("menu")}>
            <Icon name="menu" />
          </button>
          <Switcher />
          <button class="scope" onClick={() => setOpen("namespace")}>
            {namespace.value && <span class="muted">Namespace</span>}
            <span>{namespace.value || "All namespaces"}</span>
            <Icon name="chevron" />
          </button>
          <button class="search" aria-label="Search" onClick={() => setOpen("search")}>
            <Icon name="search" />
            <span class="grow">Search</span>
            <kbd aria-hidden="true">/</kbd>
          </button>
          <span class="grow" />
          {BAR.map((Part) => (
            <Part />
          ))}
          <button class="quiet" aria-label="Switch between light and dark" onClick={switchTheme}>
            <Icon name="theme" />
          </button>
        </div>
        <Banners />
      </header>
      <main ref={main} class="stack" tabIndex={-1}>
        <Await of={discovery}>{() => <Guarded key={path.value} />}</Await>
      </main>
      {open === "search" && <Search onClose={close} />}
      {open === "namespace" && <NamespacePicker onClose={close} />}
      {open === "menu" && (
        <Modal label="Menu" class="drawer" onClose={close}>
          <Navigation />
        </Modal>
      )}
      <Toasts />
      <FollowClusters />
    </div>
  );
}

const Banners = () => (
  <div role="status">
    <WrongCluster />
    {selectedTime.value && (
      <p class="banner past">
        <Icon name="clock" />
        <span class="grow">
          Viewing the cluster as of <strong>{dateTime(selectedTime.value)}</strong>
        </span>
        <a href={here({ at: undefined })}>Back to live view</a>
      </p>
    )}
    {!connected.value && (
      <p class="banner warn">
        <Icon name="offline" />
        <span>
          <strong>Disconnected.</strong> This page may be out of date. Reconnecting…
        </span>
      </p>
    )}
  </div>
);

/** An error boundary, so that a malformed object breaks only its own page. */
function Guarded() {
  const [error] = useErrorBoundary();
  return error ? <Failure error={error} /> : <Route />;
}

/** `/r/GROUP/RESOURCE` is a table, and `/r/GROUP/RESOURCE/NAMESPACE/NAME` an object. */
function Route() {
  const page = PAGES.find((each) => each.path === path.value);
  if (page) return <page.View />;
  if (path.value === "/kinds") return <KindsPage />;
  const [, prefix, group = "", resource = "", scope, name] = path.value.split("/").map(decodeURIComponent);
  const kind = prefix === "r" ? findKind(group === "core" ? "" : group, resource) : undefined;
  if (kind && name)
    return <ObjectPage target={{ kind, name, namespace: kind.namespaced ? scope : undefined }} />;
  if (kind) return <ListPage kind={kind} />;
  return (
    <Empty title={prefix === "r" ? "Resource type not found" : "Page not found"}>
      <a href={href("/kinds")}>See all kinds</a>
    </Empty>
  );
}
