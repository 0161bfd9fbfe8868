// Loads data for a view and refreshes it while the view is visible.
import { signal } from "@preact/signals";
import { useEffect, useState } from "preact/hooks";
import { selectedTime } from "../location";
import { ApiError } from "./client";

/** Poll interval for live views. */
export const LIVE_MS = 2_000;
/** Delay before retrying a failed request. */
const RETRY_MS = 3_000;
/** Delay before requesting the rest of a partial result. */
const PARTIAL_MS = 100;
/** The poll delay grows to this multiple of the response time, so that an open tab cannot keep a server busy. */
const POLL_DELAY_FACTOR = 4;

/** Neither field is set while loading. Both are set if a refresh failed and `value` is stale. */
export interface Loaded<T> {
  value?: T;
  error?: unknown;
}

const writes = signal(0);

/** Reloads all views, for example after a write. */
export const refresh = () => void writes.value++;

const isTransient = (error: unknown) =>
  !(error instanceof ApiError) || error.code === 0 || error.code === 429 || error.code >= 500;

/**
 * Loads a value when `key` or the selected time changes. With `everyMs`, polls unless the tab is hidden or
 * shows a past time. With `keep`, returns the previous value until the new one arrives. A value for which
 * `isPartial` is true is displayed and immediately requested again.
 */
export function useLoad<T>(
  load: (signal: AbortSignal) => Promise<T>,
  key: unknown[],
  {
    everyMs = 0,
    keep = false,
    isPartial,
  }: { everyMs?: number; keep?: boolean; isPartial?: (value: NoInfer<T>) => boolean } = {},
): Loaded<T> {
  const id = JSON.stringify([selectedTime.value, key]);
  const [state, setState] = useState<Loaded<T> & { id?: string }>({});
  useEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    void (async () => {
      while (!signal.aborted) {
        const startedAt = performance.now();
        let pauseMs = selectedTime.peek() ? 0 : everyMs;
        try {
          const value = await load(signal);
          if (!signal.aborted) setState({ id, value });
          if (isPartial?.(value)) {
            await pause(PARTIAL_MS);
            continue;
          }
        } catch (error) {
          if (signal.aborted) return;
          setState((old) => ({
            id,
            error,
            value: isTransient(error) && old.id === id ? old.value : undefined,
          }));
          if (isTransient(error)) pauseMs = RETRY_MS;
        }
        if (!pauseMs) return;
        await pause(Math.max(pauseMs, Math.min(30_000, (performance.now() - startedAt) * POLL_DELAY_FACTOR)));
        while (document.hidden && !signal.aborted) await pause(500);
      }
    })();
    return () => controller.abort();
  }, [id, writes.value]);
  return state.id === id ? state : { value: keep ? state.value : undefined };
}

export const pause = (ms: number) => new Promise((resolve) => setTimeout(resolve, ms));
