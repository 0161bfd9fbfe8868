// What a view shows, kept fresh while it is looked at.
import { signal } from "@preact/signals";
import { useEffect, useState } from "preact/hooks";
import { moment } from "../location";
import { ApiError } from "./client";

/** How often a live view asks again. */
export const LIVE_MS = 2_000;
/** The pause before a server that failed is asked again. */
const RETRY_MS = 3_000;
/** The pause before a server that has done part of the work is asked to go on. */
const PARTIAL_MS = 100;
/** A view that is slow to answer waits so many times as long, so that an open tab cannot keep a server busy. */
const PAUSE_PER_ANSWER = 4;

/** Neither field is set while loading. Both are when what is shown could not be refreshed. */
export interface Loaded<T> {
  value?: T;
  error?: unknown;
}

const writes = signal(0);

/** Makes every view load again, as after a write. */
export const refresh = () => void writes.value++;

const isPassing = (error: unknown) =>
  !(error instanceof ApiError) || error.code === 0 || error.code === 429 || error.code >= 500;

/**
 * Loads when `key` or the moment changes, and with `everyMs` again and again, unless the tab is hidden or shows the past.
 * With `keep`, the old value stays until that of a new key is there. A value that `isPartial` is shown and asked for again at once.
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
  const id = JSON.stringify([moment.value, key]);
  const [state, setState] = useState<Loaded<T> & { id?: string }>({});
  useEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    void (async () => {
      while (!signal.aborted) {
        const began = performance.now();
        let pauseMs = moment.peek() ? 0 : everyMs;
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
            value: isPassing(error) && old.id === id ? old.value : undefined,
          }));
          if (isPassing(error)) pauseMs = RETRY_MS;
        }
        if (!pauseMs) return;
        await pause(Math.max(pauseMs, Math.min(30_000, (performance.now() - began) * PAUSE_PER_ANSWER)));
        while (document.hidden && !signal.aborted) await pause(500);
      }
    })();
    return () => controller.abort();
  }, [id, writes.value]);
  return state.id === id ? state : { value: keep ? state.value : undefined };
}

export const pause = (ms: number) => new Promise((resolve) => setTimeout(resolve, ms));
