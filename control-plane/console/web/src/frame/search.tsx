// The global search and namespace picker dialogs.
import { useEffect, useState } from "preact/hooks";
import { hasCode, json, messageOf } from "../api/client";
import { findKind, kinds, matches, objectHref, tablePage, title } from "../api/kinds";
import { pause, useLoad } from "../api/load";
import { readTable } from "../api/table";
import { go, here, href, selectedTime, path } from "../location";
import { offeredPages } from "../pages";
import { Modal } from "../ui/dialog";
import { Icon } from "../ui/icon";

/** Debounce delay for search input. */
const DEBOUNCE_MS = 100;
const RESULTS_MAX = 50;
const KINDS_MAX = 5;

interface Choice {
  text: string;
  detail?: string;
  to: string;
}

interface SearchResults {
  items: { group: string; resource: string; namespace?: string; name: string }[];
}

export function Search({ onClose }: { onClose: () => void }) {
  const localChoices = (text: string): Choice[] => [
    ...offeredPages()
      .filter((page) => page.title.toLowerCase().includes(text.toLowerCase()))
      .map((page) => ({
        text: page.title,
        detail: "Page",
        to: href(page.path),
      })),
    ...kinds.value
      .filter((kind) => text && matches(kind, text))
      .sort(
        (a, b) =>
          Number(b.shortNames.includes(text)) - Number(a.shortNames.includes(text)) ||
          a.resource.length - b.resource.length,
      )
      .slice(0, KINDS_MAX)
      .map((kind) => ({ text: title(kind), detail: `Table ${kind.group}`, to: href(tablePage(kind)) })),
  ];
  async function find(text: string, signal: AbortSignal): Promise<Choice[]> {
    if (!text) return [];
    const query = { q: text, limit: RESULTS_MAX, at: selectedTime.peek() };
    return (await json<SearchResults>("/kontiki/v1/search", { query, signal })).items.flatMap(
      ({ group, resource, namespace, name }) => {
        const kind = findKind(group, resource);
        const detail = namespace ? `${kind?.kind} in ${namespace}` : kind?.kind;
        return kind ? [{ text: name, detail, to: objectHref({ kind, namespace, name }) }] : [];
      },
    );
  }
  return (
    <Picker
      label="Search by name, kind, namespace or label"
      localChoices={localChoices}
      find={find}
      onClose={onClose}
    />
  );
}

export function NamespacePicker({ onClose }: { onClose: () => void }) {
  // On an object page, selecting another namespace navigates to the table for that kind.
  const parts = path.value.split("/");
  const to = (ns: string) =>
    parts.length > 4 ? href(parts.slice(0, 4).join("/"), { ns }) : here({ ns, offset: undefined });
  async function find(search: string, signal: AbortSignal): Promise<Choice[]> {
    const kind = findKind("", "namespaces");
    try {
      const rows = kind ? (await readTable(kind, { search, limit: RESULTS_MAX }, signal)).rows : [];
      rows.sort((a, b) => Number(b.name.startsWith(search)) - Number(a.name.startsWith(search)));
      return rows.map(({ name }) => ({ text: name, to: to(name) }));
    } catch (error) {
      if (!hasCode(error, 403)) throw error;
      if (!search) throw new Error("You do not have permission to list namespaces. Enter a namespace name.");
      return [{ text: search, to: to(search) }];
    }
  }
  const localChoices = (text: string) => (text ? [] : [{ text: "All namespaces", to: to("") }]);
  return <Picker label="Namespace" localChoices={localChoices} find={find} onClose={onClose} />;
}

interface PickerProps {
  label: string;
  /** Returns the choices that need no server request. */
  localChoices: (text: string) => Choice[];
  find: (text: string, signal: AbortSignal) => Promise<Choice[]>;
  onClose: () => void;
}

function Picker({ label, localChoices, find, onClose }: PickerProps) {
  const [text, setText] = useState("");
  const [index, setIndex] = useState(0);
  const [isEntered, setEntered] = useState(false);
  const { value: found, error } = useLoad(
    async (signal) => {
      await pause(text ? DEBOUNCE_MS : 0);
      return { text, choices: await find(text, signal) };
    },
    [text],
    { keep: true },
  );
  const local = localChoices(text);
  const choices = [...local, ...(found?.choices ?? [])];
  const isFresh = found?.text === text;

  function choose(choice?: Choice) {
    setEntered(false);
    if (!choice) return;
    onClose();
    go(choice.to);
  }
  // If Enter is pressed before the response arrives, wait for it instead of opening a stale result.
  useEffect(() => void (isEntered && (isFresh || index < local.length) && choose(choices[index])));
  useEffect(
    () => void document.getElementById(`choice-${index}`)?.scrollIntoView({ block: "nearest" }),
    [index],
  );

  function onKeyDown(event: KeyboardEvent) {
    const step = event.key === "ArrowDown" ? 1 : event.key === "ArrowUp" ? -1 : 0;
    if (step) setIndex((index + step + choices.length) % choices.length || 0);
    else if (event.key === "Enter") setEntered(true);
    else return;
    event.preventDefault();
  }

  return (
    <Modal label={label} class="picker" onClose={onClose}>
      <div class="field">
        <Icon name="search" />
        <input
          role="combobox"
          aria-label={label}
          aria-controls="choices"
          aria-expanded={choices.length > 0}
          aria-activedescendant={choices[index] && `choice-${index}`}
          placeholder={label}
          autocapitalize="off"
          spellcheck={false}
          onKeyDown={onKeyDown}
          onInput={(event) => {
            setText(event.currentTarget.value.trim());
            setIndex(0);
            setEntered(false);
          }}
        />
      </div>
      <ul id="choices" role="listbox" aria-label="Results" hidden={!choices.length}>
        {choices.map((choice, at) => (
          <li
            id={`choice-${at}`}
            role="option"
            aria-selected={at === index}
            onMouseMove={() => setIndex(at)}
            onClick={() => choose(choice)}
          >
            <span>{choice.text}</span>
            <span class="muted">{choice.detail}</span>
          </li>
        ))}
      </ul>
      <p class="muted" role="status">
        {error
          ? messageOf(error)
          : !isFresh
            ? "Searching…"
            : !choices.length
              ? "No matches among the resources you can list."
              : found.choices.length >= RESULTS_MAX
                ? "More results are available. Keep typing to narrow the search."
                : "↑ ↓ to select, Enter to open"}
      </p>
    </Modal>
  );
}
