// The search of logs on all nodes.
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

/** The items of a search, oldest first, in the batches in which they arrive. */
export async function* search(query: Query, signal: AbortSignal): AsyncGenerator<Item[]> {
  for await (const batch of lines("/kontiki/v1/logs", { query, signal })) {
    yield batch.filter(Boolean).map((line) => JSON.parse(line));
  }
}

/** Without the escape sequences that colour a terminal. */
export const plain = (text: string) => text.replace(/\x1b\[[0-9;]*[A-Za-z]/g, "");
