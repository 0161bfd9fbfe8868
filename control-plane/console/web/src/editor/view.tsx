// The text editor as a controlled component.
import { EditorState, Transaction } from "@codemirror/state";
import { EditorView } from "@codemirror/view";
import { useLayoutEffect, useRef } from "preact/hooks";
import type { Kind } from "../api/kinds";
import { extensions } from "./codemirror";

export function Editor(props: { kind?: Kind; text: string; onChange?: (text: string) => void }) {
  const { kind, text, onChange } = props;
  const parent = useRef<HTMLDivElement>(null);
  const view = useRef<EditorView>(undefined);
  const newest = useRef(onChange);
  newest.current = onChange;

  useLayoutEffect(() => {
    const state = EditorState.create({
      doc: text,
      extensions: extensions(kind, onChange && ((text) => newest.current?.(text))),
    });
    view.current = new EditorView({ state, parent: parent.current! });
    return () => view.current?.destroy();
  }, [!onChange]);

  useLayoutEffect(() => {
    const shown = view.current?.state;
    if (!shown || shown.doc.toString() === text) return;
    view.current?.dispatch({
      changes: { from: 0, to: shown.doc.length, insert: text },
      selection: { anchor: Math.min(shown.selection.main.head, text.length) },
      userEvent: "follow",
      annotations: Transaction.addToHistory.of(false),
    });
  }, [text]);

  return <div ref={parent} class="flush" />;
}
