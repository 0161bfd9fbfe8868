import { signal } from "@preact/signals";
import { Icon } from "./icon";

const SHOWN_MS = 6_000;
const SHOWN_MAX = 4;

const toasts = signal<{ text: string; tone: "good" | "bad" }[]>([]);

/** Says for a few seconds how an action ended. */
export function toast(text: string, tone: "good" | "bad" = "good") {
  const added = { text, tone };
  toasts.value = [...toasts.value, added].slice(-SHOWN_MAX);
  setTimeout(() => (toasts.value = toasts.value.filter((each) => each !== added)), SHOWN_MS);
}

export const Toasts = () => (
  <div class="toasts" role="status">
    {toasts.value.map(({ text, tone }) => (
      <p class={tone}>
        <Icon name={tone === "good" ? "check" : "alert"} />
        {text}
      </p>
    ))}
  </div>
);
