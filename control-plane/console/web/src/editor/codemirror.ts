// Configures CodeMirror for editing YAML, with completion if its kind is known.
import { autocompletion, type CompletionSource } from "@codemirror/autocomplete";
import { defaultKeymap, history, historyKeymap } from "@codemirror/commands";
import { yaml } from "@codemirror/lang-yaml";
import { foldGutter, HighlightStyle, syntaxHighlighting } from "@codemirror/language";
import { searchKeymap } from "@codemirror/search";
import { EditorState, type Extension } from "@codemirror/state";
import {
  EditorView,
  highlightActiveLine,
  highlightSpecialChars,
  keymap,
  lineNumbers,
} from "@codemirror/view";
import { tags } from "@lezer/highlight";
import { json } from "../api/client";
import { type Kind, versionPath } from "../api/kinds";
import { keysAbove, schemaAt, type Schemas } from "./schema";

const COLORS = HighlightStyle.define([
  { tag: tags.propertyName, color: "var(--accent)" },
  { tag: tags.string, color: "var(--warn)" },
  { tag: [tags.comment, tags.punctuation], color: "var(--muted)" },
]);

const THEME = EditorView.theme({
  "&": { height: "100%" },
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": { font: "12px/1.65 var(--mono)" },
  "& .cm-content": { caretColor: "var(--text)" },
  "& .cm-gutters": {
    background: "var(--surface)",
    color: "var(--muted)",
    border: "none",
    paddingLeft: "8px",
  },
  "& .cm-activeLine": { background: "none" },
  "&.cm-focused .cm-activeLine": { background: "color-mix(in srgb, var(--accent) 6%, transparent)" },
  "& .cm-tooltip, & .cm-panels, & .cm-foldPlaceholder, & .cm-button, & .cm-textfield": {
    background: "var(--surface)",
    color: "var(--text)",
    border: "1px solid var(--line-strong)",
    borderRadius: "var(--radius)",
  },
  "& .cm-tooltip-autocomplete ul li[aria-selected]": {
    background: "var(--accent-tint)",
    color: "var(--text)",
  },
  "& .cm-searchMatch": { background: "var(--warn-tint)", outline: "1px solid var(--warn)" },
});

/** Without `onChange` the text is read-only. Tab is not bound, so that the keyboard can leave the editor. */
export function extensions(kind?: Kind, onChange?: (text: string) => void): Extension {
  return [
    lineNumbers(),
    foldGutter(),
    history(),
    highlightActiveLine(),
    highlightSpecialChars(),
    yaml(),
    syntaxHighlighting(COLORS),
    THEME,
    EditorView.lineWrapping,
    EditorView.contentAttributes.of({ "aria-label": "YAML", tabindex: "0" }),
    EditorState.readOnly.of(!onChange),
    keymap.of([...defaultKeymap, ...historyKeymap, ...searchKeymap]),
    kind && onChange ? autocompletion({ override: [completions(kind)], icons: false }) : [],
    EditorView.updateListener.of((update) => {
      const isTyped = update.transactions.some((each) => each.docChanged && !each.isUserEvent("follow"));
      if (isTyped) onChange?.(update.state.doc.toString());
    }),
  ];
}

/** Completes field names, enum values and booleans. Fetches the schema on first use. */
function completions(kind: Kind): CompletionSource {
  let fetched: Promise<Schemas> | undefined;
  return async ({ state, pos, explicit }) => {
    const lines = state.sliceDoc(0, pos).split("\n");
    const [, key, word] = /^[ -]*(?:([\w.\/-]+): +)?(\w*)$/.exec(lines.at(-1)!) ?? [];
    if (word === undefined || !(word || key || explicit)) return null;
    fetched ??= json<{ components: { schemas: Schemas } }>(`/openapi/v3${versionPath(kind)}`).then(
      (document) => document.components.schemas,
      () => ((fetched = undefined), {}),
    );
    const schemas = await fetched;
    const root = Object.values(schemas).find((schema) =>
      schema["x-kubernetes-group-version-kind"]?.some(
        (each) => each.kind === kind.kind && each.group === kind.group && each.version === kind.version,
      ),
    );
    const schema = schemaAt(schemas, root, [...keysAbove(lines), ...(key ? [key] : [])]);
    const options = key
      ? (schema?.enum ?? (schema?.type === "boolean" ? [true, false] : [])).map((value) => ({
          label: String(value),
        }))
      : Object.entries(schema?.properties ?? {}).map(([label, { type, description }]) => ({
          label,
          apply: `${label}: `,
          detail: type,
          info: description,
        }));
    return { from: pos - word.length, options, validFor: /^\w*$/ };
  };
}
