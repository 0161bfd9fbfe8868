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

/** Maximum size of a download, in characters, because the browser holds it in memory. */
const DOWNLOAD_CHARS_MAX = 100_000_000;

/** Returns all matching lines as a text file, oldest first, and the reasons why lines are missing. */
export async function collect(query: Query): Promise<{ file: Blob; gaps: string[] }> {
  const controller = new AbortController();
  const parts: string[] = [];
  const gaps: string[] = [];
  let chars = 0;
  let isComplete = false;
  for await (const items of search(query, controller.signal)) {
    for (const item of items) {
      if (item.type === "error") throw new Error(item.message);
      if (item.type === "unanswered") gaps.push(`Logs from node ${item.node} are missing.`);
      if (item.type === "current") isComplete = true;
      if (item.type !== "line") continue;
      const line = `${item.time} ${item.namespace}/${item.pod}/${item.container} ${plain(item.text)}\n`;
      parts.push(line);
      chars += line.length;
    }
    if (chars > DOWNLOAD_CHARS_MAX) break;
  }
  controller.abort();
  if (!isComplete) gaps.push("The newest lines are missing. Select a shorter time range.");
  return { file: new Blob(parts, { type: "text/plain" }), gaps };
}

/** Strips ANSI escape sequences. */
export const plain = (text: string) => text.replace(/\x1b\[[0-9;]*[A-Za-z]/g, "");
