// Client for the cluster-wide log search API.
import type { Query } from "../location";
import { lines } from "./client";

export interface Line {
  type: "line";
  id: string;
  time: string;
  namespace: string;
  pod: string;
  container: string;
  stream: "stdout" | "stderr";
  text: string;
  /** The pod is no longer on its node. */
  deleted?: boolean;
}

export type Item =
  | Line
  | { type: "unanswered"; node: string; reason: string }
  | { type: "truncated" }
  | { type: "current" }
  | { type: "error"; message: string };

/** Yields search results, oldest first, in batches as they arrive. */
export async function* search(query: Query, signal: AbortSignal): AsyncGenerator<Item[]> {
  for await (const batch of lines("/kontiki/v1/logs", { query, signal })) {
    yield batch.filter(Boolean).map((line) => JSON.parse(line));
  }
}

/** Strips ANSI escape sequences. */
export const plain = (text: string) => text.replace(/\x1b\[[0-9;]*[A-Za-z]/g, "");
