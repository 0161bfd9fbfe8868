// Modal dialogs. The native <dialog> element traps and restores focus.
import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { messageOf } from "../api/client";
import { refresh } from "../api/load";
import { toast } from "./toast";

/** Open for as long as it is rendered. */
export function Modal(props: {
  label: string;
  class?: string;
  onClose: () => void;
  children: ComponentChildren;
}) {
  const element = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const dialog = element.current;
    dialog?.showModal();
    return () => dialog?.close();
  }, []);
  return (
    <dialog
      ref={element}
      class={props.class}
      aria-label={props.label}
      onClose={props.onClose}
      onMouseDown={(event) => event.target === element.current && props.onClose()}
    >
      {props.children}
    </dialog>
  );
}

interface DialogProps {
  title: string;
  /** The text of the button that calls `onConfirm`. */
  confirm: string;
  /** On failure, the dialog stays open and shows the error. On success, it closes and all views reload. */
  onConfirm: () => Promise<unknown>;
  onClose: () => void;
  danger?: boolean;
  disabled?: boolean;
  wide?: boolean;
  children: ComponentChildren;
}

/** A confirmation dialog for a write. */
export function Dialog(props: DialogProps) {
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState("");
  async function submit(event: Event) {
    event.preventDefault();
    const form = event.currentTarget as HTMLFormElement;
    setBusy(true);
    setError("");
    try {
      await props.onConfirm();
      props.onClose();
    } catch (failure) {
      // Closing the dialog does not cancel a write request that was already sent.
      const isStopped = failure instanceof DOMException && failure.name === "AbortError";
      if (form.isConnected) setError(messageOf(failure));
      else if (!isStopped) toast(messageOf(failure), "bad");
    }
    setBusy(false);
    refresh();
  }
  return (
    <Modal label={props.title} class={props.wide ? "wide" : undefined} onClose={props.onClose}>
      <form onSubmit={submit}>
        <h2>{props.title}</h2>
        <div class="stack">{props.children}</div>
        {error && (
          <p class="notice bad" role="alert">
            {error}
          </p>
        )}
        <footer>
          <button type="button" onClick={props.onClose}>
            Cancel
          </button>
          <button
            class={props.danger ? "danger" : "primary"}
            disabled={busy || props.disabled}
            aria-busy={busy}
          >
            {props.confirm}
          </button>
        </footer>
      </form>
    </Modal>
  );
}
