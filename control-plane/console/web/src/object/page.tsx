// The object detail page: heading, actions and tabs.
import { hasCode } from "../api/client";
import { type KubeObject, objectHref, tablePage, type Target, title } from "../api/kinds";
import { LIVE_MS, useLoad } from "../api/load";
import { read } from "../api/objects";
import { href, selectedTime, param } from "../location";
import { type Tab, TABS } from "../pages";
import { Badge, Heading, ObjectLink } from "../ui/parts";
import { Await, Empty, lazy } from "../ui/states";
import { Actions } from "./actions";
import { health } from "./health";
import { Summary } from "./summary";

const SUMMARY: Tab = { id: "", title: "Summary", View: Summary };
const YAML: Tab = {
  id: "yaml",
  title: "YAML",
  View: lazy(async () => (await import("../editor/tab")).YamlTab),
};

export function ObjectPage({ target }: { target: Target }) {
  const { kind, namespace, name } = target;
  const loaded = useLoad<KubeObject | null>(
    (signal) => read(target, signal).catch((error) => (hasCode(error, 404) ? null : Promise.reject(error))),
    [],
    { everyMs: LIVE_MS, keep: true },
  );
  const object = loaded.value ?? undefined;
  const tabs = [SUMMARY, YAML, ...TABS].filter((tab) => tab.applies?.(kind) ?? true);
  const tab = tabs.find(({ id }) => id === param("tab")) ?? SUMMARY;
  const state = object && health(object);
  const above = (
    <>
      <a href={href(tablePage(kind))}>{title(kind)}</a>
      {namespace && (
        <>
          {" / "}
          <ObjectLink kind="namespaces" name={namespace} />
        </>
      )}
    </>
  );
  return (
    <>
      <Heading title={name} above={above} beside={state && <Badge tone={state.tone}>{state.text}</Badge>}>
        {object && !selectedTime.value && (
          <Actions key={object.metadata.uid} target={target} object={object} />
        )}
      </Heading>
      <nav class="tabs" aria-label="Object tabs">
        {tabs.map((each) => (
          <a href={objectHref(target, { tab: each.id })} aria-current={each === tab ? "page" : undefined}>
            {each.title}
          </a>
        ))}
      </nav>
      <Await of={loaded}>
        {() =>
          object || tab.supportsDeleted ? (
            <tab.View target={target} object={object} />
          ) : (
            <Empty title={`There ${selectedTime.value ? "was" : "is"} no ${kind.kind} with this name`}>
              If it was deleted, <a href={objectHref(target, { tab: "history" })}>its history</a> shows who
              deleted it and lets you restore it.
            </Empty>
          )
        }
      </Await>
    </>
  );
}
