import { signal } from "@preact/signals";
import { token } from "../api/client";
import { Icon } from "./icon";

const SHOWN_MS = 6_000;
/** Lifetime of a toast with a button, long enough for the user to see the effect of the action. */
const OFFERED_MS = 120_000;
const SHOWN_MAX = 4;

interface Toast {
  text: string;
  tone: "good" | "bad";
  action?: { label: string; run: () => unknown };
}

const toasts = signal<Toast[]>([]);
token.subscribe(() => (toasts.value = []));
const remove = (toast: Toast) => (toasts.value = toasts.value.filter((each) => each !== toast));

/** Briefly shows the result of an action. */
export function toast(text: string, tone: Toast["tone"] = "good", action?: Toast["action"]) {
  const added = { text, tone, action };
  toasts.value = [...toasts.value, added].slice(-SHOWN_MAX);
  setTimeout(() => remove(added), action ? OFFERED_MS : SHOWN_MS);
}

export const Toasts = () => (
  <div class="toasts" role="status">
    {toasts.value.map((each) => (
      <p class={each.tone}>
        <Icon name={each.tone === "good" ? "check" : "alert"} />
        {each.text}
        {each.action && (
          <button onClick={() => (remove(each), each.action?.run())}>{each.action.label}</button>
        )}
        {each.action && (
          <button class="quiet" aria-label="Dismiss" onClick={() => remove(each)}>
            <Icon name="close" />
          </button>
        )}
      </p>
    ))}
  </div>
);
