// The time slider, which sets the whole console to a past point in time.
import { useState } from "preact/hooks";
import { json } from "../api/client";
import type { History } from "../api/history";
import { useLoad } from "../api/load";
import { duration } from "../format";
import { selectedTime, namespace, setParams } from "../location";
import { Icon } from "../ui/icon";
import "./slider.css";

const STEPS = 100;
/** The scale is cubic: the last minutes get as much room as the days before them. */
const CURVE = 3;
/** Fraction of the retained history that the slider covers, because the oldest retained time keeps advancing. */
const MARGIN = 0.98;

export function Slider() {
  const [dragged, setDragged] = useState<number>();
  // The user may have permissions only in the selected namespace.
  const query = { resource: "namespaces", name: namespace.value || "default", limit: 1 };
  const oldest = useLoad((signal) => json<History>("/kontiki/v1/history", { query, signal }), [query], {
    keep: true,
  }).value?.oldest;
  if (!oldest) return null;
  const spanMs = () => Math.max(1_000, (Date.now() - Date.parse(oldest)) * MARGIN);
  const ageAt = (step: number) => spanMs() * (1 - step / STEPS) ** CURVE;
  const chosenMs = selectedTime.value ? Math.max(0, Date.now() - Date.parse(selectedTime.value)) : 0;
  const step = dragged ?? Math.max(0, Math.round(STEPS * (1 - (chosenMs / spanMs()) ** (1 / CURVE))));
  const text =
    step === STEPS && !chosenMs
      ? "now"
      : `${duration((dragged === undefined ? chosenMs : ageAt(step)) / 1000)} ago`;
  function choose(step: number) {
    setParams({ at: step < STEPS && new Date(Date.now() - ageAt(step)).toISOString(), before: "" });
    setDragged(undefined);
  }
  return (
    <div class={`slider ${selectedTime.value ? "past" : "neutral"}`}>
      <Icon name="clock" />
      <input
        type="range"
        aria-label="Point in time"
        aria-valuetext={text}
        max={STEPS}
        value={step}
        onInput={(event) => setDragged(event.currentTarget.valueAsNumber)}
        onChange={(event) => choose(event.currentTarget.valueAsNumber)}
      />
      <span aria-hidden="true">{text}</span>
    </div>
  );
}
